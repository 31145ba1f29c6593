"""Requests do not become slower unnoticed."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import bytecodes
import zs3


@pytest.mark.slow
def test_bytecode_counts_per_request_match_the_recorded_counts(tmp_path: Path) -> None:
    """If this fails, and the change is worth it, update the numbers in tools/dev/bytecodes.py."""
    if not (written := bytecodes.COUNTS.get(sys.version_info[:2])) or sys.platform != "linux":
        pytest.skip("there are no numbers for this Python")
    try:
        os.setxattr(tmp_path, zs3.XATTR, b"")
    except OSError:
        pytest.skip("without extended attributes, a request takes another way")
    found = json.loads(subprocess.check_output([sys.executable, bytecodes.__file__]))
    assert found == pytest.approx(written, rel=0.02)


@pytest.mark.slow
def test_bytecodes_per_cluster_request_match_the_recorded_counts() -> None:
    written = bytecodes.CLUSTER_COUNTS.get(sys.version_info[:2])
    if not written or sys.platform != "linux":
        pytest.skip("there are no numbers for this Python")
    found = json.loads(subprocess.check_output([sys.executable, bytecodes.__file__, "--cluster"]))
    assert found == pytest.approx(written, rel=0.02)
