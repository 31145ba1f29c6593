"""What pytest runs around a test doesn't depend on the tests before it."""

import re
from pathlib import Path

import pytest

from support.plugin import assert_passes, run_pytest

pytestmark = pytest.mark.slow
LATE_FIXTURE = """
import boto3, pytest

s3 = boto3.client("s3")
assert s3.meta.endpoint_url.startswith("http://127.0.0.1:")

@pytest.fixture(scope="module")
def album():
    s3.put_object(Bucket="photos", Key="cat")

@pytest.mark.parametrize("_", range(2))
def test_only_its_own_requests_and_events(request, zs3_server, _):
    s3.put_object(Bucket="photos", Key="dog")
    request.getfixturevalue("album")
    assert [sent.key for sent in zs3_server.requests()] == ["dog"]
    assert [event["s3"]["object"]["key"] for event in zs3_server.events()] == ["dog"]
    assert zs3_server.events() == []

@pytest.fixture(scope="module")
def empty():
    pass

def test_unread_events(request):
    s3.put_object(Bucket="photos", Key="unread")
    request.getfixturevalue("empty")

def test_the_next_test_does_not_get_them(zs3_server):
    assert zs3_server.events() == []

@pytest.fixture(scope="module", params=["json", "csv"])
def application(request):
    yield
    s3.put_object(Bucket="photos", Key="log")

@pytest.mark.parametrize("_", range(2))
def test_nothing_from_the_previous_value(application, zs3_server, _):
    assert zs3_server.requests() == zs3_server.events() == []
    assert s3.list_objects_v2(Bucket="photos")["KeyCount"] == 0
"""


def test_a_test_gets_nothing_from_a_late_setup_or_a_late_teardown(tmp_path):
    ini = "zs3_autostart = true\nzs3_options =\n  bucket=photos\n  extension=events"
    assert_passes(tmp_path, 8, ini=ini, test_a=LATE_FIXTURE)


REGION = """
import os, pytest

@pytest.fixture(scope="module")
def europe():
    os.environ["AWS_REGION"] = "eu-west-1"

def test_region(europe):
    assert os.environ["AWS_DEFAULT_REGION"] == "eu-west-1"
"""


def test_in_a_worker_one_region_variable_follows_the_other(tmp_path):
    assert_passes(tmp_path, 1, "-n1", ini="zs3_autostart = true", test_a=REGION)


DECORATED_CLASSES = """
import os, unittest, pytest
from zs3_tools.testing import current_server, use_zs3

@pytest.fixture(autouse=True)
def other_endpoint(monkeypatch):
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", "http://127.0.0.1:1")

@use_zs3
class TestEndpoint(unittest.TestCase):
    @pytest.fixture(scope="module", autouse=True)
    @classmethod
    def own_fixture(cls):
        assert os.environ["AWS_ENDPOINT_URL_S3"] == current_server().url

    def test_endpoint(self):
        assert os.environ["AWS_ENDPOINT_URL_S3"] == current_server().url

@use_zs3
class TestReport(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        current_server().client().create_bucket(Bucket="photos")

    def test_invalid_name(self):
        current_server().client().head_bucket(Bucket="my_photos")
"""


def test_decorated_classes_keep_their_endpoint_and_report_their_failures(tmp_path):
    (tmp_path / "test_a.py").write_text(DECORATED_CLASSES)
    output = run_pytest(tmp_path, "--tb=short")
    assert re.search(r"(?m)^1 failed, 1 passed in", output), output
    assert "\nCreateBucket /photos -> 200\n" in output
    assert "400 InvalidBucketName (A bucket name may contain only lowercase letters, " in output


WRONG_OPTION = """
import unittest
from zs3_tools.testing import use_zs3

@use_zs3(buckets="typo")
class TestWrongOption(unittest.TestCase):
    def test_first(self):
        pass

    test_second = test_first
"""


@pytest.mark.heavy
def test_each_test_of_a_class_reports_a_wrong_option(tmp_path):
    (tmp_path / "test_a.py").write_text(WRONG_OPTION)
    output = run_pytest(tmp_path, "--tb=short")
    assert re.search(r"(?m)^2 errors in", output), output
    assert len(re.findall("E +ValueError: unrecognized arguments: --buckets", output)) == 2


PATCHING_MODULE = """
import os, unittest, pytest
from unittest import mock
from zs3_tools.testing import current_server, use_zs3

PATCH = mock.patch.dict(os.environ, AWS_ACCESS_KEY_ID="patched", AWS_REGION="eu-west-1")

def set_up():
    PATCH.start()

def tear_down():
    assert os.environ["AWS_ENDPOINT_URL_S3"] == current_server().url
    PATCH.stop()

def change_variables():
    os.environ.update(AWS_SECRET_ACCESS_KEY="changed", AWS_DEFAULT_REGION="sa-east-1")
"""
MODULE_SETUP = """
setUpModule, tearDownModule = set_up, tear_down
"""
EARLIER_FIXTURE = """
@pytest.fixture(scope="module")
def patched():
    set_up()
    yield
    tear_down()

def test_without_zs3(patched):
    pass
"""
LAST_CLASS = """
@use_zs3
class TestLast(unittest.TestCase):
    def test_last(self):
        change_variables()
"""
LAST_FUNCTION = """
def test_last(zs3_server):
    change_variables()
"""
LATER_MODULE = """
import os

def variables():
    return {name: value for name, value in os.environ.items() if name.startswith("AWS_")}

ORIGINAL = variables()

def test_variables():
    assert variables() == ORIGINAL
"""


@pytest.mark.heavy_after_first
@pytest.mark.parametrize(
    ("tests", "count"),
    [
        pytest.param(MODULE_SETUP + LAST_CLASS, 2, id="setUpModule-class"),
        pytest.param(EARLIER_FIXTURE + LAST_CLASS, 3, id="fixture-class"),
        pytest.param(EARLIER_FIXTURE + LAST_FUNCTION, 3, id="fixture-function"),
    ],
)
def test_variables_that_a_module_patches_without_zs3_end_with_it(
    tmp_path: Path, tests: str, count: int
) -> None:
    assert_passes(tmp_path, count, test_a=PATCHING_MODULE + tests, test_b=LATER_MODULE)


CLASS_THAT_STOPS_ALL_PATCHES = """
import os, unittest
from unittest import mock
from zs3_tools.testing import use_zs3

def setUpModule():
    mock.patch.dict(os.environ, AWS_ACCESS_KEY_ID="module", AWS_REGION="eu-west-1").start()

@use_zs3
class TestRegion(unittest.TestCase):
    @classmethod
    def tearDownClass(cls):
        assert os.environ["AWS_ENDPOINT_URL_S3"] == cls.zs3_server.url
        assert cls.zs3_server.requests("ListBuckets")
        mock.patch.stopall()

    def test_region(self):
        self.zs3_server.client().list_buckets()
        assert os.environ["AWS_REGION"] == "eu-west-1"
"""


@pytest.mark.parametrize("decorator", ["@use_zs3", "@use_zs3(bucket='photos')"])
def test_variables_that_tearDownClass_restores_do_not_come_back(tmp_path, decorator):
    module = CLASS_THAT_STOPS_ALL_PATCHES.replace("@use_zs3", decorator)
    assert_passes(tmp_path, 2, test_a=module, test_b=LATER_MODULE)


def test_variables_that_were_patched_at_import_do_not_come_back(tmp_path):
    module = CLASS_THAT_STOPS_ALL_PATCHES.replace("def setUpModule():\n    ", "")
    later = "import os\ndef test_key(): assert os.getenv('AWS_ACCESS_KEY_ID') != 'module'"
    assert_passes(tmp_path, 2, test_a=module, test_b=later)


CLASS_WITH_DECORATED_FIXTURE = """
import os, unittest, pytest
from zs3_tools.testing import use_zs3

@pytest.fixture(autouse=True)
@use_zs3(bucket="photos")
def photos():
    yield

@use_zs3
class TestRegion(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        os.environ["AWS_REGION"] = "eu-west-1"

    def test_region(self):
        assert os.environ["AWS_REGION"] == "eu-west-1"
"""


def test_the_region_of_a_class_with_a_decorated_fixture_ends_with_the_class(tmp_path: Path) -> None:
    assert_passes(tmp_path, 2, test_a=CLASS_WITH_DECORATED_FIXTURE, test_b=LATER_MODULE)


RESTORING_FIXTURES = """
import os, pytest
from unittest import mock
from zs3_tools.testing import use_zs3

@pytest.fixture
def bucket():
    yield
    assert "127.0.0.1" in os.environ["AWS_ENDPOINT_URL_S3"]

@pytest.fixture
def environment():
    with mock.patch.dict(os.environ, STAGE="test"):
        yield

@use_zs3
def test_with_a_later_teardown(bucket, environment):
    pass

@pytest.fixture(scope="module")
def stage(request):
    with mock.patch.dict(os.environ, STAGE=request.param):
        yield

@pytest.mark.parametrize("stage", ["first"], indirect=True)
def test_without_zs3(stage):
    pass

@pytest.mark.parametrize("stage", ["second"], indirect=True)
def test_after_the_next_parameter(stage, zs3_server):
    assert os.environ["AWS_ENDPOINT_URL_S3"] == zs3_server.url
"""


def test_a_fixture_that_restores_the_environment_leaves_clients_with_zs3(tmp_path: Path) -> None:
    assert_passes(tmp_path, 3, test_a=RESTORING_FIXTURES)


OWN_VARIABLES = """
import contextlib, os, pytest
from unittest import mock
from zs3_tools.testing import current_server, use_zs3

@pytest.fixture
def user(monkeypatch):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "alice")
    yield
    assert os.environ["AWS_ACCESS_KEY_ID"] == "alice"

def test_teardown_keeps_its_credentials(user, zs3_server):
    pass

@pytest.fixture(scope="class")
def european():
    yield
    assert os.environ["AWS_REGION"] == "eu-west-1"

class TestWithoutDecorator:
    def test_teardown_keeps_the_last_region(self, european, zs3_server):
        os.environ["AWS_REGION"] = "eu-west-1"

@pytest.fixture(scope="module")
def file_format():
    pass

@pytest.fixture(scope="session")
def bob():
    os.environ["AWS_ACCESS_KEY_ID"] = "bob"

@pytest.mark.parametrize("file_format", ["json"], indirect=True)
def test_first_parameter(file_format, zs3_server):
    pass

@pytest.mark.parametrize("file_format", ["csv"], indirect=True)
def test_next_parameter_keeps_the_credentials(bob, file_format, zs3_server):
    assert os.environ["AWS_ACCESS_KEY_ID"] == "bob"

@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack
        assert os.environ["AWS_ENDPOINT_URL_S3"] == current_server().url

@pytest.fixture
def environment():
    with mock.patch.dict(os.environ, STAGE="test"):
        yield

@contextlib.contextmanager
@use_zs3
def storage():
    yield

def test_context_manager_that_outlives_a_patch(stack, environment):
    stack.enter_context(storage())
"""


def test_variables_are_set_again_only_after_a_fixture_without_zs3(tmp_path: Path) -> None:
    assert_passes(tmp_path, 5, test_a=OWN_VARIABLES)


FIXTURES_BEFORE_ZS3 = """
import os, pytest
from unittest import mock
from zs3_tools.testing import current_server, use_zs3

def check_endpoint():
    assert os.environ["AWS_ENDPOINT_URL_S3"] == current_server().url

@pytest.fixture
def make_bucket(request):
    return lambda: request.addfinalizer(check_endpoint)

@pytest.fixture
def environment():
    with mock.patch.dict(os.environ, STAGE="test"):
        yield

@use_zs3
def test_cleanup_of_a_factory(make_bucket, environment):
    make_bucket()

@pytest.fixture
def mocked_lookups():
    with mock.patch("os.environ.get", return_value="mocked"):
        yield

@use_zs3
def test_with_mocked_lookups(mocked_lookups):
    pass

@pytest.fixture(scope="module")
def file_format():
    pass

@pytest.fixture(scope="module")
def region():
    with mock.patch.dict(os.environ, AWS_REGION="eu-west-1"):
        yield

@pytest.mark.parametrize("file_format", ["json"], indirect=True)
def test_first_parameter(file_format):
    assert "mocked" not in os.environ.values()

@pytest.mark.parametrize("file_format", ["csv", "csv"], indirect=True)
def test_region_after_the_next_parameter(file_format, region, zs3_server):
    assert os.environ["AWS_REGION"] == "eu-west-1"
"""


def test_fixtures_that_ran_before_zs3_lose_neither_its_endpoint_nor_a_region(tmp_path):
    assert_passes(tmp_path, 6, test_a=FIXTURES_BEFORE_ZS3, test_b=LATER_MODULE)


RESTORED_VARIABLES = """
import os, unittest, pytest
from unittest import mock
from zs3_tools.testing import current_server, use_zs3

@pytest.fixture(scope="class")
def stage(request):
    with mock.patch.dict(os.environ, STAGE=request.param):
        yield

class TestParameters:
    @pytest.mark.parametrize("stage", ["first"], indirect=True)
    def test_without_zs3(self, stage):
        pass

    @pytest.mark.parametrize("stage", ["second"], indirect=True)
    def test_region_is_supplied_again(self, stage, zs3_server):
        assert os.environ["AWS_REGION"] == os.environ["AWS_DEFAULT_REGION"]

@pytest.fixture
def cleanup():
    yield
    assert os.environ["AWS_ACCESS_KEY_ID"] == current_server().environment["AWS_ACCESS_KEY_ID"]

@pytest.fixture
def user(monkeypatch):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "alice")

@pytest.mark.parametrize("_", range(2))
@use_zs3
def test_only_the_access_key_is_restored(cleanup, user, _):
    pass

@pytest.fixture
def patched_user():
    with mock.patch.dict(os.environ, AWS_ACCESS_KEY_ID="bob"):
        yield

@pytest.mark.parametrize("_", range(2))
def test_same_teardown_twice(patched_user, request, _):
    request.getfixturevalue("zs3_server")

@pytest.fixture
def carol(monkeypatch):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "carol")
    yield
    assert os.environ["AWS_ACCESS_KEY_ID"] == "carol"

def test_fixture_without_zs3(carol):
    pass

def test_same_fixture_with_zs3(carol, zs3_server):
    pass

def test_class_teardown_keeps_its_options_with_unittest():
    @use_zs3(bucket="photos")
    class Photos(unittest.TestCase):
        def runTest(self):
            pass

        @classmethod
        def tearDownClass(cls):
            current_server().client().head_bucket(Bucket="photos")

    assert unittest.TestSuite([Photos()]).run(unittest.TestResult()).errors == []
"""


def test_each_teardown_gets_the_variables_and_options_of_zs3_again(tmp_path):
    assert_passes(tmp_path, 10, test_a=RESTORED_VARIABLES, test_b=LATER_MODULE)


CLASS_WITH_LAST_REGION = """
import os, unittest, boto3
from zs3_tools.testing import use_zs3

@use_zs3
class TestRegion(unittest.TestCase):
    def test_region(self):
        os.environ["AWS_DEFAULT_REGION"] = "eu-west-1"

    @classmethod
    def tearDownClass(cls):
        assert boto3.client("s3").meta.region_name == "eu-west-1"
"""


def test_with_autostart_tearDownClass_has_the_last_tests_region(tmp_path):
    assert_passes(tmp_path, 1, ini="zs3_autostart = true", test_a=CLASS_WITH_LAST_REGION)


TEARDOWN_WITH_CLIENT = """
import os, boto3, pytest
from unittest import mock

os.environ.update(AWS_ACCESS_KEY_ID="shell", AWS_SECRET_ACCESS_KEY="secret")

@pytest.fixture(scope="module")
def stage(request):
    with mock.patch.dict(os.environ, STAGE=request.param):
        yield
    boto3.client("s3")

@pytest.mark.parametrize("stage", ["first"], indirect=True)
def test_without_zs3(stage):
    pass

@pytest.mark.parametrize("stage", ["second"], indirect=True)
def test_after_the_next_parameter(stage, zs3_server):
    assert boto3.DEFAULT_SESSION.get_credentials().access_key != "shell"
"""


def test_the_credentials_of_a_teardowns_client_do_not_reach_the_next_test(tmp_path):
    assert_passes(tmp_path, 2, test_a=TEARDOWN_WITH_CLIENT)


TEARDOWN_WITH_FILE_SYSTEM = """
import sys, pytest
from unittest import mock

cache = []
sys.modules["s3fs"] = mock.Mock(S3FileSystem=mock.Mock(clear_instance_cache=cache.clear))

@pytest.fixture(scope="module")
def stage():
    yield
    cache.append("file system")

@pytest.mark.parametrize("stage", ["first"], indirect=True)
def test_without_zs3(stage):
    pass

@pytest.mark.parametrize("stage", ["second"], indirect=True)
def test_after_the_next_parameter(stage, zs3_server):
    assert cache == []
"""


def test_a_teardowns_file_system_does_not_reach_the_next_test(tmp_path):
    assert_passes(tmp_path, 2, test_a=TEARDOWN_WITH_FILE_SYSTEM)


UNDECORATED_CLASS = """
import os, unittest, pytest

def setUpModule():
    pass

def test_without_zs3():
    pass

@pytest.mark.zs3
class TestRegion(unittest.TestCase):
    def test_region(self):
        os.environ["AWS_DEFAULT_REGION"] = "eu-west-1"

    @classmethod
    def tearDownClass(cls):
        assert os.environ["AWS_DEFAULT_REGION"] == "eu-west-1"
"""


def test_with_a_marker_tearDownClass_has_the_last_tests_region(tmp_path):
    assert_passes(tmp_path, 2, test_a=UNDECORATED_CLASS)


MODULE_WITH_LAST_REGION = """
import os, unittest, pytest
from zs3_tools.testing import use_zs3

@pytest.fixture(scope="module")
def european():
    yield
    assert os.environ["AWS_DEFAULT_REGION"] == "eu-west-1"

def test_first(european, zs3_server):
    pass

@use_zs3
class TestUnrelated(unittest.TestCase):
    def test_nothing(self):
        pass

def test_last(zs3_server):
    os.environ["AWS_DEFAULT_REGION"] = "eu-west-1"
"""


def test_after_a_decorated_class_a_module_fixture_has_the_last_tests_region(tmp_path):
    assert_passes(tmp_path, 3, test_a=MODULE_WITH_LAST_REGION)
