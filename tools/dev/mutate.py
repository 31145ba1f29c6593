"""Plant bugs in a scratch copy of the project, and see whether the quick tests notice.

    python tools/dev/mutate.py table [PATTERN]     the bugs in tools/dev/planted_bugs/table.py
    python tools/dev/mutate.py record [PATH...]    note which statements each quick test runs
    python tools/dev/mutate.py generate [PATTERN]  generated bugs; run `record` first

PATTERN is a regular expression for "FILE:FUNCTION: DESCRIPTION". `generate` mutates the table's
functions and the permission checks, and removes each flush, lock and check in the two modules, the
commands and the extensions. It skips the mutants that it has caught before, until you delete
build/mutation. Run it in a container, because a server with an arbitrary bug may leave its data
directory. See docs/internals/auditing.md."""

from __future__ import annotations

import argparse
import gc
import itertools
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests"))

from planted_bugs import coverage, operators, rows, runner, sources
from planted_bugs.table import Row

FUNCTIONS = set(map(rows.place_of, rows.ROWS))
SHIPPED = "zs3*.py", "tools/commands/**/[a-z]*.py", "tools/extensions/**/[a-z]*.py"
FILES = [
    path.relative_to(sources.ROOT).as_posix()
    for pattern in SHIPPED
    for path in sorted(sources.ROOT.glob(pattern))
]
TIMEOUT_SECONDS = 120


def check_row(row: Row, tests: runner.Tests) -> str:
    """Return "caught" if a row's test fails with the row's bug, or else what is wrong."""
    if problem := rows.mismatch(row):
        return f"OUTDATED ({problem})"
    cases = rows.cases_of(row, tests)
    if not cases:
        return "NO QUICK TEST"
    with sources.planted(rows.mutant_of(row)):
        return "caught" if runner.first_failure(cases, TIMEOUT_SECONDS) in tests else "SURVIVED"


def table(args: argparse.Namespace) -> int:
    chosen = [row for row in rows.ROWS if re.search(args.pattern, f"{row.function}: {row.rule}")]
    if not chosen:
        sys.exit(f"No row matches {args.pattern}")

    def work(tests: runner.Tests) -> int:
        cases = {case for row in chosen for case in rows.cases_of(row, tests)}
        in_order = [test for test in tests.values() if test in cases]
        if failure := runner.first_failure(in_order, TIMEOUT_SECONDS):
            print(f"{failure} fails without a planted bug")
            return 1
        caught = 0
        for row in chosen:
            verdict = check_row(row, tests)
            caught += verdict == "caught"
            print(f"{verdict}  {row.function}: {row.rule}", flush=True)
        print(f"{caught} of {len(chosen)} planted bugs were caught")
        return int(caught < len(chosen))

    return runner.with_quick_tests({rows.test_of(row)[0] for row in chosen}, work)


def record(args: argparse.Namespace) -> int:
    """Tests that fail are left out: some count bytecodes or read the instrumented files."""
    coverage.instrument(sources.ROOT, FILES)
    pytest.main([*runner.QUICK, *args.paths], [coverage.Recorder()])
    directory = args.results / f"coverage-{time.time_ns()}"
    directory.mkdir(parents=True)
    for name in coverage.PROBES, coverage.RESULTS:
        shutil.copy(name, directory)
    return 0


def all_mutants() -> Iterator[sources.Mutant]:
    for file in FILES:
        for name in sources.definitions(sources.original(file)):
            yield from operators.mutants(file, name, only_safeguards=(file, name) not in FUNCTIONS)


def source_checks(mutant: sources.Mutant, tests: runner.Tests) -> list[str]:
    """Return the tests that read a mutant's class. No recording shows that they concern it."""
    case = f"[{mutant.file}:{mutant.name.partition('.')[0]}."
    return [name for name in tests if case in name]


class Search:
    """Looks for a test that catches each generated mutant."""

    def __init__(self, args: argparse.Namespace) -> None:
        self.mutants = [each for each in all_mutants() if re.search(args.pattern, str(each))]
        self.seconds: float = args.seconds
        self.coverage = coverage.Coverage(sorted(args.results.glob("coverage-*")))
        if not self.coverage.seconds:
            sys.exit("Run `mutate.py record` first.")
        self.journal: Path = args.results / "caught.jsonl"
        self.journal.touch()
        self.caught: dict[str, str] = dict(map(json.loads, self.journal.read_text().splitlines()))
        self.catchers = defaultdict[tuple[str, str], set[str]](set)  # by file and function
        self.passes: dict[str, bool] = {}  # whether a test passes without a bug

    def run(self, tests: runner.Tests) -> int:
        for row in rows.ROWS:
            self.catchers[rows.place_of(row)] |= {case.nodeid for case in rows.cases_of(row, tests)}
        verdicts = Counter[str]()
        for mutant in self.mutants:
            test = self.caught.get(str(mutant)) or self.catch(mutant, tests)
            self.catchers[mutant.file, mutant.name].add(test)
            verdicts["caught" if test else "survived"] += 1
            if not test:
                print(f"SURVIVED  {mutant}", flush=True)
        print(f"{len(self.mutants)} mutants: {dict(verdicts)}")
        return int(verdicts["survived"] > 0)

    def catch(self, mutant: sources.Mutant, tests: runner.Tests) -> str:
        """Return a test that fails with the mutant and passes without it, or ""."""
        ranked = source_checks(mutant, tests)
        ranked += self.coverage.ranked(mutant, self.catchers[mutant.file, mutant.name])
        names = [name for name in ranked if name in tests and self.passes.get(name, True)]
        durations = [self.coverage.seconds.get(name, 0) for name in names]
        count = 1 + sum(total < self.seconds for total in itertools.accumulate(durations))
        timeout = 20 + 5 * max(durations[:count], default=0)
        with sources.planted(mutant):
            failure = runner.first_failure([tests[name] for name in names[:count]], timeout)
        name = failure.removesuffix(runner.HANGS)
        if name not in tests:
            return ""
        if name not in self.passes:
            self.passes[name] = not runner.first_failure([tests[name]], timeout)
        if not self.passes[name]:
            return self.catch(mutant, tests)
        with self.journal.open("a") as journal:
            print(json.dumps([str(mutant), failure]), file=journal)
        return failure


def generate(args: argparse.Namespace) -> int:
    search = Search(args)
    return runner.with_quick_tests(args.paths, search.run)


def run_in_copy() -> int:
    """Repeat this command in a scratch copy of the project, if possible in memory."""
    has_memory = os.path.isdir("/dev/shm") and shutil.disk_usage("/dev/shm").free > 1 << 30
    with tempfile.TemporaryDirectory(dir="/dev/shm" if has_memory else None) as copy:
        sources.copy_project(Path(copy))
        results = f"--results={sources.ROOT / 'build/mutation'}"
        command = [sys.executable, "tools/dev/mutate.py", results, *sys.argv[1:]]
        return subprocess.call(command, cwd=copy, env=os.environ | {"PYTHONPATH": copy})


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--results", type=Path, help=argparse.SUPPRESS)  # see run_in_copy
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("table").add_argument("pattern", nargs="?", default="")
    commands.add_parser("record").add_argument("paths", nargs="*")
    options = commands.add_parser("generate")
    options.add_argument("pattern", nargs="?", default="")
    options.add_argument("paths", nargs="*", help="of the tests to try; by default, all")
    options.add_argument("--seconds", type=float, default=10, help="of tests for each mutant")
    args = parser.parse_args()
    gc.disable()  # syntax trees and coverage are large, and hold no garbage
    if not args.results:
        return run_in_copy()
    return {"table": table, "record": record, "generate": generate}[args.command](args)


if __name__ == "__main__":
    sys.exit(main())
