"""tools/dev/lint_console.py checks the script that the browser gets, and names lines of zs3.py."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

import lint_console
import zs3
from support.servers import HERE

SOURCE = (HERE / "zs3.py").read_text(encoding="utf-8")


def test_the_extracted_script_is_the_one_that_is_served() -> None:
    source_lines = SOURCE.split("\n")
    [(script, numbers)] = lint_console.scripts(SOURCE)
    assert [script] == re.findall(r"<script>(.*?)</script>", zs3.PAGE, re.DOTALL)
    for line, number in zip(script.split("\n"), numbers, strict=False):
        assert line in source_lines[number - 1]


@pytest.mark.skipif(not lint_console.ESLINT.exists(), reason="ESLint is not installed")
def test_an_undefined_name_is_reported_with_its_line(tmp_path: Path) -> None:
    path = tmp_path / "page.py"
    path.write_text(
        'LIBRARY = """\nconst answer = 42;\n"""\n'
        'PAGE = "<script>" + LIBRARY + """\nalert(answer);\nalert(anwser);\n</script>"""\n'
    )
    command = [sys.executable, lint_console.__file__, str(path)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert f"{path}:6: 'anwser' is not defined. (no-undef)\n" in done.stdout
