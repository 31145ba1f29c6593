"""With use_zs3, the decorated classes of a module start with the data of setUpModule."""

from __future__ import annotations

import sys
import tempfile
import types
import unittest

import pytest

from tools.testing import current_server, use_zs3
from tools.testing.shared import SHARED


@pytest.fixture
def run_module(monkeypatch, tmp_path):
    """Run a module with two classes, and return the buckets that their setups and tests find."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))

    def run(setup, **options):
        seen = []
        module = types.ModuleType("example")
        module.setUpModule = setup
        monkeypatch.setitem(sys.modules, "example", module)

        @use_zs3(**options)
        class First(unittest.TestCase):
            __module__ = "example"

            @classmethod
            def setUpClass(cls):
                seen.append(buckets())

            def runTest(self):
                seen.append(buckets())
                create("left-over")

        class Second(First):
            __module__ = "example"

        result = unittest.TestSuite([First(), Second()]).run(unittest.TestResult())
        assert result.wasSuccessful(), result.errors + result.failures
        return seen

    yield run
    SHARED.stop()
    assert not list(tmp_path.iterdir())


@use_zs3
def buckets():
    return [bucket["Name"] for bucket in current_server().client().list_buckets()["Buckets"]]


@use_zs3
def create(name):
    current_server().client().create_bucket(Bucket=name)


def test_each_class_and_test_of_the_module_gets_the_data(run_module):
    @use_zs3
    def setUpModule():
        create("music")
        create("photos")

    assert run_module(setUpModule) == [["music", "photos"]] * 4
    assert run_module(None) == [[]] * 4


def test_a_plain_setup_can_call_a_shared_setup(run_module):
    @use_zs3
    def setup_module():
        create("photos")

    def setUpModule():
        setup_module()

    assert run_module(setUpModule) == [["photos"]] * 4


def test_a_setup_and_its_helper_can_have_options(run_module):
    @use_zs3(bucket="option")
    def setUpModule():
        use_zs3(bucket="option")(create)("photos")

    assert run_module(setUpModule, bucket="option") == [["option", "photos"]] * 4


def test_other_modules_do_not_get_the_data_if_the_runner_skips_cleanups(run_module):
    @use_zs3
    def setUpModule():
        create("photos")

    setUpModule()
    assert run_module(None) == [[]] * 4
