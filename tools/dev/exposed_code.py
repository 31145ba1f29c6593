"""Write out the functions that a client without credentials can make a server run.

    build/python3.11/bin/python tools/dev/exposed_code.py [DIRECTORY]

This starts two servers of its own under coverage.py, and sends them unsigned, badly signed and
malformed requests. For each server, a file in DIRECTORY (by default build/exposed) gets the source
of every function that ran, by the stages that docs/internals/security.md lists. A line that ran
begins with ">". The result is a lower bound, because other requests can reach other code.

`python3 tools/tests` creates the environment in build/. The script needs a Unix system."""

from __future__ import annotations

import argparse
import ast
import os
import re
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
sys.path[1:1] = [str(ROOT), str(ROOT / "tools"), str(ROOT / "tools/tests")]

import coverage  # noqa: E402
import trustme  # noqa: E402

from support import strangers  # noqa: E402
from support.servers import ACL, CHANGED, Server  # noqa: E402

SERVERS = {
    "bare": "zs3.py without extensions, and a private bucket",
    "server": "`zs3 server` with HTTPS, and a bucket with a policy, CORS rules and a website",
}
SECURITY_PAGE = "docs/internals/security.md"
EXTENSIONS = "Extensions"  # the stage of all files except zs3.py
UNNAMED = "Sections that the security page does not name"

# Runs in the server before its start. Coverage has to begin that early, to follow every thread.
# Each time that the pipe is opened and closed, the server takes the next step of the measurement.
MEASURE = """
import coverage, signal, threading
measured = coverage.Coverage({data!r}, config_file=False, include={include!r})
measured.start()
has_started = threading.Event()

def sigwait(signals, sigwait=signal.sigwait):
    has_started.set()  # the server responds before its main thread gets this far
    return sigwait(signals)
signal.sigwait = sigwait

def control():
    has_started.wait()
    open({pipe!r}).read()
    measured.switch_context("requests")
    os.write(2, b"coverage: measuring\\n")
    open({pipe!r}).read()
    measured.save()
    os.write(2, b"coverage: saved\\n")
threading.Thread(target=control, daemon=True).start()

def run(thread, run=threading.Thread.run):
    if any(isinstance(argument, zs3.Service) for argument in thread._args):
        sys.settrace(None)  # a background job, which runs by the clock and not for a request
    run(thread)
threading.Thread.run = run
"""


class Function(NamedTuple):
    """A function or method that ran. It includes the functions that are nested in it."""

    file: str
    section: str  # empty outside zs3.py
    name: str
    lines: range
    ran: set[int]


def measure(kind: str, directory: Path) -> tuple[list[Function], Counter[int]]:
    """Return the functions that one of SERVERS runs for strangers, and its responses' statuses."""
    is_full = kind == "server"
    command = "server" if is_full else ""
    options = [ACL, "--host=127.0.0.1", "--workers=1"]
    if is_full:
        certificate = trustme.CA().issue_cert("localhost")
        certificate.private_key_and_cert_chain_pem.write_to_path(str(directory / "tls.pem"))
        options.append(f"--certificate={directory}/tls.pem")
    # Another process creates the bucket, or its caches would hide the code that fills them.
    with Server(*options, data=directory / "data", command=command) as server:
        strangers.create_bucket(server.port, has_website=is_full)

    data = coverage.CoverageData(directory / "coverage")
    pipe = directory / "pipe"
    os.mkfifo(pipe)
    include = [f"{ROOT}/zs3.py", f"{ROOT}/tools/*"]
    prelude = MEASURE.format(data=data.data_filename(), include=include, pipe=str(pipe))
    with Server(
        *options,
        data=directory / "data",
        command=command,
        prelude=CHANGED.format(prelude),
        environment={"COVERAGE_CORE": "ctrace"},  # the core `sysmon` has no contexts
    ) as server:
        pipe.write_text("")
        server.wait_for_line("^coverage: measuring")
        statuses = strangers.send_all(server.port, uses_tls=is_full)
        pipe.write_text("")
        server.wait_for_line("^coverage: saved")

    return functions_of_requests(data), statuses


def functions_of_requests(data: coverage.CoverageData) -> list[Function]:
    """Return the functions that ran for the requests, and not only while the server started."""
    data.read()
    data.set_query_context("requests")
    functions: list[Function] = []
    for path in sorted(data.measured_files()):
        functions += functions_that_ran(Path(path), set(data.lines(path) or ()))
    return functions


def definitions(body: list[ast.stmt], prefix: str = "") -> Iterator[tuple[str, ast.FunctionDef]]:
    """Yield the functions and methods in `body`, with their qualified names."""
    for node in body:
        if isinstance(node, ast.FunctionDef):
            yield prefix + node.name, node
        elif isinstance(node, ast.ClassDef):
            yield from definitions(node.body, f"{prefix}{node.name}.")
        elif isinstance(node, ast.If):
            yield from definitions(node.body + node.orelse, prefix)


def functions_that_ran(path: Path, ran: set[int]) -> Iterator[Function]:
    """Yield a file's functions whose bodies have one of the lines in `ran`."""
    source = path.read_text("utf-8")
    file = path.relative_to(ROOT).as_posix()
    titles = {
        number: found[1]
        for number, line in enumerate(source.split("\n"), 1)
        if file == "zs3.py" and (found := re.fullmatch("# ===== (.+) =====", line))
    }
    for name, node in definitions(ast.parse(source).body):
        end = (node.end_lineno or node.lineno) + 1
        if own := ran.intersection(range(node.body[0].lineno, end)):
            start = node.decorator_list[0].lineno if node.decorator_list else node.lineno
            above = [title for number, title in titles.items() if number < start]
            yield Function(file, above[-1] if above else "", name, range(start, end), own)


def read_stages() -> dict[str, list[str]]:
    """Return the security page's stages in order, each with the titles of its sections."""
    page = (ROOT / SECURITY_PAGE).read_text("utf-8")
    table = page.partition("\n| Stage |")[2].partition("\n\n")[0]
    rows = [line.strip("| ").split(" | ") for line in table.splitlines()[2:]]
    return {row[0]: re.findall('"(.+?)"', row[-1]) for row in rows}


def by_stage(functions: list[Function], stages: dict[str, list[str]]) -> dict[str, list[Function]]:
    """Group functions by stage. Within a stage, the sections have the order of the table."""
    groups = {
        stage: [each for title in titles for each in functions if each.section == title]
        for stage, titles in stages.items()
    }
    named = {title for titles in stages.values() for title in titles}
    groups[EXTENSIONS] = [each for each in functions if each.file != "zs3.py"]
    groups[UNNAMED] = [
        each for each in functions if each.file == "zs3.py" and each.section not in named
    ]
    return {stage: members for stage, members in groups.items() if members}


def count_lines(functions: list[Function]) -> int:
    return sum(len(function.lines) for function in functions)


def size(functions: list[Function]) -> str:
    return f"{len(functions)} functions with {count_lines(functions):,} lines"


def render(kind: str, functions: list[Function]) -> Iterator[str]:
    """Yield the lines of one server's file."""
    stages = by_stage(functions, read_stages())
    files = {function.file for function in functions}
    sources = {file: (ROOT / file).read_text("utf-8").split("\n") for file in files}
    yield f"What a client without credentials ran in {SERVERS[kind]}."
    yield 'A line that ran begins with ">". Other requests can reach other code.\n'
    for stage, members in stages.items():
        yield f"{stage}: {size(members)}"
    for stage, members in stages.items():
        yield f"\n\n========== {stage} =========="
        for function in members:
            section = f' in "{function.section}"' if function.section else ""
            yield f"\n--- {function.file}:{function.lines[0]}: {function.name}{section}"
            for number in function.lines:
                mark = ">" if number in function.ran else " "
                yield f"{mark} {sources[function.file][number - 1]}".rstrip()


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("directory", nargs="?", type=Path, default=Path("build/exposed"))
    directory = parser.parse_args().directory
    directory.mkdir(parents=True, exist_ok=True)
    for kind in SERVERS:
        with tempfile.TemporaryDirectory() as scratch:
            functions, statuses = measure(kind, Path(scratch))
        path = directory / f"{kind}.txt"
        path.write_text("\n".join(render(kind, functions)) + "\n", "utf-8")
        print(f"{path}: {statuses.total():,} requests ran {size(functions)}")


if __name__ == "__main__":
    main()
