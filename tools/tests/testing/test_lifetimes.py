"""Fixtures that outlive a test, and what a test with zs3 leaves behind."""

import re
import subprocess
import sys

import pytest

from support.plugin import run_pytest
from support.servers import HERE

# No name resolves, so a request that passes the guard goes nowhere.
CONFTEST = """
import os, socket, boto3, pytest

os.environ.update(AWS_ACCESS_KEY_ID="DEVELOPER", AWS_SECRET_ACCESS_KEY="made-up")
look_up = socket.getaddrinfo
socket.getaddrinfo = lambda host, *more: look_up(host, *more) if host == "127.0.0.1" else []

def is_guarded():
    try:
        socket.getaddrinfo("s3.amazonaws.com", 443)
    except AssertionError:
        return True
    return False

def s3():
    client = boto3.client("s3")
    assert client.meta.endpoint_url.startswith("http://127.0.0.1:")
    return client

def buckets():
    return [bucket["Name"] for bucket in s3().list_buckets()["Buckets"]]

def assert_untouched():
    assert not is_guarded()
    assert "AWS_ENDPOINT_URL_S3" not in os.environ
    assert os.environ["AWS_ACCESS_KEY_ID"] == "DEVELOPER"
    assert boto3._get_default_session().get_credentials().access_key == "DEVELOPER"
"""
SET_UP_WITH_ZS3 = """
import os, pytest
from conftest import is_guarded, s3

@pytest.fixture(scope="module")
def uploads():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AWS_ACCESS_KEY_ID", "testing")
        s3().create_bucket(Bucket="uploads")
        yield
        s3().delete_bucket(Bucket="uploads")

def test_with_zs3(zs3_server, uploads, tmp_path):
    pass

def test_without_zs3():
    assert is_guarded() and "AWS_ENDPOINT_URL_S3" not in os.environ
"""
FACTORY = """
import pytest
from conftest import assert_untouched, s3

@pytest.fixture(scope="module")
def make_bucket(request):
    def make(name):
        s3().create_bucket(Bucket=name)
        request.addfinalizer(lambda: s3().delete_bucket(Bucket=name))
    return make

def test_before(make_bucket):
    assert_untouched()

def test_with_zs3(zs3_server, make_bucket):
    make_bucket("uploads")

def test_after():
    assert_untouched()
"""
SET_UP_BEFORE = """
import pytest
from conftest import s3
from zs3_tools.testing import use_zs3

@pytest.fixture(scope="module")
def buckets():
    names = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AWS_ACCESS_KEY_ID", "testing")
        yield names
        for name in names:
            s3().delete_bucket(Bucket=name)

@pytest.fixture
def cleanup():
    yield
    s3().delete_bucket(Bucket="decorated")

def test_before(buckets):
    pass

@use_zs3
def test_decorated(cleanup):
    s3().create_bucket(Bucket="decorated")

def test_requested_later(zs3_server, request):
    s3().create_bucket(Bucket="later")
    request.getfixturevalue("buckets").append("later")

def test_after():
    pass
"""
LASTING = """
import pytest
from conftest import buckets, s3

@pytest.fixture(scope="SCOPE")
def samples(zs3_SCOPE_server):
    s3().create_bucket(Bucket="samples")

@pytest.mark.parametrize("_", range(2))
def test_the_data_stays(_, samples):
    assert buckets() == ["samples"]

def test_it_is_the_same_server(zs3_server, zs3_SCOPE_server):
    assert zs3_server is zs3_SCOPE_server and buckets() == ["samples"]

@pytest.mark.zs3(bucket="other")
def test_other_options():
    pass
"""
AFTERWARDS = """
from conftest import assert_untouched, buckets

def test_without_zs3():
    assert_untouched()

def test_resets_resume(zs3_server):
    assert buckets() == []
"""


def run(directory, *modules):
    (directory / "pytest.ini").touch()
    (directory / "conftest.py").write_text(CONFTEST)
    for number, text in enumerate(modules):
        (directory / f"test_{number}.py").write_text(text)
    return run_pytest(directory, "--tb=short")


@pytest.mark.heavy
def test_fixtures_are_torn_down_with_zs3_and_leave_nothing_behind(tmp_path):
    output = run(tmp_path, SET_UP_WITH_ZS3, FACTORY, SET_UP_BEFORE, AFTERWARDS)
    assert re.search(r"(?m)^11 passed in", output), output


@pytest.mark.heavy
def test_the_data_of_module_and_session_fixtures_lasts_for_their_scope(tmp_path):
    module, session = (LASTING.replace("SCOPE", scope) for scope in ("module", "session"))
    output = run(tmp_path, module, AFTERWARDS, session)
    assert re.search(r"(?m)^8 passed, 2 errors in", output), output
    assert output.count("E   ValueError: other options would restart the server") == 2


INTERRUPTED = """
import pytest
from conftest import s3
from zs3_tools.testing import use_zs3

@pytest.fixture
def cleanup():
    yield
    s3().delete_bucket(Bucket="decorated")
    print("deleted in zs3")

@use_zs3
def test_decorated(cleanup):
    s3().create_bucket(Bucket="decorated")
    raise KeyboardInterrupt
"""


@pytest.mark.heavy
def test_the_fixtures_of_an_interrupted_test_are_torn_down_with_zs3(tmp_path):
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_interrupted.py").write_text(INTERRUPTED)
    assert "deleted in zs3" in run_pytest(tmp_path, "-s", "--tb=no").splitlines()


@pytest.mark.slow
def test_the_package_also_works_under_its_name_in_a_clone():
    text = "from tools.testing import start; server = start(); server.clear_faults(); server.stop()"
    subprocess.run([sys.executable, "-c", text], cwd=HERE, check=True)
