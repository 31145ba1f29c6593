"""Each test starts with the data of its class, module and session fixtures."""

import random

import pytest

from support.plugin import assert_passes

pytestmark = pytest.mark.slow
AUTOSTART = "zs3_autostart = true\n"
HELPERS = """
import os, pathlib, unittest, boto3, pytest
from zs3_tools.testing import current_server, use_zs3

s3 = boto3.client("s3")
assert s3.meta.endpoint_url.startswith("http://127.0.0.1:")

def put(bucket, key, text=""):
    s3.create_bucket(Bucket=bucket)
    s3.put_object(Bucket=bucket, Key=key, Body=text)

def contents():
    return {
        name: {
            found["Key"]: s3.get_object(Bucket=name, Key=found["Key"])["Body"].read().decode()
            for found in s3.list_objects_v2(Bucket=name).get("Contents", ())
        }
        for name in (bucket["Name"] for bucket in s3.list_buckets()["Buckets"])
    }

def remove(bucket):
    for key in contents().get(bucket, ()):
        s3.delete_object(Bucket=bucket, Key=key)
    s3.create_bucket(Bucket=bucket)
    s3.delete_bucket(Bucket=bucket)
"""
IMPORT = "from helpers import *\n"

# --- Generated suites ---

BUCKETS = ("one", "two", "three")
KEYS = ("a", "folder/b", "folder/deep/c", "odd//key", "empty/")
SCOPES = ("session", "module", "class")


def generated_suite(chance):
    """Return modules in which each test expects what its fixtures would store if it ran alone."""
    writes = {}
    modules = {"conftest": IMPORT}
    for scope in SCOPES:
        places = chance.sample([(bucket, key) for bucket in BUCKETS for key in KEYS], 6)
        for number in range(2):
            name = f"{scope}_{number}"
            writes[name] = places[number::2]
            modules["conftest"] += f"@pytest.fixture(scope={scope!r})\ndef {name}():\n"
            modules["conftest"] += f"    for place in {writes[name]}: put(*place, {name!r})\n"
    for module in ("test_a", "test_b"):
        lines = [IMPORT]
        for number in range(12):
            used = [name for name in writes if chance.random() < 0.45]
            expected = {}
            if number % 4 == 0:
                lines.append(f"class Test{number}:")
            if chance.random() < 0.1:
                lines.append("    @pytest.mark.zs3(bucket='one')")
                expected["one"] = {}
            for name in used:
                for bucket, key in writes[name]:
                    expected.setdefault(bucket, {})[key] = name
            bucket, key = chance.choice(BUCKETS), chance.choice([*KEYS, "folder", "a/b"])
            changes = [f"put{bucket, key}", f"remove({bucket!r})", "current_server().reset()"]
            lines.append(f"    def test_{number}(self, {', '.join(used)}):")
            lines.append(f"        assert contents() == {expected}")
            lines += [f"        {line}" for line in chance.sample(changes, chance.randrange(3))]
        modules[module] = "\n".join(lines)
    return modules


@pytest.mark.heavy_after_first
@pytest.mark.parametrize(
    ("seed", "option"), [(1, "-n0"), (2, "-n2"), (3, "-ozs3_options=own_process=true")]
)
def test_a_test_finds_the_same_data_as_when_it_runs_alone(tmp_path, monkeypatch, seed, option):
    scratch = tmp_path / "scratch"
    scratch.mkdir()
    monkeypatch.setenv("TMPDIR", str(scratch))
    modules = generated_suite(random.Random(seed))
    assert_passes(tmp_path, 24, option, ini=AUTOSTART, helpers=HELPERS, **modules)
    assert list(scratch.iterdir()) == []


# --- Examples ---

PARAMETERS = """
@pytest.fixture(scope="module", params=["one", "two"])
def bucket(request):
    assert contents() == {}
    put(request.param, "cat")
    yield request.param
    s3.head_object(Bucket=request.param, Key="cat")

@pytest.mark.parametrize("_", range(2))
def test_only_the_current_value(bucket, _):
    assert contents() == {bucket: {"cat": ""}}

class TestOverridden:
    @pytest.fixture
    def bucket(self):
        pass

    def test_another_fixture_with_the_same_name(self, bucket):
        assert contents() == {}
"""
SHARED_BUCKET = """
@pytest.fixture(scope="module")
def versioned():
    s3.create_bucket(Bucket="photos")
    s3.put_bucket_versioning(Bucket="photos", VersioningConfiguration={"Status": "Enabled"})

@pytest.fixture(scope="module")
def tagged():
    s3.create_bucket(Bucket="photos")
    s3.put_bucket_tagging(Bucket="photos", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})

@pytest.fixture(scope="module")
def plain():
    s3.create_bucket(Bucket="photos")

@pytest.mark.parametrize("_", range(2))
def test_settings_add_up(versioned, tagged, plain, _):
    assert s3.get_bucket_versioning(Bucket="photos")["Status"] == "Enabled"
    assert s3.get_bucket_tagging(Bucket="photos")["TagSet"]

def test_only_its_own_settings(tagged):
    assert "Status" not in s3.get_bucket_versioning(Bucket="photos")

def test_a_bucket_that_existed_already(plain):
    assert contents() == {"photos": {}}
"""
CLASSES = """
def setUpModule():
    put("photos", "kept")
    put("photos", "deleted")

class TestPlain(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        s3.delete_object(Bucket="photos", Key="deleted")

    def test_first(self):
        assert contents() == {"photos": {"kept": ""}}
        remove("photos")

    test_second = test_first

@use_zs3(bucket="music")
class TestDecorated(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        s3.put_object(Bucket="music", Key="song")

    def test_first(self):
        assert contents() == {"photos": {"kept": "", "deleted": ""}, "music": {"song": ""}}
        remove("music")

    test_second = test_first
"""
LATE_SESSION = """
@pytest.fixture(scope="module")
def narrow():
    put("photos", "cat", "narrow")

@pytest.fixture(scope="session")
def wide():
    assert contents() == {}
    put("photos", "cat", "wide")

def test_narrow(narrow):
    pass

def test_both(narrow, wide):
    assert contents() == {"photos": {"cat": "narrow"}}

def test_resets_stop(zs3_module_server):
    put("photos", "dog")

def test_the_seed_is_added(wide):
    assert contents() == {"photos": {"cat": "wide", "dog": ""}}
"""
NOT_COPIED = """
@pytest.fixture(scope="module")
def large():
    put("photos", "large")
    with open(pathlib.Path(current_server().data_dir, "photos/large")) as file:
        yield file  # while it is open, no copy can get its inode

def test_first(large):
    assert os.path.samestat(os.fstat(large.fileno()), os.stat(large.name))
    put("photos", "small")

test_second = test_first

def test_without_it():
    assert contents() == {}

test_third = test_first
"""


@pytest.mark.heavy
def test_fixtures_that_overlap_replace_each_other_or_come_late(tmp_path):
    texts = [PARAMETERS, SHARED_BUCKET, CLASSES, LATE_SESSION, NOT_COPIED]
    modules = {f"test_{number}": IMPORT + text for number, text in enumerate(texts)}
    assert_passes(tmp_path, 21, ini=AUTOSTART, helpers=HELPERS, **modules)
