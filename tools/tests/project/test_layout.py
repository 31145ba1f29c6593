"""The tests stay independent of each other, and tools/README.md stays a complete map."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

from support.servers import HERE

TOOLS = HERE / "tools"


def imported_modules(path: Path) -> Iterator[str]:
    for node in ast.walk(ast.parse(path.read_bytes())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def test_no_file_imports_a_test_file() -> None:
    paths = [HERE / "test_zs3.py", *TOOLS.glob("tests/**/*.py")]
    test_modules = {path.stem for path in paths if path.stem.startswith("test_")}
    imports = [(path.name, module) for path in paths for module in imported_modules(path)]
    assert [(name, module) for name, module in imports if test_modules & {*module.split(".")}] == []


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
