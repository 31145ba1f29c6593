"""The Api of the full server, which extensions can change without affecting other servers."""

import copy
import functools
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, cast

from zs3 import (
    Api,
    Files,
    Operation,
    Option,
    Request,
    Response,
    Route,
    Run,
    Service,
    Settings,
    Stage,
    Store,
    When,
)

lazy from .accounts import SharedAccountStore

type Wrapper = Callable[[Operation, Store, Request], Response]
# For one of the server's own paths: a function that raises an S3Error unless the client may use the
# path, and the function that responds.
type OwnRoute = (
    "tuple[Callable[[Service, Request], None], Callable[[Service, Request], Response | None]]"
)


def operation_name(route: Route) -> str:
    """Return a route's name."""
    return route.name


@dataclass(eq=False)
class ServerApi(Api):
    """An Api whose operations can be wrapped. A test's server loads its extensions into a copy."""

    actions: frozenset[str] = frozenset()  # the actions of all routes
    wrappers: list[tuple[str, Wrapper]] = field(default_factory=list)  # by operation name
    # Canned ACL -> a function that raises an error if the bucket does not allow that ACL.
    acl_checks: dict[str, Callable[[Store, Request], None]] = field(default_factory=dict)
    # See features/batch_deletions.py.
    batch_forms: list[tuple[object, Callable[..., Any]]] = field(default_factory=list)
    own_paths: list[Callable[[Request], bool]] = field(default_factory=list)  # see assembly.py
    own_routes: dict[str, OwnRoute] = field(default_factory=dict)
    # A rule, such as "--evict" -> the function with which an extension applies it.
    enforcers: dict[str, Callable[..., None]] = field(default_factory=dict)
    options: list[Option] = field(default_factory=list)
    extensions: set[str] = field(default_factory=set)  # the names of the loaded extensions
    modules: dict[str, dict[str, Any]] = field(default_factory=dict)  # their globals, by path
    methods: dict[str, Callable[..., Any]] = field(default_factory=dict)  # that tests can call
    files_class: type[Files] | None = None
    store_class: Any = None
    # Loads the extensions that a bucket with these settings needs, as a node opens its database.
    load_needed: Callable[[ServerApi, Mapping[str, str]], None] = lambda *_: None
    shared_accounts: SharedAccountStore | None = None  # the stored users of a node's cluster
    # Takes a node's options, and returns a transport with certificates: see cluster-tls.
    transport_class: Callable[[Any], Any] | None = None
    # Files, and directories of files, with more certificate authorities for webhooks.
    trusted_paths: list[str] = field(default_factory=list)

    def step(
        self, stage: Stage[Run], when: When | None = None, *, first: bool = False
    ) -> Callable[[Run], Run]:
        """Return a decorator that adds a step after (or, with `first`, before) the other steps.

        The step takes part in the requests whose traits satisfy `when`, by default in all.
        """

        def add(run: Run) -> Run:
            condition = when or getattr(run, "when", lambda traits: True)
            if first:
                self.steps.insert(0, (stage, condition, run))
            else:
                self.steps.append((stage, condition, run))
            self.select_steps.cache_clear()
            return run

        return add

    def add_steps_before(self, later: Run, *steps: Run) -> None:
        """Add steps to the stage of the step `later`, so that they run just before it."""
        at = [run for _, _, run in self.steps].index(later)
        stage = self.steps[at][0]
        self.steps[at:at] = [(stage, getattr(run, "when", lambda _: True), run) for run in steps]
        self.select_steps.cache_clear()

    def steps_of(self, stage: Stage[Run]) -> list[Run]:
        """Return the steps of a stage that runs outside of requests, such as STARTED."""
        return [cast(Run, run) for name, _, run in self.steps if name == stage]

    def copy(self) -> ServerApi:
        """Return an Api whose tables can be changed without affecting this one."""
        tables = {name: copy.copy(getattr(self, name)) for name in self.__dataclass_fields__}
        return ServerApi(**tables)

    def wrap(self, name: str, wrapper: Wrapper) -> None:
        """Serve the operation `name` by calling wrapper(operation, store, request).

        Raises ValueError if there is no such operation.
        """
        if all(route.name != name for route in self.routes.values()):
            raise ValueError(f"there is no operation {name!r} to wrap")
        self.wrap_if_served(name, wrapper)

    def wrap_if_served(self, name: str, wrapper: Wrapper) -> None:
        """Like wrap, but another extension may add the operation later, or never."""
        self.wrappers.append((name, wrapper))
        for key, route in self.routes.items():
            if route.name == name:
                operation = functools.partial(wrapper, route.operation)
                self.routes[key] = route._replace(operation=operation)

    def add_routes(self, *routes: Route) -> None:
        """Add routes. A route that replaces another inherits its wrappers."""
        for route in routes:
            operation = route.operation
            for wrapped, wrapper in self.wrappers:
                if wrapped == route.name:
                    operation = functools.partial(wrapper, operation)
            super().add_routes(route._replace(operation=operation))
            self.actions |= {route.action}


def api_of(settings: Settings) -> ServerApi:
    """Return the tables of a full server, of which zs3.py knows only the base class."""
    return settings.api  # type: ignore[return-value]
