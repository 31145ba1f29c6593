"""use_zs3, and the guard that keeps requests from reaching Amazon S3."""

from __future__ import annotations

import os
import types
import unittest

import boto3
import pytest
from botocore.httpsession import URLLib3Session

from tools.testing import WrongEndpointError, current_server, use_zs3
from tools.testing.shared import SHARED


@pytest.fixture(autouse=True)
def restored(monkeypatch):
    """Check that each test leaves the environment as it was, and stop the shared server."""
    monkeypatch.setattr(boto3, "DEFAULT_SESSION", boto3.DEFAULT_SESSION)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "from-the-shell")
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


@pytest.mark.parametrize(
    ("host", "is_blocked"),
    [
        ("s3.amazonaws.com", True),
        ("photos.s3.eu-west-1.amazonaws.com", True),
        ("a.b.s3-fips.dualstack.us-gov-west-1.amazonaws.com", True),
        ("s3.cn-north-1.amazonaws.com.cn", True),
        ("sqs.us-east-1.amazonaws.com", False),
        ("123456789012.s3-control.us-east-1.amazonaws.com", False),
        ("127.0.0.1", False),
    ],
)
def test_requests_for_amazon_s3_do_not_reach_the_transport(host, is_blocked, monkeypatch):
    """The transport is a stub, so nothing is sent in either case."""
    monkeypatch.setattr(URLLib3Session, "send", lambda session, request: "passed on")

    def send():
        return URLLib3Session.send(None, types.SimpleNamespace(url=f"https://{host}/"))

    if is_blocked:
        with pytest.raises(WrongEndpointError, match="zs3_autostart"):
            use_zs3(send)()
    else:
        assert use_zs3(send)() == "passed on"
    assert send() == "passed on"
