"""Find the rows that the changes since a commit affect."""

from __future__ import annotations

import ast
import functools
import subprocess

from planted_bugs.rows import TABLE_FILE, place_of, test_of
from planted_bugs.sources import ROOT, definitions, original, text_of
from planted_bugs.table import Row


@functools.cache
def earlier(file: str, commit: str) -> str:
    """Return a file's text at a commit. If git cannot, return "", which selects the file's rows."""
    command = ["git", "-C", str(ROOT), "show", f"{commit}:{file}"]
    return subprocess.run(command, check=False, capture_output=True, encoding="utf-8").stdout


@functools.cache
def earlier_rows(commit: str) -> set[tuple[str, ...]]:
    """Return the rows that the table had at a commit."""
    nodes = ast.walk(ast.parse(earlier(TABLE_FILE, commit)))
    calls = [node for node in nodes if isinstance(node, ast.Call)]
    return {tuple(map(ast.literal_eval, call.args)) for call in calls}


def has_changed(row: Row, commit: str) -> bool:
    """Return whether a row is new, or its function or its test has changed."""
    test_file, case = test_of(row)
    tests = [name for name in definitions(original(test_file)) if case.partition("[")[0] in name]
    places = [place_of(row), *((test_file, name) for name in tests)]
    is_same = all(text_of(file, name) in earlier(file, commit) for file, name in places)
    return not is_same or row not in earlier_rows(commit)
