"""Commands and tests stay independent of each other, and the maps stay complete."""

import ast
import importlib.util
import re

import pytest

from support.servers import HERE

TOOLS = HERE / "tools"
IMPORT = re.compile(r"(?m)^ *(?:from \S+ )?import (?:\([^)]*|.*)")


def imported_paths(path, tools):
    """Yield what a file imports from `tools`, even inside functions, as paths without .py."""
    package = ".".join(path.parent.relative_to(tools.parent).parts)
    for node in ast.walk(ast.parse(path.read_bytes())):
        if isinstance(node, ast.ImportFrom) and node.level:
            module = importlib.util.resolve_name("." * node.level + (node.module or ""), package)
            target = tools.parent.joinpath(*module.split("."))
            yield from (target / each.name if target.is_dir() else target for each in node.names)


def package_of(path):
    """Return a module's directory. But a module beside packages, as a command is, stands alone."""
    stands_alone = path.is_dir() or path.parent.name in ("commands", "extensions", "_minio")
    return path.with_suffix("") if stands_alone else path.parent


def test_the_code_of_one_command_does_not_import_the_code_of_another() -> None:
    """Only restore-backup has to read what another command writes."""
    owned = {path.with_name(f"_{path.stem}") for path in TOOLS.glob("commands/*.py")}
    for package in owned:
        for path in package.glob("*.py"):
            own = {package, TOOLS / "commands/_backup"} if "backup" in package.name else {package}
            assert owned & set(map(package_of, imported_paths(path, TOOLS))) <= own, path


def test_no_file_imports_a_test_file() -> None:
    paths = [HERE / "test_zs3.py", *TOOLS.glob("tests/**/*.py")]
    test_modules = {path.stem for path in paths if path.stem.startswith("test_")}
    for path in paths:
        imports = " ".join(IMPORT.findall(path.read_text(encoding="utf-8")))
        assert not test_modules.intersection(re.findall(r"\w+", imports)), path


@pytest.mark.parametrize("directory", [TOOLS, TOOLS / "dev", TOOLS / "tests"], ids=lambda p: p.name)
def test_the_maps_name_each_tool_and_each_directory_of_tests(directory) -> None:
    text = (directory / "README.md").read_text(encoding="utf-8")
    names = [
        path.name
        for path in directory.iterdir()
        if (path.is_dir() or path.suffix == ".py") and not path.name.startswith(("_", "."))
    ]
    assert [name for name in names if f"]({name})" not in text] == []


def test_the_map_of_the_tests_names_existing_code_and_tests() -> None:
    text = (TOOLS / "tests/README.md").read_text(encoding="utf-8")
    table = text.partition("## By part of the server")[2].partition("\n## ")[0]
    rows = re.findall(r"(?m)^\| (.+) \| (.*`.+`) \|$", table)
    assert rows
    for directory, cells in zip((TOOLS, TOOLS / "tests"), zip(*rows, strict=True), strict=True):
        names = re.findall("`(.+?)`", " ".join(cells))
        assert [name for name in names if not (directory / name).exists()] == []
