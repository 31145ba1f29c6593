"""The three laws of testing/suite_laws.py hold for suites in many styles."""

import os

import pytest

from releases import RELEASES
from support.releases import unpack
from tools.tests.testing.generated_suites import KINDS
from tools.tests.testing.suite_laws import broken_laws

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not hasattr(os, "fork"), reason="runs each suite in a fork"),
    pytest.mark.timeout(600),
]


@pytest.mark.parametrize("seed", [0, 1], ids=["unittest", "pytest"])
def test_a_short_suite_keeps_the_laws(seed, tmp_path):
    assert broken_laws(seed, tmp_path, alone_count=1) == {}


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(4 * len(KINDS)))
def test_many_suites_keep_the_laws(seed, tmp_path):
    assert broken_laws(seed, tmp_path, alone_count=4) == {}


@pytest.mark.heavy
@pytest.mark.parametrize(("law", "seed"), [("real", 0), ("order", 1), ("alone", 1)])
def test_release_1_15_breaks_each_law(law, seed, tmp_path):
    paths = ("zs3.py", "tools/_minio", "tools/_shared", "tools/extensions", "tools/testing")
    unpack(RELEASES["1.15.0"], tmp_path / "release", *paths)
    (tmp_path / "release/tools/__init__.py").touch()  # or Python would prefer the installed tools
    (tmp_path / "release/zs3_tools").symlink_to("tools")
    (tmp_path / "suite").mkdir()
    assert law in broken_laws(seed, tmp_path / "suite", 2, checkout=tmp_path / "release")
