"""tools/dev/lint_console.py reports findings with the file and line in tools/console."""

import subprocess
import sys
from pathlib import Path

import pytest

import lint_console

pytestmark = pytest.mark.skipif(
    not lint_console.PRETTIER.exists(), reason="ESLint and Prettier are not installed"
)


def lint(console: Path, second_script: str, *options: str) -> tuple[int, str]:
    """Check a console with two scripts, and return the exit status and the output."""
    (console / "index.html").write_text(
        '<script src="a.js"></script>\n<script src="b.js"></script>\n'
    )
    (console / "a.js").write_text("const answer = 42;\n")
    (console / "b.js").write_text(second_script)
    command = [sys.executable, lint_console.__file__, str(console), *options]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout


def test_findings_are_reported_with_their_file_and_line(tmp_path: Path) -> None:
    status, output = lint(tmp_path, "alert(answer ? 1 : answer ? 2 : 3);\nalert( anwser );\n")
    assert status == 1
    assert output.splitlines()[:-1] == [
        f"{tmp_path / 'b.js'}: not formatted; run tools/dev/lint_console.py --format",
        f"{tmp_path / 'b.js'}:1: Do not nest ternary expressions. (no-nested-ternary)",
        f"{tmp_path / 'b.js'}:2: 'anwser' is not defined. (no-undef)",
    ]


@pytest.mark.heavy
def test_the_option_format_formats_the_files(tmp_path: Path) -> None:
    assert lint(tmp_path, "alert( answer )", "--format")[0] == 0
    assert (tmp_path / "b.js").read_text() == "alert(answer);\n"
