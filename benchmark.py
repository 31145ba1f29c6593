#!/usr/bin/env python3
"""Measure zs3, other versions of zs3 and other S3 servers side by side on one machine.

    python benchmark.py                          zs3 and the other servers that are installed
    python benchmark.py zs3-app minio-app        `zs3 server` and MinIO, with an application's key
    python benchmark.py zs3 zs3-w1 zs3-cluster   default options, one worker, and three nodes
    python benchmark.py zs3-cluster zs3-clear-cluster    with and without TLS between the nodes
    python benchmark.py zs3-lone minio           a copy of zs3.py alone, with /usr/bin/python3
    python benchmark.py zs3 old=../old/zs3.py    another checkout; also old-app= and old-cluster=
    python benchmark.py zs3-no-fsync garage      neither flushes its writes
    python benchmark.py zs3 other=http://127.0.0.1:9000,ACCESS_KEY,SECRET_KEY

This command produces the comparison and the chart of docs/performance.md:

    python benchmark.py zs3-app zs3 zs3-no-fsync zs3-lone minio-app garage \\
        zs3-cluster zs3-no-fsync-cluster garage-cluster \\
        --workloads comparison --markdown --picture docs/benchmark.svg

In each round, the servers take turns at each workload. A machine can slow down during a run: ext4
without a journal searches past every recently deleted inode when it creates a file. So the order is
reversed after each round, and several servers always get an even number of rounds. With three
rounds, the first server's middle turn would come after the second server's middle turn.

cN means N concurrent connections.

    objects SIZE cN    PUT new objects for a limited time, then GET them and DELETE them;
                       with 1KB c50, also HEAD and overwrite them; from 1MB, the first GET of
                       each object, which zs3 verifies, has its own row
    misses cN          GET keys that don't exist, as a cold build cache does
    crowd cN           upload 300 KB about four times on each connection, and send health checks,
                       while the server may run for only 5 ms of every 100 ms
    checksums SIZE cN  PUT new objects with CRC64NVME, as the AWS CLI does, and with CRC32C
    copies SIZE cN     copy an object to new keys
    metadata SIZE c1   copy an object onto itself with new metadata, as `rclone touch` does
    versions COUNT cN  list two versions of each key: for the first time, as cleanup tools do,
                       and repeatedly
    versioned KEYS cN  in a versioned bucket: PUT with a retention if the server has Object Lock,
                       overwrite, DELETE, and DeleteObjects of all versions
    list KEYS cN       list pages of up to 1,000 keys in a bucket with that many keys
    folders AxB cN     list pages of up to 1,000 common prefixes, from A folders of B keys each
    listing KEYS       list all pages of a bucket, idle and while a client adds two keys a second;
                       its objects are files that were copied in, or with -uploads, uploaded
    start              time to the first response with an empty directory, and idle memory
    start installed    the same for the installed zs3 command, which imports cached bytecode
    bytecodes          the bytecodes that zs3 runs for a PUT, a GET and a LIST
    mc SIZE            with MinIO's client: upload, copy and download one file of that size, upload
                       2,000 small files per GB, and delete everything

Garage's startup time does not include the commands that then set up its layout and access key.
With "close", each request opens a connection. With "cold", the server has just been restarted.
"comparison" is a set: PUT and GET of 1 KB (c50) and 1 MB (c8), LIST of 100 keys and of 20
folders (c8), the miss, checksum, copy and metadata workloads, both version workloads, and both
startup workloads. In this set, clusters run only PUT and GET of 1 KB (c50) and 16 KB (c16).

The tables show the median of the rounds and half of their range. "!" marks a ratio where the first
server is more than 5% worse. "*" marks a rate where the load generator used over 90% of a core, so
it may have been the bottleneck. Install wrk if you can: the built-in generator takes much more CPU
time away from the servers. nginx serves the same files without signatures or digests, so it shows
the limit of the machine.

The benchmark runs on Linux, and starts zs3 with the Python that runs this script. It stops the
servers that it started and removes their data. A server that you give by URL keeps the buckets
`bench` and `list-*`. The data is in $TMPDIR, whose file system decides what a flush costs;
docs/performance.md shows how to measure on ext4 with a journal.
"""

import argparse
import datetime
import math
import os
import platform
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

if sys.version_info < (3, 15):  # a clearer message than a SyntaxError
    sys.exit(
        "The benchmark needs Python 3.15, and this is " + sys.version.split()[0] + ". To get it,"
        " run `uv run --no-project --python 3.15 benchmark.py`"
    )

sys.path.insert(0, str(Path(__file__).resolve().parent / "tools/dev"))

from benchmarking import reports
from benchmarking.load import GENERATORS
from benchmarking.servers import KINDS, Server
from benchmarking.workloads import (
    DEFAULT_WORKLOADS,
    NAMED_PLANS,
    WORKLOADS,
    Plan,
    Runner,
    choose_plan,
    create_files,
    note,
)

SERVER_ERRORS = (OSError, RuntimeError, subprocess.SubprocessError)


def argument_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "servers",
        nargs="*",
        metavar="SERVER",
        help=f"{', '.join(KINDS)}, NAME=PATH or NAME=URL,ACCESS_KEY,SECRET_KEY "
        "(default: zs3 and the single servers that are installed)",
    )
    parser.add_argument(
        "--workloads",
        default=DEFAULT_WORKLOADS,
        metavar="NAMES",
        help=f"{' or '.join(NAMED_PLANS)}, or comma-separated patterns that match these names: "
        f"{', '.join(WORKLOADS)} (default: {DEFAULT_WORKLOADS})",
    )
    parser.add_argument("--rounds", type=int, default=6, help="number of rounds (default: 6)")
    parser.add_argument(
        "--seconds", type=float, default=0.5, help="duration of each measurement (default: 0.5)"
    )
    parser.add_argument(
        "--generator",
        choices=GENERATORS,
        default="wrk" if shutil.which("wrk") else "built-in",
        help="the load generator (default: wrk if it is installed)",
    )
    parser.add_argument(
        "--markdown", action="store_true", help="also print a summary as a Markdown table"
    )
    parser.add_argument("--picture", metavar="FILE.svg", help="write the summary as bar charts")
    return parser


def check_options(options: argparse.Namespace) -> None:
    """Raise ValueError for options that would otherwise spoil a run after it has begun."""
    if options.rounds < 1 or not 0 < options.seconds < math.inf:
        raise ValueError("--rounds and --seconds must be greater than zero")
    if options.generator == "wrk" and not shutil.which("wrk"):
        raise ValueError("wrk is not installed; install it, or use --generator built-in")
    if options.picture and not Path(options.picture).parent.is_dir():
        raise ValueError(f"the directory for {options.picture} does not exist")
    names = [argument.partition("=")[0] for argument in options.servers]
    if len(set(names)) < len(names):
        raise ValueError("each server needs a different name")


def default_servers() -> list[str]:
    installed = [name for name, kind in KINDS.items() if shutil.which(kind.command.split()[0])]
    return ["zs3", *(name for name in installed if "-" not in name)]


def start_servers(servers: list[Server]) -> dict[Server, str]:
    """Start the servers, and return a description of each server that works."""
    descriptions = {}
    for server in servers:
        try:
            # A server that compiles Python's modules keeps a few MB of memory from that. Only the
            # first server would have to, so each server is measured after its second start.
            if server.program:
                server.start()
                server.stop()
            server.start()
            server.create_bucket("bench")
            version = server.version()
        except SERVER_ERRORS as error:
            note(f"{server.name} is not measured: {error}")
            server.stop()
        else:
            title = f"{server.name} ({version})" if version else server.name
            descriptions[server] = f"{title}: {server.kind.durability}"
    return descriptions


def run_rounds(servers: list[Server], plan: Plan, options: argparse.Namespace) -> reports.Results:
    """Let the servers take turns. A server that fails at a workload does not run it again."""
    results: reports.Results = {}
    runners = [Runner(server, plan, options.generator, options.seconds) for server in servers]
    failed = set()
    for number in range(options.rounds):
        for workload in plan.all_workloads:
            for runner in runners:
                server = runner.server
                if not plan.includes(workload, server) or (workload, server) in failed:
                    continue
                note(f"round {number + 1}/{options.rounds}  {workload}  {server.name}")
                try:
                    for row, cell in runner.run(workload):
                        cells = results.setdefault(row, {})
                        cells.setdefault(server.name, []).append(cell)
                except SERVER_ERRORS as error:
                    failed.add((workload, server))
                    note(f"{workload} failed on {server.name}: {error}\n{server.end_of_log()}")
        runners.reverse()
    return results


def print_results(
    results: reports.Results, descriptions: dict[Server, str], options: argparse.Namespace
) -> None:
    names = [server.name for server in descriptions]
    conditions = (
        f"{len(os.sched_getaffinity(0))} cores, Linux {platform.release()}, "
        f"Python {platform.python_version()}, {datetime.date.today()}. "
        f"Load generator: {options.generator}. Rounds: {options.rounds} of {options.seconds:g} s."
    )
    reports.print_report(results, names)
    if options.markdown:
        print(reports.markdown(results, names), end="\n\n")
    print(conditions, *reports.failures(results), sep="\n")
    print("\nDurability settings:\n")
    for description in descriptions.values():
        print(f"- {description}")
    if options.picture:
        Path(options.picture).write_text(reports.chart(results, names, conditions), "utf-8")


def terminate(number: int, _frame: object) -> None:
    """Exit through the cleanup code, ignoring a second signal, such as timeout(1) sends."""
    signal.signal(number, signal.SIG_IGN)
    sys.exit(128 + number)


def main() -> None:
    parser = argument_parser()
    options = parser.parse_args()
    file_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (file_limit, file_limit))
    signal.signal(signal.SIGTERM, terminate)
    signal.signal(signal.SIGINT, terminate)
    began = time.perf_counter()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="zs3-benchmark-")))
        try:
            check_options(options)
            plan = choose_plan(options.workloads)
            servers = [Server(text, folder) for text in options.servers or default_servers()]
        except ValueError as error:
            parser.error(str(error))
        for server in servers:
            stack.callback(server.stop)
        create_files(plan, servers)
        descriptions = start_servers(servers)
        if len(descriptions) > 1:  # so that each server goes first equally often
            options.rounds += options.rounds % 2
        results = run_rounds(list(descriptions), plan, options)
        if not results:
            sys.exit("Nothing was measured.")
        print_results(results, descriptions, options)
        sys.stdout.flush()  # removing a large bucket can take minutes
    note(f"The benchmark took {time.perf_counter() - began:.0f} seconds.")


if __name__ == "__main__":
    main()
