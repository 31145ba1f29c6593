"""Keeping a fixture's data and region does not disturb the rest of the suite."""

from support.plugin import assert_passes

SUITE = """
import os, unittest, boto3, pytest
from unittest import mock
from zs3_tools.testing import use_zs3

@use_zs3
class TestPatches(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        boto3.client("s3").create_bucket(Bucket="photos")
        boto3.client("s3").put_object(Bucket="photos", Key="cat")
        names = "tempfile.mkdtemp pathlib.Path.open shutil.copyfile shutil.move os.makedirs"
        patches = map(mock.patch, names.split())
        for patch in [*patches, mock.patch.dict(os.environ, AWS_DEFAULT_REGION="eu-west-1")]:
            patch.start()
            cls.addClassCleanup(patch.stop)

    def test_first(self):
        boto3.client("s3").head_object(Bucket="photos", Key="cat")
        boto3.client("s3").delete_object(Bucket="photos", Key="cat")

    test_second = test_first

class TestWithoutZs3(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        patch = mock.patch("os.environ.get", return_value="true")
        patch.start()
        cls.addClassCleanup(patch.stop)

    def test_it_gets_no_region(self):
        assert "AWS_REGION" not in os.environ

def test_no_region_is_left():
    assert not {"AWS_REGION", "AWS_DEFAULT_REGION"} & set(os.environ)

@pytest.fixture(scope="session")
def client(zs3_session_server):
    return zs3_session_server.client()

@pytest.fixture(scope="session")
def album(client):
    client.create_bucket(Bucket="album")

def test_nothing_is_copied_without_resets(album):
    assert len(os.listdir(os.environ["TMPDIR"])) == 1  # the data directory
"""


def test_patches_regions_and_lasting_servers(tmp_path, monkeypatch):
    (tmp_path / "scratch").mkdir()
    monkeypatch.setenv("TMPDIR", str(tmp_path / "scratch"))
    assert_passes(tmp_path, 5, test_suite=SUITE)


LEFT_MOCKED = """
import contextlib, boto3, pytest
from unittest import mock

NAMES = "builtins.open os.stat os.utime os.path.dirname os.path.isdir os.path.exists".split()

@pytest.fixture(scope="module", params=NAMES)
def stored(request):
    s3 = boto3.client("s3")
    s3.create_bucket(Bucket="photos")
    etag = s3.put_object(Bucket="photos", Key="pets/cat", Metadata={"name": "Tom"})["ETag"]
    with contextlib.ExitStack() as mocks:
        mocks.enter_context(mock.patch(request.param))
        yield s3, etag, mocks

@pytest.mark.parametrize("_", range(2))
def test_the_object_is_whole(stored, _):
    s3, etag, mocks = stored
    mocks.close()
    found = s3.head_object(Bucket="photos", Key="pets/cat")
    assert (found["ETag"], found["Metadata"]) == (etag, {"name": "Tom"})
    s3.delete_object(Bucket="photos", Key="pets/cat")
"""


def test_a_fixture_may_store_data_and_then_mock_a_file_function(tmp_path):
    assert_passes(tmp_path, 12, ini="zs3_autostart = true", test_suite=LEFT_MOCKED)
