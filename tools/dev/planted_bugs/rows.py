"""Turn the rows of the table of guarantees into mutants and tests."""

import difflib
import re
from collections.abc import Iterable

import pytest

from planted_bugs.runner import Tests
from planted_bugs.sources import ROOT, Mutant, names_in, original, text_of
from planted_bugs.table import TABLE, Row

ROWS = [row for rows in TABLE.values() for row in rows]
TABLE_FILE = "tools/dev/planted_bugs/table.py"
# These cases repeat a test on shared servers, which each planted bug would have to start anew.
OTHER_STORE = re.compile(r"\[(three nodes|cluster|equipped)\b")


def is_repetition(test: pytest.Item) -> bool:
    """Return whether a case is in OTHER_STORE, or uses the shared server of the lone file."""
    parameters = test.callspec.params if hasattr(test, "callspec") else {}
    return bool(OTHER_STORE.search(test.name)) or parameters.get("service") == "lone"


def place_of(row: Row) -> tuple[str, str]:
    """Return the file and the name of a row's function."""
    file, name = row.function.split(":")
    return file, name


def test_of(row: Row) -> tuple[str, str]:
    """Return the file and the name of a row's test."""
    file, name = row.test.split("::")
    return f"tools/tests/{file}" if "/" in file else file, name


def cases_of(row: Row, tests: Tests) -> list[pytest.Item]:
    file, name = test_of(row)
    cases = [test for test in tests.values() if test.nodeid.startswith(file) and name in test.name]
    return [case for case in cases if not is_repetition(case)]


def mutant_of(row: Row) -> Mutant:
    text = text_of(*place_of(row))
    return Mutant(*place_of(row), text.replace(row.right, row.wrong))


def outdated(chosen: Iterable[Row]) -> str:
    """Return the place of each row that no longer fits, and how to update the row."""
    table = original(TABLE_FILE)
    reports = []
    for row in chosen:
        if problem := code_mismatch(row) or test_mismatch(row):
            line = table.partition(row.rule)[0].count("\n") + 1
            reports.append(f"{TABLE_FILE}:{line}: {row.rule}\n    {problem}")
    return "\n".join(reports)


def code_mismatch(row: Row) -> str:
    """Return why a row does not fit its function any more, with a suggestion, or ""."""
    file, name = place_of(row)
    if not (ROOT / file).exists():
        return f"{file} does not exist."
    names = names_in(file)
    text = text_of(file, name) if name in names else ""
    count = text.count(row.right)
    if count == 1:
        return ""
    if count > 1:
        return f"{name} contains {row.right!r} {count} times. Quote more of the line."
    problem = f"{name} does not contain {row.right!r}." if text else f"{name} does not exist."
    holders = [each for each in names if row.right in text_of(file, each)]
    return problem + (
        suggestion("That text is in", name, holders)
        or suggestion("The closest lines are", row.right, map(str.strip, text.splitlines()))
        or suggestion("The closest names are", name, names)
    )


def test_mismatch(row: Row) -> str:
    """Return why a row's test cannot be found, with a suggestion, or ""."""
    file, case = test_of(row)
    name = case.partition("[")[0]
    if (ROOT / file).exists() and name in original(file):
        return ""
    tests = [
        f"{path.relative_to(ROOT / 'tools/tests').as_posix()}::{each}"
        for path in (ROOT / "tools/tests").rglob("test_*.py")
        for each in re.findall(r"(?m)^def (test_\w+)", path.read_text(encoding="utf-8"))
    ]
    moved = [test for test in tests if name in test]
    closest = suggestion("The closest tests are", row.test, moved or tests)
    return f"{row.test} does not exist.{closest}"


def suggestion(heading: str, wanted: str, candidates: Iterable[str]) -> str:
    """Return a heading and the candidates that most resemble `wanted`, or "" if there are none."""
    closest = difflib.get_close_matches(wanted, list(candidates), n=3, cutoff=0)
    return "\n        ".join([f" {heading}:", *closest]) if closest else ""
