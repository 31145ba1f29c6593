"""Each error code has the status that S3 gives it, and appears in a test."""

from __future__ import annotations

import re

import zs3
from support.client import STATUS
from support.servers import HERE


def test_each_error_has_the_status_of_the_s3_reference() -> None:
    assert {code: status for code, (status, _) in zs3.ERRORS.items()} == {
        code: STATUS[code] for code in zs3.ERRORS
    }


def test_each_error_is_in_a_test() -> None:
    """The table of operations also counts: a test compares it with the responses."""
    files = [HERE / "test_zs3.py", HERE / "docs/reference/s3-operations.md"]
    files += HERE.glob("tools/tests/*/test_*.py")
    words = {word for path in files for word in re.findall(r"\w+", path.read_text("utf-8"))}
    assert set(zs3.ERRORS) - words == set()
