"""Generates small test suites in many styles. suite_laws.py runs and judges them.

A suite sends requests only from code that the reference says is covered. It also stays within the
reference's limits: fixtures write different objects, a wider fixture that sets a region is used by
every test that it outlives, and getfixturevalue() sets up no wider fixture with its own options.
"""

import itertools
import random
from dataclasses import dataclass, field
from textwrap import indent

# A runner, and what points the tests at zs3. With "decorator", only use_zs3 does.
KINDS = (
    ("unittest", "decorator"),
    *itertools.product(("pytest", "xdist"), ("autostart", "decorator", "marker")),
)
SCOPES = ("session", "package", "module", "class", "function")
REGIONS = ("eu-west-1", "eu-north-1", "ap-south-1", "us-west-2")
EVENTS = "extension='events'"
SETTINGS = "[pytest]\nmarkers = zs3\nasyncio_default_fixture_loop_scope = session\n"
HEADER = """\
import contextlib, os, unittest, pytest, pytest_asyncio
from parameterized import parameterized_class
from suite_steps import *
"""


@dataclass
class Fixture:
    name: str
    scope: str
    suits_unittest: bool  # neither it nor its dependencies are async or have parameters
    is_decorated: bool  # and so are its dependencies
    is_flaky: bool  # or one of its dependencies is
    resets_once: bool  # it, or one of its dependencies, is a wider fixture with its own options


@dataclass
class Suite:
    runner: str
    protection: str
    files: dict[str, str] = field(default_factory=dict)
    arguments: list[str] = field(default_factory=list)  # of the runner, with and without zs3
    zs3_arguments: list[str] = field(default_factory=list)


def block(head, *lines):
    """Return a compound statement. Empty lines are left out."""
    body = "\n".join(filter(None, lines)) or "pass"
    return f"{head.strip()}\n{indent(body, '    ')}"


class Generator:
    def __init__(self, seed):
        self.chance = random.Random(seed)
        self.suite = Suite(*KINDS[seed % len(KINDS)])
        self.has_pytest = self.suite.runner != "unittest"
        self.needs_decorator = self.suite.protection == "decorator"
        self.has_reruns = self.has_pytest and self.maybe(0.6)
        self.fixtures = []
        self.numbers = itertools.count()

    def maybe(self, probability):
        return self.chance.random() < probability

    def some(self, choices, probability):
        return [each for each in choices if self.maybe(probability)]

    def name(self, prefix):
        return f"{prefix}{next(self.numbers)}"

    def failure(self):
        if self.has_reruns and self.maybe(0.25):
            return "once"
        return "always" if self.maybe(0.04) else "never"

    def region(self, probability, scope):
        variable = self.chance.choice(("AWS_REGION", "AWS_DEFAULT_REGION"))
        region = (variable, self.chance.choice(REGIONS)) if self.maybe(probability) else None
        # pytest-rerunfailures never ends a wider fixture that a rerun was the first to set up.
        return None if self.has_reruns and scope in ("module", "class") else region

    def decorator(self, is_needed=True, choices=("", EVENTS)):
        is_used = (is_needed and self.needs_decorator) or self.maybe(0.3)
        return f"@use_zs3({self.chance.choice(choices)})\n" if is_used else ""

    # --- pytest's fixtures and functions ---

    def fixture(self, scope, is_autouse=False):
        name = self.name(scope)
        is_async = not is_autouse and self.maybe(0.2)
        has_parameters = not is_autouse and self.maybe(0.25)
        wider = [each for each in self.fixtures if SCOPES.index(each.scope) <= SCOPES.index(scope)]
        needed = [] if is_autouse else self.some(wider, 0.2)
        decorator = self.decorator(is_autouse or scope not in ("class", "function"))
        is_decorated = bool(decorator) and all(each.is_decorated for each in needed)
        is_plain = all(each.suits_unittest for each in needed) and not (is_async or has_parameters)
        failure = self.failure()
        is_flaky = failure == "once" or any(each.is_flaky for each in needed)
        resets_once = EVENTS in decorator and scope != "function"
        resets_once |= any(each.resets_once for each in needed)
        if not is_autouse:
            self.fixtures.append(
                Fixture(name, scope, is_plain, is_decorated, is_flaky, resets_once)
            )
        options = f"scope={scope!r}, autouse={is_autouse}"
        options += ", params='ab'" if has_parameters else ""
        options += ", loop_scope='session'" if is_async else ""
        step = f"'{name}' + getattr(request, 'param', '')"
        region = self.region(0.7 if is_autouse or scope == "function" else 0, scope)
        return block(
            f"@{'pytest_asyncio' if is_async else 'pytest'}.fixture({options})\n{decorator}"
            f"{'async ' * is_async}def {name}(request, {', '.join(each.name for each in needed)}):",
            f"set_up({step}, {failure!r}, {region})" if self.maybe(0.85) else "",
            f"yield\ntear_down({step} + '.teardown')" if self.maybe(0.6) else "",
        )

    def function(self, is_method=False):
        name = self.name("test_")
        usable = [each for each in self.fixtures if each.is_decorated or not self.needs_decorator]
        used = [each.name for each in self.some(usable, 0.3)]
        # getfixturevalue() takes no parameters, and pytest-rerunfailures doesn't repeat its setups.
        late = [each for each in usable if each.suits_unittest and not each.is_flaky]
        is_async = self.maybe(0.3)
        marker = "@pytest.mark.asyncio(loop_scope='session')\n" * is_async
        arguments = ", ".join(["self"] * is_method + ["request", *used])
        decorator = self.decorator()
        requested = [each.name for each in self.some(late, 0.15) if not each.resets_once]
        return block(
            f"{marker}{decorator}{'async ' * is_async}def {name}({arguments}):",
            *(f"request.getfixturevalue({fixture!r})" for fixture in requested[:1]),
            f"check(request.node.name, request.node.nodeid, {self.failure()!r})",
        )

    def plain_class(self):
        return block(f"class {self.name('Test')}:", *(self.function(True) for _ in range(2)))

    # --- unittest's classes ---

    def class_method(self, owner, name, call):
        """Return a method that calls the next class's method before, or after, its own step."""
        step = f"cls.__name__ + '.{owner}.{name}'"
        lines = [f"super().{name}()", call.replace("STEP", step)]
        self.chance.shuffle(lines)
        if name == "setUpClass" and self.maybe(0.3):
            lines.append(f"cls.addClassCleanup(tear_down, {step} + '.cleanup')")
        return block(f"@classmethod\ndef {name}(cls):", *lines)

    def methods(self, owner):
        """Return some of the methods that a test class or a mixin can have, apart from tests."""
        setup = f"set_up(STEP, {self.failure()!r}, {self.region(0.3, 'class')})"
        methods = [
            self.class_method(owner, "setUpClass", setup),
            self.class_method(owner, "tearDownClass", "tear_down(STEP)"),
            block("def setUp(self):", "super().setUp()", f"set_up('{owner}.setUp')"),
            block("def tearDown(self):", f"tear_down('{owner}.tearDown')", "super().tearDown()"),
        ]
        around = [  # Django's test cases override __call__
            block(
                f"def {name}(self, *arguments, **keywords):",
                f"set_up('{owner}.{name}')",
                f"result = super().{name}(*arguments, **keywords)",
                f"tear_down('{owner}.{name}.end')",
                "return result",
            )
            for name in ("run", "__call__")
        ]
        for_pytest = [
            block("def setup_method(self, method):", f"set_up('{owner}.setup_method')"),
            block(
                f"@pytest.fixture(autouse=True)\ndef fixture_of_{owner}(self):",
                f"set_up('{owner}.fixture')\nyield\ntear_down('{owner}.fixture.teardown')",
            ),
        ]
        return self.some(methods, 0.5) + self.some(around + for_pytest * self.has_pytest, 0.15)

    def test_method(self, is_async):
        name = self.name("test_")
        step = f"type(self).__name__ + '.{name}'"
        return block(
            f"{'async ' * is_async}def {name}(self):",
            f"self.addCleanup(tear_down, '{name}.cleanup')" if self.maybe(0.3) else "",
            f"check({step}, address_of(self), {self.failure()!r})",
        )

    def test_case(self):
        """Return a test class with its bases. use_zs3 is on the class, or on one of the bases."""
        name, base, other, mixin = map(self.name, ("Test", "Base", "Other", "Mixin"))
        is_async = self.maybe(0.3)
        bases = [base, *self.some([other], 0.5), *["unittest.IsolatedAsyncioTestCase"] * is_async]
        self.chance.shuffle(bases)
        bases = self.some([mixin], 0.6) + bases
        decorator = self.decorator(choices=("", EVENTS, "bucket='data'"))
        is_on_base = self.maybe(0.6)
        decorators = self.some(["@with_samples\n"], 0.2) + [decorator] * (not is_on_base)
        decorators += self.some(["@parameterized_class('format', [('csv',), ('json',)])\n"], 0.25)
        self.chance.shuffle(decorators)
        if self.has_pytest:
            used = [each.name for each in self.some(self.fixtures, 0.3) if each.suits_unittest]
            decorators += [f"@pytest.mark.usefixtures({fixture!r})\n" for fixture in used]
        classes = [
            block(f"{decorator * is_on_base}class {base}(unittest.TestCase):", *self.methods(base)),
            block(f"class {other}(unittest.TestCase):", *self.methods(other)),
            block(f"class {mixin}:", *self.methods(mixin)),
            block(
                f"{''.join(decorators)}class {name}({', '.join(bases)}):",
                *self.methods(name),
                *(self.test_method(is_async) for _ in range(2)),
            ),
        ]
        return "\n".join(classes)

    def module_setup(self):
        name = self.name("setUpModule")
        helper = block(
            f"@contextlib.contextmanager\n{self.decorator(choices=('',))}def samples():",
            f"set_up('{name}.samples')\nyield\ntear_down('{name}.samples.end')",
        )
        setup = block(
            f"{self.decorator()}def setUpModule():",
            f"set_up({name!r}, {self.failure()!r}, {self.region(0.3, 'module')})",
            "STACK.enter_context(samples())" if self.maybe(0.5) else "",
        )
        teardown = block("def tearDownModule():", "STACK.close()")
        return "\n".join(["STACK = contextlib.ExitStack()", helper, setup, teardown])

    # --- The suite ---

    def module(self):
        parts = [HEADER]
        if self.suite.protection == "marker":
            parts.append("pytestmark = pytest.mark.zs3")
        if self.maybe(0.4):
            parts.append(self.module_setup())
        if self.has_pytest and self.maybe(0.3):
            parts.append(self.fixture("module", is_autouse=True))
        styles = [self.test_case]
        if self.has_pytest:
            styles += [self.function, self.function, self.plain_class]
        parts += [self.chance.choice(styles)() for _ in range(3 if self.has_pytest else 2)]
        return "\n".join(parts)

    def add_pytest_files(self):
        suite = self.suite
        scopes = sorted(self.chance.choices(SCOPES, k=6), key=SCOPES.index)
        fixtures = [self.fixture(scope) for scope in scopes]
        if self.maybe(0.4):
            fixtures.append(self.fixture("session", is_autouse=True))
        suite.files["conftest.py"] = "\n".join([HEADER, *fixtures])
        suite.files["pytest.ini"] = SETTINGS
        suite.arguments += ["-q", "--tb=native", "--assert=plain", "-p", "pytest_asyncio.plugin"]
        if self.has_reruns:
            suite.arguments += ["-p", "pytest_rerunfailures", "--reruns=6"]
        if self.maybe(0.5):
            order = self.chance.randrange(1000)
            suite.arguments += ["-p", "pytest_randomly", f"--randomly-seed={order}"]
        suite.zs3_arguments += ["-p", "zs3_tools.testing.plugin", "-ozs3_options=extension=events"]
        suite.zs3_arguments.append(f"-ozs3_autostart={suite.protection == 'autostart'}")


def generate(seed):
    """Return a suite. Consecutive seeds go through KINDS."""
    generator = Generator(seed)
    if generator.has_pytest:
        generator.add_pytest_files()
    for name in ("test_a.py", "test_b.py"):
        generator.suite.files[name] = generator.module()
    return generator.suite
