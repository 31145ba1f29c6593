"""The last section of zs3.py is a current copy of tools/console."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from embed_console import BANNER, CONSOLE, with_console

import zs3
from support.servers import HERE

SOURCE = (HERE / "zs3.py").read_text(encoding="utf-8")


@pytest.fixture
def console(tmp_path: Path) -> Path:
    """A copy of tools/console."""
    return shutil.copytree(CONSOLE, tmp_path / "console")


def test_the_copy_in_zs3_py_is_current() -> None:
    is_current = with_console(SOURCE) == SOURCE  # a diff of the whole file would take minutes
    assert is_current, "Edit the files in tools/console, and run tools/dev/embed_console.py."


def test_the_served_page_contains_each_file_unchanged() -> None:
    for path in [CONSOLE / "style.css", *CONSOLE.rglob("*.js")]:
        text = path.read_text(encoding="utf-8")
        assert text in zs3.PAGE
        assert (text in zs3.S3_CLIENT) == (path.parent.name == "s3")


def test_an_edit_changes_only_the_last_section(console: Path) -> None:
    (console / "ui/list.js").write_text("// edited\n")
    code, _, section = with_console(SOURCE, console).partition(BANNER)
    assert SOURCE.startswith(code + BANNER)
    assert "// edited\n" in section


@pytest.mark.parametrize("text", ['"""', "</SCRIPT>", "<!--"])
def test_text_that_would_end_the_string_or_the_script_is_rejected(console: Path, text: str) -> None:
    (console / "ui/list.js").write_text(f"// {text}\n")
    with pytest.raises(ValueError, match="cannot be embedded"):
        with_console(SOURCE, console)


def test_a_script_that_index_html_does_not_name_is_rejected(console: Path) -> None:
    (console / "ui/new.js").touch()
    with pytest.raises(ValueError, match=r"ui/new\.js"):
        with_console(SOURCE, console)


def test_code_after_the_section_is_not_overwritten() -> None:
    with pytest.raises(ValueError, match="must end with"):
        with_console(SOURCE + "ADDED = 1\n")
