"""The pytest plugin, in test suites of its own."""

import re
import socket

import pytest

from support.plugin import run_pytest

FIXTURES = """
import functools, os, boto3, pytest

application_client = functools.cache(lambda: boto3.client("s3"))

def buckets():
    assert application_client().meta.endpoint_url.startswith("http://127.0.0.1:")
    return [bucket["Name"] for bucket in application_client().list_buckets()["Buckets"]]

@pytest.fixture
def early():
    return os.environ.get("AWS_ENDPOINT_URL_S3")

@pytest.mark.parametrize("_", range(2))
def test_isolation(_, early, zs3_server, zs3_client):
    assert early == zs3_server.url
    assert buckets() == ["from-ini"]
    assert len(zs3_server.requests()) == 1
    zs3_client.create_bucket(Bucket="left-over")
    zs3_server.fail(error="AccessDenied", times=None)

@pytest.mark.zs3(bucket="outer", min_part_size=1)
class TestMarkers:
    def test_class(self):
        assert buckets() == ["outer"]

    @pytest.mark.zs3(bucket="inner")
    def test_method(self):
        assert buckets() == ["inner"]

def test_stop(zs3_server):
    zs3_server.stop()

def test_requested_later(request):
    request.getfixturevalue("zs3_server")
    assert buckets() == ["from-ini"]

def test_defaults(zs3_server):
    keys = {"aws_access_key_id": "a", "aws_secret_access_key": "b", "aws_session_token": "c"}
    s3 = boto3.client("s3", endpoint_url=zs3_server.url, **keys)
    s3.create_bucket(Bucket="locked", ObjectLockEnabledForBucket=True)
    s3.put_object(Bucket="locked", Key="k", ServerSideEncryption="aws:kms")

def test_other_tests_are_left_alone():
    assert "AWS_ENDPOINT_URL_S3" not in os.environ and "AWS_ACCESS_KEY_ID" not in os.environ

def test_report(zs3_client):
    for _ in range(50):
        zs3_client.head_bucket(Bucket="from-ini")
    import http.client
    connection = http.client.HTTPConnection(zs3_client.meta.endpoint_url.removeprefix("http://"))
    connection.request("GET", "/from-ini/private")
    connection.getresponse().close()
    connection.close()
    zs3_client.get_object(Bucket="from-ini", Key="missing")

@pytest.mark.zs3(buckets="typo")
def test_wrong_option():
    pass
"""


def write(directory, ini="", **modules):
    (directory / "pytest.ini").write_text(f"[pytest]\n{ini}\n")
    for name, text in modules.items():
        (directory / f"{name}.py").write_text(text)


@pytest.mark.heavy
@pytest.mark.parametrize("workers", ["-n0", pytest.param("-n2", marks=pytest.mark.slow)])
def test_fixtures_markers_and_the_report(tmp_path, workers):
    write(tmp_path, "zs3_options = bucket=from-ini", test_a=FIXTURES)
    output = run_pytest(tmp_path, workers, "--strict-markers", "-Werror", "--tb=short")
    assert re.search(r"(?m)^1 failed, 8 passed, 1 error in", output), output
    assert "(2 earlier requests are not shown)\nHeadBucket /from-ini -> 200\n" in output
    assert "\nGetObject /from-ini/missing -> 404 NoSuchKey\n" in output
    assert re.search(r"/private -> 403 AccessDenied \(.*The request is anonymous", output)
    assert "ValueError: unrecognized arguments: --buckets" in output


AT_IMPORT = """
import pytest
from conftest import s3

@pytest.mark.parametrize("name", ["one", "two"])
def test_client(name):
    s3.create_bucket(Bucket=name)
    assert len(s3.list_buckets()["Buckets"]) == 1

@pytest.mark.zs3(bucket="photos", own_process=True)
def test_other_options():
    s3.head_bucket(Bucket="photos")
"""
CONFTEST = """
import boto3
s3 = boto3.client("s3")
assert s3.meta.endpoint_url.startswith("http://127.0.0.1:")
"""


@pytest.mark.heavy
@pytest.mark.parametrize("workers", ["-n0", "-n2"])
def test_autostart_reaches_clients_that_are_created_at_import_time(tmp_path, workers):
    write(tmp_path, "zs3_autostart = true", conftest=CONFTEST, test_a=AT_IMPORT)
    output = run_pytest(tmp_path, workers)
    assert re.search(r"(?m)^3 passed in", output), output


KEPT = """
def test_first(zs3_server, zs3_client):
    zs3_client.create_bucket(Bucket="kept")
    zs3_server.fail(times=None)

def test_second(zs3_server, zs3_client):
    assert zs3_server.requests() == []
    zs3_client.head_bucket(Bucket="kept")
"""


@pytest.mark.heavy
def test_without_resets_data_stays_but_faults_do_not(tmp_path):
    write(tmp_path, "zs3_reset = false", test_a=KEPT)
    assert "2 passed in" in run_pytest(tmp_path)


UNUSED = """
import os, sys, threading

def test_nothing(request):
    assert {"zs3", "boto3", "botocore"}.isdisjoint(sys.modules)
    assert not [name for name in os.environ if name.startswith("AWS_ENDPOINT")]
    assert threading.active_count() == 1
    assert not [name for name in request.fixturenames if "zs3" in name]
"""


@pytest.mark.slow
def test_a_suite_that_does_not_use_the_plugin_does_not_even_import_zs3(tmp_path):
    write(tmp_path, test_a=UNUSED)
    assert "1 passed in" in run_pytest(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("line", ["photos", "bucket=Not Valid"])
def test_a_wrong_setting_is_a_usage_error(tmp_path, line):
    write(tmp_path, f"zs3_autostart = true\nzs3_options = {line}", test_a=UNUSED)
    output = run_pytest(tmp_path)
    assert "ERROR: zs3_options: " in output and "Traceback" not in output


@pytest.mark.slow
@pytest.mark.parametrize("autostart", ["true", "false"])
@pytest.mark.parametrize("own_process", ["true", "false"])
@pytest.mark.heavy_after_first
def test_a_port_in_use_gets_advice_instead_of_a_traceback(tmp_path, autostart, own_process):
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        ini = f"zs3_autostart = {autostart}\nzs3_options = port={port}\n  own_process={own_process}"
        write(tmp_path, ini, test_a="def test(zs3_server): pass")
        output = run_pytest(tmp_path)
    assert re.search(f"zs3: cannot listen on .*:{port}: .* port=NUMBER in zs3_options", output)
    assert not re.search(r"Traceback|--port|zs3\.py|passed", output), output
