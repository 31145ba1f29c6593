"""use_zs3, the decorator for unittest."""

import os
import socket
import sys
import threading
import unittest
from unittest import mock
from urllib.parse import urlsplit

import boto3
import pytest

from zs3_tools.testing import current_server, use_zs3
from zs3_tools.testing.shared import SHARED, SharedServer


@pytest.fixture(autouse=True)
def restored(monkeypatch):
    """Check that each test leaves the environment as it was, and stop the shared server."""
    monkeypatch.setattr(boto3, "DEFAULT_SESSION", boto3.DEFAULT_SESSION)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "from-the-shell")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "made-up")
    before = {name: text for name, text in os.environ.items() if name.startswith("AWS")}
    yield
    SHARED.stop()
    assert {name: text for name, text in os.environ.items() if name.startswith("AWS")} == before


def run(case):
    result = unittest.TestResult()
    unittest.defaultTestLoader.loadTestsFromTestCase(case).run(result)
    assert result.errors + result.failures == []
    return result.testsRun


def buckets():
    return [bucket["Name"] for bucket in boto3.client("s3").list_buckets()["Buckets"]]


def test_each_test_of_a_class_has_an_empty_server_from_setup_to_cleanup():
    @use_zs3(bucket="photos")
    class Case(unittest.TestCase):
        def setUp(self):
            assert buckets() == ["photos"]
            boto3.client("s3").create_bucket(Bucket="setup")
            self.addCleanup(lambda: self.assertEqual(buckets(), ["photos", "setup"]))

        def test_server(self):
            assert self.zs3_server is current_server()

        @use_zs3
        def test_a_second_decorator_keeps_the_data(self):
            assert "setup" in buckets()

    assert run(Case) == 2


def test_a_subclass_can_have_other_options():
    @use_zs3(bucket="photos")
    class Parent(unittest.TestCase):
        expected = "photos"

        def test_buckets(self):
            assert buckets() == [self.expected]

    @use_zs3(bucket="logs")
    class Child(Parent):
        expected = "logs"

    assert run(Child) == run(Parent) == 1


def test_a_coroutine_has_the_server_while_it_runs():
    class Case(unittest.IsolatedAsyncioTestCase):
        @use_zs3(bucket="photos")
        async def test_buckets(self):
            assert buckets() == ["photos"]

    assert run(Case) == 1


def test_a_failing_function_releases_the_server():
    with pytest.raises(ZeroDivisionError):
        use_zs3(lambda: 1 / 0)()
    with pytest.raises(RuntimeError, match="no zs3 server"):
        current_server()


def test_wrong_uses_are_rejected(tmp_path):
    for target in ("photos", type("Plain", (), {})):
        with pytest.raises(TypeError, match="use_zs3 decorates"):
            use_zs3(target)
    with pytest.raises(ValueError, match="data_dir"):
        use_zs3(data_dir=tmp_path)(buckets)()


def test_class_fixtures_use_the_server_too():
    seen = []

    @use_zs3
    class Case(unittest.TestCase):
        @classmethod
        def setUpClass(cls):
            cls.s3 = current_server().client()
            cls.addClassCleanup(lambda: seen.append(current_server().url))

        def test_create(self):
            self.s3.create_bucket(Bucket="photos")

        @classmethod
        def tearDownClass(cls):
            current_server().client().delete_bucket(Bucket="photos")

    assert run(Case) == 1
    assert seen == [SHARED.server.url]


@pytest.mark.parametrize("base", [unittest.TestCase, unittest.IsolatedAsyncioTestCase])
def test_everything_that_cleans_up_after_a_decorated_method_uses_zs3(base):
    seen = []

    def note(name):
        seen.append((name, current_server().url == os.environ["AWS_ENDPOINT_URL_S3"]))

    class Case(base):
        def setUp(self):
            patch = mock.patch.dict(os.environ, AWS_ACCESS_KEY_ID="testing")
            patch.start()
            self.addCleanup(patch.stop)
            self.addCleanup(note, "from setUp")

        @use_zs3
        def test_cleanups(self):
            self.addCleanup(note, "test")
            self.addClassCleanup(note, "class")
            unittest.addModuleCleanup(note, name="module")

        def tearDown(self):
            note("tearDown")

    assert run(Case) == 1
    assert seen == [(name, True) for name in ("tearDown", "test", "from setUp", "class", "module")]
    assert not SHARED.users


def test_the_default_session_gets_its_own_credentials_back():
    boto3.setup_default_session()

    def access_key():
        return boto3.DEFAULT_SESSION.get_credentials().access_key

    keys = [use_zs3(access_key)(), access_key(), use_zs3(access_key)(), access_key()]
    assert keys == ["zs3-test-access-key", "from-the-shell"] * 2


def test_a_missing_boto3_is_explained(monkeypatch):
    monkeypatch.setitem(sys.modules, "boto3", None)
    with pytest.raises(ModuleNotFoundError, match="pip install boto3"):
        use_zs3(lambda: current_server().client())()


def test_the_server_does_not_call_a_patched_time_function():
    @use_zs3(bucket="photos")
    def upload():
        s3 = current_server().client()
        callers = []
        with mock.patch("time.time", lambda: callers.append(threading.current_thread()) or 0.0):
            s3.put_object(Bucket="photos", Key="cat", StorageClass="GLACIER")
            s3.restore_object(Bucket="photos", Key="cat", RestoreRequest={"Days": 1})
            current_server().advance(hours=5)
            s3.get_object(Bucket="photos", Key="cat")
        assert set(callers) <= {threading.current_thread()}

    upload()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux can reserve a port")
def test_no_other_process_gets_the_port_while_the_server_restarts():
    shared = SharedServer()
    with shared.using({}):
        url = shared.server.url
    shared.stop()
    with socket.socket() as other, pytest.raises(OSError, match="in use"):
        other.bind(("127.0.0.1", urlsplit(url).port))
    with shared.using({"bucket": "photos"}), shared.server as server:
        assert server.url == url
        assert buckets() == ["photos"]
