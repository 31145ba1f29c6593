"""The features that need private names of Python or pytest. CI also runs them on a newer Python."""

import multiprocessing

import pytest

from support.plugin import assert_passes

pytestmark = pytest.mark.slow
PROCESSES = """
import multiprocessing, os, pytest
from concurrent.futures import ProcessPoolExecutor

CONTEXTS = map(multiprocessing.get_context, multiprocessing.get_all_start_methods())

@pytest.mark.parametrize("context", [None, *CONTEXTS])
@pytest.mark.parametrize("uses_zs3", ORDER)
def test_endpoint(request, context, uses_zs3):
    expected = request.getfixturevalue("zs3_server").url if uses_zs3 else None
    with ProcessPoolExecutor(1, context) as pool:
        assert pool.submit(os.getenv, "AWS_ENDPOINT_URL_S3").result() == expected
"""


@pytest.mark.heavy
@pytest.mark.parametrize("order", [[False, True], [True, False]])
def test_a_process_has_the_endpoint_of_the_test_that_starts_it(tmp_path, order):
    count = 2 * (len(multiprocessing.get_all_start_methods()) + 1)
    assert_passes(tmp_path, count, test_a=PROCESSES.replace("ORDER", str(order)))


LOADERS = """
import importlib.machinery, neighbor, zs3
from zs3_tools.testing import guard

def test_loaders():
    assert not isinstance(neighbor.__loader__, importlib.machinery.SourceFileLoader)
    for module in (zs3, guard):
        assert isinstance(module.__loader__, importlib.machinery.SourceFileLoader)
"""


def test_pytest_does_not_compile_an_installed_zs3_again(tmp_path):
    installed = tmp_path / "zs3-0.dist-info"
    installed.mkdir()
    (installed / "METADATA").write_text("Metadata-Version: 2.1\nName: zs3\nVersion: 0\n")
    (installed / "entry_points.txt").write_text("[pytest11]\nzs3 = zs3_tools.testing.plugin\n")
    (installed / "RECORD").write_text("zs3.py,,\nneighbor.py,,\nzs3_tools/testing/__init__.py,,\n")
    assert_passes(tmp_path, 1, neighbor="", test_a=LOADERS)


REQUESTED_LATER = """
import pytest
from zs3_tools.testing import current_server

@pytest.fixture(scope="module")
def samples():
    current_server().client().create_bucket(Bucket="samples")

@pytest.mark.parametrize("own", ["one", "other"])
def test_later(request, zs3_client, own):
    assert zs3_client.list_buckets()["Buckets"] == []
    zs3_client.create_bucket(Bucket=own)
    request.getfixturevalue("samples")
    assert [bucket["Name"] for bucket in zs3_client.list_buckets()["Buckets"]] == [own, "samples"]
"""


@pytest.mark.heavy
def test_getfixturevalue_adds_the_data_of_a_fixture(tmp_path):
    assert_passes(tmp_path, 2, test_a=REQUESTED_LATER)


@pytest.mark.heavy
def test_a_suite_runs_without_the_private_names(tmp_path):
    conftest = "import multiprocessing.context\nmultiprocessing.context.SpawnProcess = object"
    test = "def test_server(zs3_server): pass"
    assert_passes(tmp_path, 1, "--assert=plain", conftest=conftest, test_a=test)
