"""Write out the functions that a client without credentials can make a server run.

    build/python3.15/bin/python tools/dev/exposed_code.py [DIRECTORY]

This starts three servers of its own under coverage.py, and sends them unsigned, badly signed and
malformed requests. For each server, a file in DIRECTORY (by default build/exposed) gets the source
of every function that ran, by the stages in STAGES. A line that ran begins with ">".

The result is a lower bound, because other requests, options and bucket configurations reach other
code. It leaves out the server's start, background jobs, clusters, constants, the standard library,
the listings of a public bucket, and everything that needs a valid signature.

`python3 tools/tests` creates the environment in build/. The script needs a Unix system."""

import argparse
import ast
import functools
import os
import re
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
sys.path[1:1] = [str(ROOT), str(ROOT / "tools/tests")]

import coverage  # noqa: E402
import trustme  # noqa: E402

from support import strangers  # noqa: E402
from support.servers import ACL, CHANGED, Server, lone_server  # noqa: E402

SERVERS = {
    "lone": "the lone zs3.py with HTTPS, and a private bucket",
    "bare": "the full server without extensions, and a private bucket",
    "server": "`zs3 server` with HTTPS, and a bucket with a policy, CORS rules and a website",
}
SECURITY_PAGE = "docs/internals/security.md"
BANNER = re.compile(r"# ===== \d+ ")
UNNAMED = "Code that no stage names"


class Stage(NamedTuple):
    """A stage of a request. Each section or file appears once, where it matters most."""

    exposure: str  # what a stranger controls or causes
    beginnings: str  # the functions to read first
    sections: tuple[int, ...]  # of zs3.py
    paths: str  # the files and directories in tools/, without .py


STAGES = {
    "Connection": Stage(
        "The number and pace of connections, the TLS handshake, the head, and the text of the log",
        "Connection.read_head parse_head body_length logged_target",
        (26, 27, 28),
        "server/serving/connections server/serving/held_log server/serving/jobs",
    ),
    "Parsing": Stage(
        "Every byte of the path, the query and the headers",
        "split_query uri_decode",
        (4, 3, 1),
        "",
    ),
    "Routing": Stage(
        "Which steps run, and which route is chosen",
        "Service._serve steps_for find_route",
        (19, 20),
        "server/api server/assembly",
    ),
    "Steps before the signature check": Stage(
        "The host name, the origin, and requests for health checks, website pages and the console",
        "use_host",
        (17, 18, 33),
        "server/features/cors server/features/websites server/serving/console_access "
        "server/serving/console_checks server/serving/console_page server/serving/other_services "
        "server/serving/own_paths server/serving/readiness server/serving/status_report",
    ),
    "Signature": Stage(
        "The fields of a signature. A form has them in its body, which is parsed before the check",
        "check_signature check_signature_v2",
        (5, 6),
        "server/features/other_signatures server/features/presigned_post",
    ),
    "Reading the disk": Stage(
        "The names of the bucket and the object, whose configuration and ACL the decision needs",
        "Directories.read_bucket",
        (9, 21, 24, 32),
        "server/documents server/storage",
    ),
    "Decision": Stage(
        "The action, the resource and the values of condition keys",
        "authorize",
        (15, 13),
        "server/features/access_decisions server/features/access_settings "
        "server/features/public_access server/features/versioning server/policy",
    ),
    "Body": Stage(
        "The framing and content of a body that the server reads or discards",
        "",
        (7, 8, 11, 16, 25),
        "server/features/fast_digests",
    ),
    "Operation": Stage(
        "Downloads of public objects, and DeleteObjects, which authorizes each key by itself",
        "",
        (10, 12, 14, 22),
        "server/dates server/features/amazon_in_tests server/features/batch_deletions "
        "server/features/cloud_headers server/features/lifecycle_rules server/features/media_types "
        "server/features/probes",
    ),
    "Error": Stage(
        "The values that an error repeats, and the advice that is added to it",
        "error_response",
        (2,),
        "server/serving/refusal_reasons program/extensions",
    ),
    "Extensions": Stage(
        "What `zs3 server` adds", "", (), "extensions _minio _remote server/accounts"
    ),
}

WITH_PACKAGES = f"import sys; sys.path.append({str(Path(coverage.__file__).parents[1])!r})"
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
    if any(isinstance(argument, (zs3.Service, zs3.FileStore)) for argument in thread._args):
        sys.settrace(None)  # a background job, which runs by the clock and not for a request
    run(thread)
threading.Thread.run = run
"""


class Function(NamedTuple):
    """A function or method that ran. It includes the functions that are nested in it."""

    file: str
    section: int  # or 0 outside zs3.py
    name: str
    lines: range
    ran: set[int]


def measure(kind: str, directory: Path) -> tuple[list[Function], Counter[int]]:
    """Return the functions that one of SERVERS runs for strangers, and its responses' statuses."""
    is_full = kind == "server"
    command = "server" if is_full else ""
    options = [ACL, "--host=127.0.0.1", *([] if kind == "lone" else ["--workers=1"])]
    if kind != "bare":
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
    start: Callable[..., Server]
    if kind == "lone":
        prelude = MEASURE.format(data=data.data_filename(), include=["*/zs3.py"], pipe=str(pipe))
        start = functools.partial(lone_server, change=f"{WITH_PACKAGES}{prelude}")
    else:
        start = functools.partial(Server, command=command, prelude=CHANGED.format(prelude))
    variables = {"COVERAGE_CORE": "ctrace"}  # the core `sysmon` has no contexts
    with start(*options, data=directory / "data", environment=variables) as server:
        pipe.write_text("")
        server.wait_for_line("^coverage: measuring")
        statuses = strangers.send_all(server.port, uses_tls=kind != "bare")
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
    file = "zs3.py" if path.name == "zs3.py" else path.relative_to(ROOT).as_posix()
    banners = [number for number, line in enumerate(source.split("\n"), 1) if BANNER.match(line)]
    for name, node in definitions(ast.parse(source).body):
        end = (node.end_lineno or node.lineno) + 1
        if own := ran.intersection(range(node.body[0].lineno, end)):
            start = node.decorator_list[0].lineno if node.decorator_list else node.lineno
            section = sum(number < start for number in banners) if file == "zs3.py" else 0
            yield Function(file, section, name, range(start, end), own)


def stage_of(function: Function) -> str:
    path = function.file.removeprefix("tools/").removesuffix(".py")
    places = {path, path.rpartition("/")[0], path.partition("/")[0]}
    for title, stage in STAGES.items():
        if function.section in stage.sections or places.intersection(stage.paths.split()):
            return title
    return UNNAMED


def by_stage(functions: list[Function]) -> dict[str, list[Function]]:
    """Group functions by stage, in the order of STAGES."""
    groups: dict[str, list[Function]] = {title: [] for title in (*STAGES, UNNAMED)}
    for function in sorted(functions, key=lambda each: not each.section):
        groups[stage_of(function)].append(function)
    return {title: members for title, members in groups.items() if members}


def count_lines(functions: list[Function]) -> int:
    return sum(len(function.lines) for function in functions)


def size(functions: list[Function]) -> str:
    return f"{len(functions)} functions with {count_lines(functions):,} lines"


def render(kind: str, functions: list[Function]) -> Iterator[str]:
    """Yield the lines of one server's file."""
    stages = by_stage(functions)
    files = {function.file for function in functions}
    sources = {file: (ROOT / file).read_text("utf-8").split("\n") for file in files}
    yield f"What a client without credentials ran in {SERVERS[kind]}."
    yield 'A line that ran begins with ">". Other requests can reach other code.\n'
    for stage, members in stages.items():
        yield f"{stage}: {size(members)}"
    for stage, members in stages.items():
        yield f"\n\n========== {stage} =========="
        if stage in STAGES:
            yield f"{STAGES[stage].exposure}."
            yield from (f"Begin at {name}." for name in STAGES[stage].beginnings.split())
        for function in members:
            section = f" in section {function.section}" if function.section else ""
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
