"""The tests stay independent of each other, and tools/README.md stays a complete map."""

from __future__ import annotations

import re

from support.servers import HERE

TOOLS = HERE / "tools"
IMPORT = re.compile(r"(?m)^ *(?:from \S+ )?import (?:\([^)]*|.*)")


def test_no_file_imports_a_test_file() -> None:
    paths = [HERE / "test_zs3.py", *TOOLS.glob("tests/**/*.py")]
    test_modules = {path.stem for path in paths if path.stem.startswith("test_")}
    for path in paths:
        imports = " ".join(IMPORT.findall(path.read_text(encoding="utf-8")))
        assert not test_modules.intersection(re.findall(r"\w+", imports)), path


def test_the_map_names_each_tool_and_each_directory_of_tests() -> None:
    text = (TOOLS / "README.md").read_text(encoding="utf-8")
    paths = [*TOOLS.iterdir(), *TOOLS.glob("dev/*"), *TOOLS.glob("tests/*")]
    paths = [path for path in paths if path not in (TOOLS / "dev", TOOLS / "tests")]
    names = [
        path.relative_to(TOOLS).as_posix()
        for path in paths
        if (path.is_dir() or path.suffix == ".py") and not path.name.startswith(("_", "."))
    ]
    assert [name for name in names if f"]({name})" not in text] == []


def test_each_section_of_the_server_has_a_row_that_names_existing_tests() -> None:
    text = (TOOLS / "tests/README.md").read_text(encoding="utf-8")
    rows = dict(re.findall(r"(?m)^\| (.+) \| (`.+`) \|$", text))
    sections = re.findall(r"(?m)^# ===== (.+) =====$", (HERE / "zs3.py").read_text("utf-8"))
    assert sorted("; ".join(rows).split("; ")) == sorted(sections)
    files = re.findall("`(.+?)`", " ".join(rows.values()))
    assert [name for name in files if not (TOOLS / "tests" / name).exists()] == []
