"""Requests do not become slower unnoticed."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import bytecodes
import zs3

needs_counts = pytest.mark.skipif(
    (sys.version_info[:2], sys.platform) != ((3, 15), "linux"),
    reason="there are no numbers for this Python",
)


@pytest.mark.slow
@needs_counts
def test_bytecode_counts_per_request_match_the_recorded_counts(tmp_path: Path) -> None:
    """If this fails, and the change is worth it, update the numbers in tools/dev/bytecodes.py."""
    try:
        os.setxattr(tmp_path, zs3.XATTR, b"")
    except OSError:
        pytest.skip("without extended attributes, a request takes another way")
    found = json.loads(subprocess.check_output([sys.executable, bytecodes.__file__]))
    assert found == pytest.approx(bytecodes.COUNTS, rel=0.02)


@pytest.mark.slow
@needs_counts
def test_bytecodes_per_cluster_request_match_the_recorded_counts() -> None:
    found = json.loads(subprocess.check_output([sys.executable, bytecodes.__file__, "--cluster"]))
    assert found == pytest.approx(bytecodes.CLUSTER_COUNTS, rel=0.02)
