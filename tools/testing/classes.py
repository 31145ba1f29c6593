"""use_zs3 for a TestCase class and its subclasses.

A runner enters a class through the methods in ENTRANCES. Whichever mixin or decorator supplies such
a method, it must run inside zs3's wrapper. So each subclass gets its own wrappers, which come first
in its method resolution order. The outermost wrapper sets up the server, and the others only set
zs3's variables again, because a mixin or a fixture may have changed them in between. If an
override repeats the test, the next wrapper resets the server for each repetition.
"""

import contextlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from .cleanups import later_cleanups_with_zs3
from .module_setup import module_setups_of
from .regions import REGIONS
from .seeds import SEEDS
from .server import S3Server
from .shared import SHARED

type Context = contextlib.AbstractContextManager[None]
# A class that a wrapper or the pytest plugin has entered -> the state of its inner wrappers.
ENTERED: dict[type, Visit] = {}
# A class whose setUpClass has begun -> what to close after its cleanups.
LIVING_CLASSES: dict[type, contextlib.ExitStack] = {}


def options_of(case: object) -> Mapping[str, Any] | None:
    """Return the options of a class's closest decorator, or None if it has no decorator."""
    return getattr(case, "_zs3_options", None)


# --- What happens around each entrance ---


@contextlib.contextmanager
def serving(case: type, reset: bool = True) -> Iterator[None]:
    """Use the server within a `with` block, with the data of setUpModule and setUpClass."""
    is_after_test = SHARED.users and not reset  # a teardown keeps the test's server and requests
    options = None if is_after_test else options_of(case)
    with (
        SEEDS.wanting([*module_setups_of(case), case]),
        SHARED.using_or_joining(options or {}, reset),
    ):
        yield


@contextlib.contextmanager
def setting_up(case: type) -> Iterator[None]:
    """Reset the server, and keep the data and the region of a `with` block for a class's tests."""
    lifetime = LIVING_CLASSES.setdefault(case, contextlib.ExitStack())
    lifetime.close()  # a runner may have skipped doClassCleanups
    lifetime.callback(SEEDS.end, case)
    with (
        serving(case),
        SEEDS.setting_up(case, "class"),
        REGIONS.setting_up(lifetime),
        SEEDS.recording(),
    ):
        yield


def tearing_down(case: type) -> Context:
    """Use the server within a `with` block, with the data that the last test has left."""
    return serving(case, reset=False)


@contextlib.contextmanager
def ending(case: type) -> Iterator[None]:
    """Like tearing_down, but then forget the data and the region of setUpClass."""
    with LIVING_CLASSES.pop(case, contextlib.nullcontext()), tearing_down(case):
        yield


CLASS_ENTRANCES = {
    "setUpClass": setting_up,
    "tearDownClass": tearing_down,
    "doClassCleanups": ending,
}
ENTRANCES: dict[str, Callable[[type], Context]] = {
    **CLASS_ENTRANCES,
    "__call__": serving,
    "run": serving,
    "debug": serving,
}


class Visit:
    """What the inner wrappers of a class do while its outermost wrapper runs."""

    def __init__(self, options: Mapping[str, Any]) -> None:
        self._options = options
        self._is_joining = SHARED.would_join(options)
        self._needs_reset = False

    def entering(self, name: str) -> Context:
        if self._is_joining:
            return SHARED.joining()
        return SHARED.pointing() if name in CLASS_ENTRANCES else self._running_test()

    @contextlib.contextmanager
    def _running_test(self) -> Iterator[None]:
        """Keep what fixtures and mixins have stored, unless a test has run since the last reset."""
        needs_reset = self._needs_reset
        self._needs_reset = False
        with SHARED.using(self._options) if needs_reset else SHARED.pointing(keep_changes=False):
            try:
                yield
            finally:
                self._needs_reset = True


@contextlib.contextmanager
def entering_first(case: type, name: str) -> Iterator[None]:
    """Do what an entrance needs within a `with` block, and note that for the inner wrappers."""
    visit = Visit(options_of(case) or {})
    with ENTRANCES[name](case):
        ENTERED[case] = visit
        try:
            yield
        finally:
            ENTERED.pop(case, None)


def entering(case: type, name: str) -> Context:
    """Return the context in which a wrapper calls its method."""
    if case in ENTERED:
        return ENTERED[case].entering(name)
    if ENTERED and name in CLASS_ENTRANCES:  # another class is calling, as in Base.setUpClass()
        return SHARED.joining()
    return entering_first(case, name)


# --- Wrappers ---


def finder(case: type, name: str) -> Callable[[object, type], Any]:
    """Return a function that looks up a method of `case` as if it had not been replaced since.

    An inherited method depends on the subclass, whose next base class may define it.
    """
    own = vars(case).get(name)

    def find(test: object, subclass: type) -> Any:
        order = subclass.__mro__ if case in subclass.__mro__ else case.__mro__  # or it is a copy
        later = order[order.index(case) + 1 :]
        method: Any = own or next(vars(base)[name] for base in later if name in vars(base))
        return method.__get__(test, subclass) if hasattr(type(method), "__get__") else method

    return find


def wrap(case: type, name: str) -> None:
    """Make one of a class's ENTRANCES run with the server, unless it does already."""
    own = vars(case).get(name)
    function = getattr(own, "__func__", own)
    if function and getattr(function, "zs3_wrapper", None) is function:
        return
    find = finder(case, name)
    is_class_method = name in CLASS_ENTRANCES

    def with_server(target: Any, /, *arguments: Any, **keywords: Any) -> Any:
        test, subclass = (None, target) if is_class_method else (target, type(target))
        with entering(subclass, name), later_cleanups_with_zs3(subclass):
            return find(test, subclass)(*arguments, **keywords)

    with_server.__name__ = name
    vars(with_server)["zs3_wrapper"] = with_server  # another decorator would copy a plain flag
    setattr(case, name, classmethod(with_server) if is_class_method else with_server)


def wrap_entrances(case: Any) -> None:
    """Wrap the entrances of a class and of the subclasses that it has so far."""
    for name in ENTRANCES:
        wrap(case, name)
    for subclass in case.__subclasses__():
        wrap_entrances(subclass)


def watch_subclasses(case: Any) -> None:
    """Wrap the entrances of later subclasses.

    A decorator of the subclass can replace them again, as freezegun does. Runners create the tests
    before they call setUpClass, so creating a test repeats the check.
    """
    find_hook = finder(case, "__init_subclass__")
    find_new = finder(case, "__new__")

    def init_subclass(subclass: type, /, **keywords: Any) -> None:
        find_hook(None, subclass)(**keywords)
        wrap_entrances(subclass)

    def new(subclass: Any, /, *arguments: Any, **keywords: Any) -> Any:
        wrap_entrances(subclass)
        create = find_new(None, subclass)
        if create is object.__new__:  # which takes no arguments
            return create(subclass)
        return create(subclass, *arguments, **keywords)

    case.__init_subclass__ = classmethod(init_subclass)
    case.__new__ = staticmethod(new)


class ServerAttribute:
    """`self.zs3_server`. It is not stored on the test, which Django's --parallel pickles."""

    def __get__(self, test: object, case: object = None) -> S3Server | None:
        return SHARED.server


def decorate_class(case: Any, options: Mapping[str, Any]) -> None:
    """Make a class and its subclasses use a server, from setUpClass to the last cleanup."""
    case._zs3_options = options
    case.zs3_server = ServerAttribute()
    wrap_entrances(case)
    watch_subclasses(case)
