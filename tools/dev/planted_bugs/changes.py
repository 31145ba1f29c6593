"""Find the rows that the changes since a commit affect. Moving code affects none."""

import ast
import functools
import re
import subprocess

from planted_bugs.rows import TABLE_FILE, place_of, test_of
from planted_bugs.sources import ROOT, definitions, original, text_of
from planted_bugs.table import Row


def git(*arguments: str) -> str:
    """Return the output of git. If it fails, return "", which selects all rows."""
    command = ["git", "-C", str(ROOT), *arguments]
    return subprocess.run(command, check=False, capture_output=True, encoding="utf-8").stdout


def public(text: str) -> str:
    """Drop the underscores with which names begin, as a move to another file often does."""
    return re.sub(r"\b_+", "", text)


@functools.cache
def earlier_source(commit: str) -> str:
    """Return the text of all Python files and scripts at a commit."""
    return public(git("grep", "-h", "--no-line-number", "", commit, "--", "*.py", "*.js"))


def without_places(row: Row) -> tuple[str, ...]:
    return row.rule, public(row.right), public(row.wrong), test_of(row)[1]


@functools.cache
def earlier_rows(commit: str) -> set[tuple[str, ...]]:
    """Return the rows that the table had at a commit."""
    nodes = ast.walk(ast.parse(git("show", f"{commit}:{TABLE_FILE}")))
    calls = [node for node in nodes if isinstance(node, ast.Call)]
    return {without_places(Row(*map(ast.literal_eval, call.args))) for call in calls}


def has_changed(row: Row, commit: str) -> bool:
    """Return whether a row is new, or its function or its test has changed."""
    test_file, case = test_of(row)
    tests = [name for name in definitions(original(test_file)) if case.partition("[")[0] in name]
    places = [place_of(row), *((test_file, name) for name in tests)]
    is_same = all(public(text_of(*place)) in earlier_source(commit) for place in places)
    return not is_same or without_places(row) not in earlier_rows(commit)
