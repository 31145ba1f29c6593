"""A region that a suite sets stays, and a suite without a region gets us-east-1."""

import pytest

from support.plugin import assert_passes

pytestmark = pytest.mark.slow
HEADER = """
import os, pytest

def regions():
    return {os.environ.get("AWS_DEFAULT_REGION"), os.environ.get("AWS_REGION")}
"""
EVERYWHERE = """
assert regions() == {"EXPECTED"}

@pytest.mark.parametrize("_", range(2))
def test_region(zs3_server, _):
    assert regions() == {"EXPECTED"} == {zs3_server.environment["AWS_REGION"]}
    os.environ["AWS_DEFAULT_REGION"] = "sa-east-1"
"""


@pytest.mark.parametrize(
    ("variable", "expected"),
    [("AWS_DEFAULT_REGION", "eu-west-1"), ("AWS_REGION", "eu-west-1"), ("OTHER", "us-east-1")],
)
@pytest.mark.heavy_after_first
def test_the_region_of_conftest_applies_from_import_time_on(tmp_path, variable, expected):
    conftest = f"import os\nos.environ[{variable!r}] = 'eu-west-1'"
    test = HEADER + EVERYWHERE.replace("EXPECTED", expected)
    assert_passes(tmp_path, 2, ini="zs3_autostart = true", conftest=conftest, test_a=test)


FIXTURES = """
@pytest.fixture(scope="module")
def patched():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AWS_DEFAULT_REGION", "eu-west-1")
        yield

@pytest.fixture(scope="session")
def assigned():
    os.environ["AWS_DEFAULT_REGION"] = "ap-south-1"

BEFORE = regions()
"""
WITH_ZS3 = "def test_with(zs3_server, patched): assert regions() == {'eu-west-1'}\n"
WITHOUT_ZS3 = "def test_without(patched): assert 'eu-west-1' in regions()\n"
ENDED = """
def test_without(): assert regions() == BEFORE
def test_with(zs3_server): assert regions() == {"us-east-1"}
"""
SESSION = "def test_session(zs3_server, assigned): assert regions() == {'ap-south-1'}\n"


@pytest.mark.parametrize("autostart", [False, True])
@pytest.mark.heavy_after_first
def test_the_region_of_a_fixture_lasts_as_long_as_the_fixture(tmp_path, autostart):
    texts = [
        WITH_ZS3 + WITHOUT_ZS3,
        ENDED,
        WITHOUT_ZS3 + WITH_ZS3,
        ENDED,
        WITH_ZS3 + SESSION,
        SESSION,
    ]
    header = "from conftest import BEFORE, regions\n"
    modules = {f"test_{number}": header + text for number, text in enumerate(texts)}
    ini = f"zs3_autostart = {autostart}"
    assert_passes(tmp_path, 11, ini=ini, conftest=HEADER + FIXTURES, **modules)
