"""use_zs3 covers classes and functions of any shape. test_generated_suites.py combines them."""

import asyncio
import contextlib
import copy
import functools
import os
import sys
import unittest
from typing import Any
from unittest import mock

import pytest

from zs3_tools.testing import current_server, use_zs3
from zs3_tools.testing.shared import SHARED

REAL = "http://127.0.0.1:1"  # stands for the real S3; nothing is sent to it


@pytest.fixture(autouse=True)
def real_endpoint(monkeypatch):
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", REAL)
    yield
    SHARED.stop()
    assert not has_zs3()


def has_zs3():
    return os.environ["AWS_ENDPOINT_URL_S3"] != REAL


def buckets():
    return sorted(name for name in os.listdir(current_server().data_dir) if name[0] != ".")


def create(bucket):
    os.mkdir(f"{current_server().data_dir}/{bucket}")


def run(case):
    result = unittest.defaultTestLoader.loadTestsFromTestCase(case).run(unittest.TestResult())
    assert result.testsRun and result.wasSuccessful(), result.errors + result.failures


# --- Classes ---


class Samples:
    @classmethod
    def setUpClass(cls):
        create("samples")
        super().setUpClass()

    def test_samples(self):
        assert buckets() == ["samples"]


def test_a_mixins_setup_uses_zs3_even_before_a_test_exists():
    @use_zs3
    class Base(unittest.TestCase):
        pass

    class Case(Samples, Base):
        pass

    Case.setUpClass()
    Case.doClassCleanups()
    run(Case)


def test_a_subclass_that_is_older_than_the_decorator_uses_zs3():
    class Base(unittest.TestCase):
        pass

    class Case(Samples, Base):
        pass

    use_zs3(Base)
    Case.setUpClass()
    Case.doClassCleanups()


def test_a_setup_that_is_assigned_later_uses_zs3():
    @use_zs3
    class Case(unittest.TestCase):
        test_samples = Samples.test_samples

    Case.setUpClass = classmethod(lambda cls: create("samples"))
    run(Case)


def test_a_decorated_base_class_does_not_hide_the_next_base_class():
    @use_zs3
    class Base(unittest.TestCase):
        pass

    class Other(Samples, unittest.IsolatedAsyncioTestCase):
        async def asyncSetUp(self):
            self.is_set_up = True

    class Case(Base, Other):
        def test_setup(self):
            assert self.is_set_up

    run(Case)


def test_a_copy_of_a_decorated_class_uses_zs3():
    @use_zs3
    class Case(Samples, unittest.TestCase):
        pass

    run(type("Copy", Case.__bases__, dict(vars(Case))))


def test_a_setup_can_call_its_base_class_by_name():
    @use_zs3(bucket="option")
    class Base(unittest.TestCase):
        pass

    class Case(Base):
        @classmethod
        def setUpClass(cls):
            create("samples")
            Base.setUpClass()

        def test_samples(self):
            assert buckets() == ["option", "samples"]

    run(Case)


def test_a_mixin_that_sets_its_own_environment_does_not_undo_its_base_classs_decorator():
    class Settings:
        @classmethod
        def setUpClass(cls):
            with mock.patch.dict(os.environ, AWS_ENDPOINT_URL_S3=REAL):
                super().setUpClass()

        def run(self, result=None):
            with mock.patch.dict(os.environ, AWS_ENDPOINT_URL_S3=REAL):
                return super().run(result)

    @use_zs3
    class Base(unittest.TestCase):
        @classmethod
        def setUpClass(cls):
            assert has_zs3()

    class Case(Settings, Base):
        def test_endpoint(self):
            assert has_zs3()

    run(Case)


def test_a_test_uses_zs3_when_it_is_called_or_debugged():
    @use_zs3
    class Case(unittest.TestCase):
        def __call__(self, *arguments):  # as in Django
            assert has_zs3()
            return super().__call__(*arguments)

        def test_endpoint(self):
            assert has_zs3()

    run(Case)
    Case("test_endpoint").debug()


@pytest.mark.parametrize("name", ["run", "__call__"])
@pytest.mark.parametrize("options", [{}, {"bucket": "photos"}])
def test_each_repetition_of_a_test_starts_afresh(name: str, options: dict[str, str]) -> None:
    @use_zs3(**options)
    class Base(Samples, unittest.TestCase):
        def test_samples(self) -> None:
            seen.append((buckets(), os.environ["AWS_REGION"]))
            create("leftover")
            os.environ["AWS_REGION"] = "changed"

    class Prepared(Base):
        def run(self, result: Any = None) -> Any:
            create("prepared")
            return super().run(result)

    def repeat(test: Prepared, result: unittest.TestResult) -> None:
        for each in (test, test, copy.copy(test)):  # testscenarios runs copies
            getattr(Prepared, name)(each, result)

    seen: list[tuple[list[str], str]] = []
    run(type("Repeated", (Prepared,), {name: repeat}))
    assert seen == [([*options.values(), "prepared", "samples"], seen[0][1])] * 3


# --- Generators and coroutines ---


def passing_on(function):
    """A decorator whose result no longer looks like a generator or coroutine function."""

    @functools.wraps(function)
    def wrapper(*arguments):
        return function(*arguments)

    return wrapper


@pytest.mark.parametrize("is_outermost", [False, True])
def test_a_context_manager_uses_zs3_until_it_ends(is_outermost):
    def samples():
        create("samples")
        try:
            yield
        finally:
            seen.append(buckets())

    seen = []
    decorators = [use_zs3, contextlib.contextmanager]
    inner, outer = reversed(decorators) if is_outermost else decorators
    with pytest.raises(KeyError), outer(inner(samples))():
        seen.append(use_zs3(buckets)())
        raise KeyError
    assert seen == [["samples"]] * 2


@pytest.mark.parametrize("decorator", [lambda function: function, passing_on])
def test_a_generator_gets_and_returns_its_values(decorator):
    @use_zs3
    @decorator
    def echo(first):
        try:
            yield (yield first)
        except KeyError:
            return has_zs3()

    generator = echo(1)
    assert not has_zs3()
    assert [next(generator), generator.send(2)] == [1, 2]
    with pytest.raises(StopIteration, match="True"):
        generator.throw(KeyError())


def test_a_generator_that_outlives_its_test_keeps_zs3_but_not_the_data():
    @use_zs3
    def steps():
        create("samples")
        yield
        yield has_zs3()

    generator = steps()
    use_zs3(next)(generator)
    assert not has_zs3() and use_zs3(buckets)() == []
    assert next(generator)


@pytest.mark.parametrize("decorator", [lambda function: function, passing_on])
def test_an_async_generator_that_its_loop_closes_uses_zs3(decorator):
    @use_zs3
    @decorator
    async def steps():
        try:
            yield
        finally:
            await asyncio.sleep(0)
            seen.append(has_zs3())

    @use_zs3
    async def begin():
        hooks = sys.get_asyncgen_hooks()
        await generator.asend(None)
        assert sys.get_asyncgen_hooks() == hooks  # so that the loop closes later generators too

    seen = []
    generator = steps()
    asyncio.run(begin())
    assert seen == [True]


@pytest.mark.parametrize("options", [{}, {"bucket": "photos"}])
@pytest.mark.parametrize("decorator", [lambda function: function, passing_on])
def test_concurrent_coroutines_can_end_in_any_order(decorator, options):
    @use_zs3(**options)
    @decorator
    async def wait(turns):
        for _ in range(turns):
            await asyncio.sleep(0)
        return has_zs3()

    async def both():
        return await asyncio.gather(wait(1), wait(3))

    assert asyncio.run(both()) == [True, True]
