"""A pytest plugin that records which statements each test runs, in any process.

coverage.py cannot tell this: tests share servers, and kill others before they could save a report.
So in a scratch copy, each statement first sets its own byte in a file that the processes share."""

from __future__ import annotations

import ast
import json
import mmap
import os
import re
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Generator, Iterable
from pathlib import Path

import pytest

from planted_bugs.sources import Mutant, named_statements, write_bytecode

MAX_PROBES = 1 << 16
PROBES = "probes.json"  # the file, function and statement of each probe
RESULTS = "tests.jsonl"  # the duration and the probes of each test that passed
# These cases repeat a test on shared servers, which each mutant would have to start anew.
OTHER_STORE = re.compile(r"\[(core|three nodes|cluster)\b")
OPEN_HITS = f"""
try:
    with open(__import__("os").environ["MUTATION_HITS"], "r+b") as __hits__:
        __hits__ = __import__("mmap").mmap(__hits__.fileno(), 0)
except (KeyError, OSError):  # the process has another environment or user
    __hits__ = bytearray({MAX_PROBES})
"""

Probe = tuple[str, str, str]


def headline(statement: ast.AST) -> str:
    """Return a statement's first line. Unlike a line number, it outlasts edits elsewhere."""
    return ast.unparse(statement).partition("\n")[0]


class AddProbes(ast.NodeTransformer):
    """Puts a probe before each statement of a function, and lists it in `probes`."""

    def __init__(self, file: str, function: str, probes: list[Probe]) -> None:
        self.place = file, function
        self.probes = probes

    def visit(self, node: ast.AST) -> ast.AST | list[ast.AST]:
        match node:
            case ast.expr() | ast.Expr(ast.Constant()):
                return node
            case ast.stmt():
                probe = ast.parse(f"__hits__[{len(self.probes)}] = 1").body[0]
                self.probes.append((*self.place, headline(node)))
                return [ast.increment_lineno(probe, node.lineno - 1), self.generic_visit(node)]
        return self.generic_visit(node)


def instrument(copy: Path, files: Iterable[str]) -> None:
    """Add probes to these files in a scratch copy."""
    probes: list[Probe] = []
    for file in files:
        path = copy / file
        tree = ast.parse(path.read_bytes())
        for name, node in named_statements(tree.body):
            AddProbes(file, name, probes).generic_visit(node)
        tree.body[2:2] = ast.parse(OPEN_HITS).body  # after the docstring and `__future__`
        if path.parent == copy:  # tests read the text of the two modules
            write_bytecode(path, compile(tree, path, "exec", dont_inherit=True))
        else:
            path.write_text(ast.unparse(tree), encoding="utf-8")
    (copy / PROBES).write_text(json.dumps(probes))


class Recorder:
    """Appends each test that passes to RESULTS."""

    def __init__(self) -> None:
        descriptor, os.environ["MUTATION_HITS"] = tempfile.mkstemp(dir=".", prefix=".hits")
        os.ftruncate(descriptor, MAX_PROBES)
        self.hits = mmap.mmap(descriptor, 0)
        self.has_passed = True

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self.has_passed &= report.passed

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        self.hits[:] = bytes(MAX_PROBES)
        self.has_passed = True
        began = time.monotonic()
        result = yield
        seconds = time.monotonic() - began
        if self.has_passed:
            probes = [hit.start() for hit in re.finditer(b"\1", self.hits)]
            with open(item.config.rootpath / RESULTS, "ab", buffering=0) as results:
                results.write(json.dumps([seconds, item.nodeid, probes]).encode() + b"\n")
        return result


class Coverage:
    """What the recordings in some directories say. A test's latest duration counts."""

    def __init__(self, recordings: Iterable[Path]) -> None:
        self.seconds: dict[str, float] = {}
        # A file and a function -> the headline of a statement -> the tests that run it.
        self.tests = defaultdict[tuple[str, str], dict[str, list[str]]](dict)
        for directory in recordings:
            probes = json.loads((directory / PROBES).read_bytes())
            lists = [self.tests[file, name].setdefault(line, []) for file, name, line in probes]
            for line in (directory / RESULTS).read_bytes().splitlines():
                seconds, test, hits = json.loads(line)
                if OTHER_STORE.search(test):
                    continue
                self.seconds[test] = seconds
                for probe in hits:
                    lists[probe].append(test)

    def ranked(self, mutant: Mutant, catchers: Collection[str]) -> list[str]:
        """Return the tests that run a mutant's statement, the most promising ones first.

        A test is promising if it is quick, reaches statements of the function that few tests reach,
        or is in a file with one of `catchers`, which have caught other bugs in the function."""
        statements = self.tests[mutant.file, mutant.name]
        rarity: dict[str, int] = {}
        for others in sorted(statements.values(), key=len, reverse=True):
            rarity |= dict.fromkeys(others, len(others))
        tests = set(statements.get(mutant.statement, rarity))
        files = {test.partition("::")[0] for test in catchers}

        def cost(test: str) -> float:
            is_related = test.partition("::")[0] in files or "/guarantees/" in test
            return (self.seconds[test] + 0.02) * rarity[test] / (30 if is_related else 1)

        costs = {}
        cases = Counter[str]()  # each further case of a test promises less
        for test in sorted(sorted(tests), key=cost):
            function = test.partition("[")[0]
            cases[function] += 1
            is_first = test in catchers and cases[function] <= 3
            costs[test] = not is_first, cost(test) * cases[function]
        return sorted(costs, key=costs.__getitem__)
