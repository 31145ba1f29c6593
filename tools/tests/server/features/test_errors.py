"""Each error code has the status that S3 gives it, and appears in a test."""

import json
import re
import subprocess

import pytest

from support.client import STATUS
from support.servers import HERE, program


@pytest.fixture(scope="module")
def statuses() -> dict[str, int]:
    """The status of each code, from a new process: extensions add codes to the one of the tests."""
    text = "import json, zs3, zs3_tools.program.interface\n"
    text += "print(json.dumps({code: row[0] for code, row in zs3.ERRORS.items()}))"
    return json.loads(subprocess.check_output(program(text)))


def test_each_error_has_the_status_of_the_s3_reference(statuses: dict[str, int]) -> None:
    assert statuses == {code: STATUS[code] for code in statuses}


def test_each_error_is_in_a_test(statuses: dict[str, int]) -> None:
    """The table of operations also counts: a test compares it with the responses."""
    files = [HERE / "test_zs3.py", *HERE.glob("tools/tests/**/test_*.py")]
    page = (HERE / "docs/reference/s3-compatibility.md").read_text("utf-8")
    texts = [page.partition("## S3 API operations")[2], *(f.read_text("utf-8") for f in files)]
    words = {word for text in texts for word in re.findall(r"\w+", text)}
    assert set(statuses) - words == set()
