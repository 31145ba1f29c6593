#!/usr/bin/env python3
"""Cut the power of zs3 while many clients write, and compare what survives with a model.

    python tools/dev/check_cuts.py                          each setup on ext4, XFS and btrfs
    python tools/dev/check_cuts.py --setup=server --file-system=btrfs --cuts=1000
    python tools/dev/check_cuts.py --source=../other        the servers of another checkout
    python tools/dev/check_cuts.py --no-fsync               this must fail
    python tools/dev/check_cuts.py --probe                  only say whether this machine can run it

The setup `server` is `zs3 server` with three workers, a mirror and event notifications. The setup
`cluster` has three nodes, and `lone` is a copy of zs3.py, without versions, locks and policies.
Each runs in its own namespaces, on images that it makes in memory. The check needs root, Linux 6.5,
blake3, and the programs that --probe names.

A cut kills the servers, and discards what the kernel has not written to their images. Before that,
the kernel may save a part of each file's unwritten pages, and another application may flush a file.
Each start has a new boot ID. The seed decides the requests and the kinds of cut, but threads
interleave freely, so a seed does not repeat a finding. Instead, each finding keeps its requests,
the images from the last two cuts, the servers' logs and the kernel's messages.

A known limit is counted, and is not a finding: see LIMITS in each setup.
"""

import argparse
import itertools
import os
import resource
import shutil
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import isolation
from cuts_check.cluster import Cluster
from cuts_check.disks import IMAGES, MKFS, dirty_pages
from cuts_check.lone import Lone
from cuts_check.processes import compile_slow_flush
from cuts_check.server import Server
from cuts_check.setup import Options, Setup, replace_boot_id
from cuts_check.tally import LOGS, Tally
from nas_check.comparison import Problem
from small_client import NO_RESPONSE

SETUPS: dict[str, type[Setup]] = {"cluster": Cluster, "lone": Lone, "server": Server}
PROGRAMS = ("dmesg", "findmnt", "gcc")
SERIES_CUTS = 20  # then the disks are replaced, so that there is little to read back


def missing_requirement() -> str:
    """Return what this machine lacks, or ""."""
    if os.geteuid() or not os.path.exists("/dev/loop-control"):
        return "root and loop devices"
    programs = [*PROGRAMS, *(command[0] for command in MKFS.values())]
    if missing := isolation.missing_programs(programs):
        return missing
    try:
        with open(__file__, "rb") as file:
            dirty_pages(file.fileno())
    except OSError:
        return "Linux 6.5"
    return ""


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--setup", choices=SETUPS, help="use only this setup")
    add("--file-system", choices=MKFS, help="use only this file system")
    add("--cuts", type=int, default=40, help="at least, for each setup and file system (40)")
    add("--minutes", type=float, default=float("inf"), help="start no round after this, in each")
    add("--seed", type=int, default=1, help="of the first series of cuts (1)")
    add("--jobs", type=int, default=2, help="how many setups run at once (2)")
    add("--source", type=Path, default=isolation.CHECKOUT, help="check another checkout of zs3")
    evidence = isolation.CHECKOUT / "build/power-cuts"
    add("--evidence", type=Path, default=evidence, help="where findings go (build/power-cuts)")
    add("--no-fsync", action="store_true", help="pass this option to the servers")
    add("--probe", action="store_true", help="only say whether this machine can run the check")
    add("--inside", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if min(args.cuts, args.jobs, args.minutes) <= 0:
        parser.error("--cuts, --jobs and --minutes must be positive")
    if not (args.source / "zs3.py").is_file():
        parser.error(f"--source={args.source} has no zs3.py")
    return args


def run_series(setup: Setup, last_cut: int, deadline: float) -> None:
    """Cut the power on one set of disks. A finding ends the series, so that it is counted once."""
    tally = setup.tally
    try:
        setup.start()
        while not tally.unsaved and tally.counts["cuts"] < last_cut:
            setup.run_round()
            tally.counts["checked cuts"] = tally.counts["cuts"]
            print(tally.progress())
            if time.monotonic() > deadline:
                break
        if not tally.unsaved:
            setup.finish()
    except (RuntimeError, *NO_RESPONSE) as error:
        tally.report(Problem("the round could not finish", f"{error}\n{traceback.format_exc()}"))
    tally.keep_evidence()
    setup.close()


def cpu_seconds() -> float:
    usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)


def run_inside(args: argparse.Namespace) -> int:
    """Check one setup on one file system, and return the exit status."""
    isolation.enter()
    replace_boot_id()
    compile_slow_flush()
    kind = SETUPS[args.setup]
    options = Options(args.source.resolve(), args.file_system, ["--no-fsync"] * args.no_fsync)
    tally = Tally(f"{args.setup} on {args.file_system}", kind.LIMITS, args.evidence.resolve())
    deadline = time.monotonic() + 60 * args.minutes
    for seed in itertools.count(args.seed):
        for directory in (IMAGES, LOGS):
            shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir()
        cuts = tally.counts["cuts"]
        setup = kind(options, f"{tally.name} {seed}", tally)
        run_series(setup, min(cuts + SERIES_CUTS, args.cuts), deadline)
        is_stuck = tally.counts["cuts"] == cuts
        if is_stuck or tally.counts["cuts"] >= args.cuts or time.monotonic() > deadline:
            break
        print(f"{tally.name}, so far:\n{tally.details()}")
    verdict = "FAILED" if tally.findings else "ok"
    print(f"{verdict:8}{tally.progress()}, {cpu_seconds():.0f} s of CPU time\n{tally.details()}")
    return 1 if tally.findings else 0


def main() -> int:
    args = parse_arguments()
    if args.inside:
        return run_inside(args)
    if missing := missing_requirement():
        sys.exit(f"The check needs {missing}.")
    if args.probe:
        return 0

    def run(setup: str, file_system: str) -> int:
        words = [*sys.argv[1:], f"--setup={setup}", f"--file-system={file_system}", "--inside"]
        return isolation.run_isolated(__file__, words)

    setups = [args.setup] if args.setup else SETUPS
    file_systems = [args.file_system] if args.file_system else MKFS
    with ThreadPoolExecutor(args.jobs) as pool:
        jobs = [pool.submit(run, *each) for each in itertools.product(setups, file_systems)]
    return 1 if any(job.result() for job in jobs) else 0


if __name__ == "__main__":
    sys.exit(main())
