"""Each error code has the status that S3 gives it, and appears in a test."""

from __future__ import annotations

import re

import pytest

from support.client import STATUS
from support.sections import SOURCE, load
from support.servers import HERE


@pytest.fixture(scope="module")
def errors() -> dict[str, tuple[int, str]]:
    """ERRORS without the codes that the extensions of other tests have added to it."""
    with pytest.MonkeyPatch.context() as monkeypatch:
        return load(SOURCE, monkeypatch).ERRORS


def test_each_error_has_the_status_of_the_s3_reference(errors) -> None:
    assert {code: status for code, (status, _) in errors.items()} == {
        code: STATUS[code] for code in errors
    }


def test_each_error_is_in_a_test(errors) -> None:
    """The table of operations also counts: a test compares it with the responses."""
    files = [HERE / "test_zs3.py", HERE / "docs/reference/s3-operations.md"]
    files += HERE.glob("tools/tests/*/test_*.py")
    words = {word for path in files for word in re.findall(r"\w+", path.read_text("utf-8"))}
    assert set(errors) - words == set()
