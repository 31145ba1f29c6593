"""Turn the rows of the table of guarantees into mutants and tests."""

from __future__ import annotations

import pytest

from planted_bugs.coverage import OTHER_STORE
from planted_bugs.runner import Tests
from planted_bugs.sources import ROOT, Mutant, definitions, original, split
from planted_bugs.table import TABLE, Row

ROWS = [row for rows in TABLE.values() for row in rows]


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
    return [case for case in cases if not OTHER_STORE.search(case.name)]


def mutant_of(row: Row) -> Mutant:
    text = split(*place_of(row))[1]
    return Mutant(*place_of(row), text.replace(row.right, row.wrong), row.rule)


def mismatch(row: Row) -> str:
    """Return why a row does not fit the code any more, or ""."""
    file, name = place_of(row)
    if not (ROOT / file).exists() or name not in definitions(original(file)):
        return f"{row.function} does not exist"
    count = split(file, name)[1].count(row.right)
    if count != 1:
        return f"{row.function} contains {row.right!r} {count} times instead of once"
    file, name = test_of(row)
    if not (ROOT / file).exists() or name.partition("[")[0] not in original(file):
        return f"{row.test} does not exist"
    return ""
