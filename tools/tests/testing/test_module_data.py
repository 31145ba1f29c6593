"""With use_zs3, the decorated classes of a module start with the data of setUpModule."""

import subprocess
import sys
import tempfile
import types
import unittest

import pytest

from support.plugin import assert_passes
from support.servers import HERE
from zs3_tools.testing import current_server, use_zs3
from zs3_tools.testing.shared import SHARED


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


def test_a_setup_with_options_keeps_its_data_within_another_decorator(run_module):
    @use_zs3(bucket="option")
    def setUpModule():
        create("photos")

    assert use_zs3(run_module)(setUpModule, bucket="option") == [["option", "photos"]] * 4


WITHOUT_CLEANUPS = """
import os
from zs3_tools.testing import current_server, use_zs3

@use_zs3
def setUpModule():
    os.mkdir(f"{current_server().data_dir}/photos")

setUpModule()
"""


def test_no_files_remain_if_the_runner_skips_cleanups(monkeypatch, tmp_path):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    subprocess.run([sys.executable, "-c", WITHOUT_CLEANUPS], cwd=HERE, check=True)
    assert not list(tmp_path.iterdir())


WITH_FIXTURE = """
import unittest, pytest
from zs3_tools.testing import current_server, use_zs3

@use_zs3
def store():
    s3 = current_server().client()
    assert not s3.list_buckets()["Buckets"]
    s3.create_bucket(Bucket="photos")

@pytest.fixture(scope="module", autouse=True)
def photos():
    store()
    store()

@use_zs3
class TestClass(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        assert current_server().client().list_buckets()["Buckets"]

    def test_method(self):
        self.zs3_server.client().delete_bucket(Bucket="photos")

@use_zs3
def test_first():
    current_server().client().delete_bucket(Bucket="photos")

test_second = test_first
"""


def test_a_pytest_fixture_keeps_the_data_of_a_decorated_function(tmp_path):
    assert_passes(tmp_path, 6, test_a=WITH_FIXTURE, test_b=WITH_FIXTURE)


WITH_SEVERAL_FIXTURES = """
import os, pytest
from zs3_tools.testing import current_server, use_zs3

def buckets():
    return sorted(name for name in os.listdir(current_server().data_dir) if name[0] != ".")

@use_zs3
def create_first_bucket(name):
    assert not buckets()
    current_server().client().create_bucket(Bucket=name)

@pytest.fixture(scope="class")
def narrow():
    create_first_bucket("narrow")

@pytest.fixture(scope="module")
def wide():
    create_first_bucket("wide")

@pytest.fixture(scope="module")
def outer(request):
    request.getfixturevalue("wide")

class TestLateModuleFixture:
    @use_zs3
    def test_narrow(self, narrow):
        assert buckets() == ["narrow"]

    @use_zs3
    def test_both(self, narrow, outer):
        assert buckets() == ["narrow", "wide"]

@use_zs3
def test_on_request(request):
    assert not buckets()
    request.getfixturevalue("wide")
    assert buckets() == ["wide"]
"""


def test_each_pytest_fixture_has_its_own_data_and_leaves_no_files(monkeypatch, tmp_path):
    (tmp_path / "files").mkdir()
    monkeypatch.setenv("TMPDIR", str(tmp_path / "files"))
    assert_passes(tmp_path, 3, test_a=WITH_SEVERAL_FIXTURES)
    assert not list((tmp_path / "files").iterdir())


WITH_LATE_FIXTURES = """
import pytest
from zs3_tools.testing import current_server, use_zs3

@pytest.fixture(scope="module")
@use_zs3
def s3():
    client = current_server().client()
    client.create_bucket(Bucket="photos")
    return client

@pytest.fixture(scope="module")
@use_zs3
def cat(s3):
    s3.put_object(Bucket="photos", Key="cat")

@pytest.fixture(scope="class")
@use_zs3
def dog(s3):
    s3.put_object(Bucket="photos", Key="dog")

@pytest.fixture(scope="session")
@use_zs3
def late_session():
    pass

@pytest.fixture(scope="module")
@use_zs3
def late_module():
    pass

def test_a_fixture_builds_on_another(s3, cat):
    s3.head_object(Bucket="photos", Key="cat")

def test_a_late_session_fixture(s3, cat, late_session):
    s3.head_object(Bucket="photos", Key="cat")

class TestWithoutResets:
    def test_before(self, dog):
        pass

    def test_store(self, s3, dog, zs3_module_server):
        s3.create_bucket(Bucket="kept")

    def test_a_late_module_fixture(self, s3, dog, late_module):
        s3.head_bucket(Bucket="kept")
"""


def test_a_late_pytest_fixture_keeps_the_data_that_a_test_needs(tmp_path):
    assert_passes(tmp_path, 5, test_a=WITH_LATE_FIXTURES)
