#!/usr/bin/env python3
"""Check a cluster and a mirror on slow and failing lines, with real packets.

    python tools/dev/check_networks.py                     all scenarios, side by side
    python tools/dev/check_networks.py cluster-failover    the scenarios whose names begin like this
    python tools/dev/check_networks.py mirror --source=../other
    python tools/dev/check_networks.py --probe             only say whether this machine can run it

Each site is a network namespace with only a loopback device and a tun device, and a relay carries
the packets between those tun devices. So no packet can leave the lab. TCP uses CUBIC, and the data
is in memory, so that no disk adds delays. The check needs root, blake3, trustme, and the programs
that --probe names. Comparisons use the last release, from the git history, or else --baseline.

The scenarios are:

"""

import argparse
import os
import shutil
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import isolation
from networks_check import cluster_costs, cluster_faults, mirror
from networks_check.scenario import Options, Verdict
from releases import RELEASES

type Scenario = Callable[[Options], Iterator[Verdict]]
SCENARIOS: dict[str, Scenario] = {  # the longest come first
    "mirror-intermittent-line": mirror.intermittent_line,
    "cluster-traffic": cluster_costs.traffic,
    "cluster-congested-follower": partial(cluster_faults.congestion, at_leader=False, tls=False),
    "cluster-congested-follower-tls": partial(cluster_faults.congestion, at_leader=False, tls=True),
    "cluster-congested-leader": partial(cluster_faults.congestion, at_leader=True, tls=False),
    "cluster-congested-leader-tls": partial(cluster_faults.congestion, at_leader=True, tls=True),
    "cluster-two-releases": cluster_faults.two_releases,
    "cluster-failover": cluster_faults.failover,
    "cluster-round-trips": cluster_costs.round_trips,
    "mirror-new-address": mirror.new_address,
    "mirror-resync": mirror.resync,
    "mirror-speed": mirror.speed,
}
STAGGER_SECONDS = 4  # between two scenarios, whose starts would compete for the processors


def missing_requirement() -> str:
    """Return what this machine lacks, or ""."""
    if os.geteuid() or not os.path.exists("/dev/net/tun"):
        return "root and /dev/net/tun"
    return isolation.missing_programs(["git", "tar"])


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__ + "".join(f"    {name}\n" for name in sorted(SCENARIOS)),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("names", nargs="*", metavar="SCENARIO", help="a scenario's name, or its beginning")
    add("--source", type=Path, default=isolation.CHECKOUT, help="check another checkout of zs3")
    add("--baseline", type=Path, help="compare with this checkout instead of the last release")
    add("--periods", type=int, default=2, help="how often the intermittent line comes up (2)")
    logs = isolation.CHECKOUT / "build/networks"
    add("--logs", type=Path, default=logs, help="where a failure's logs go (build/networks)")
    add("--probe", action="store_true", help="only say whether this machine can run the check")
    add("--inside", choices=SCENARIOS, help=argparse.SUPPRESS)
    args = parser.parse_args()
    for name in args.names:
        if not any(scenario.startswith(name) for scenario in SCENARIOS):
            parser.error(f"no scenario begins with {name!r}; --help lists them")
    for checkout in filter(None, [args.source, args.baseline]):
        if not (checkout / "zs3.py").is_file():
            parser.error(f"{checkout} has no zs3.py")
    if args.periods < 1:
        parser.error("--periods must be at least 1")
    return args


def extract_last_release(directory: Path) -> Path:
    archive = directory / "release.tar"
    commit = next(iter(RELEASES.values()))
    isolation.run("git", "-C", isolation.CHECKOUT, "archive", f"--output={archive}", commit)
    isolation.run("tar", "--extract", f"--file={archive}", f"--directory={directory}")
    return directory


def keep_logs(directory: Path) -> None:
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    for log in isolation.SCRATCH.glob("site-*/server.log"):
        shutil.copy(log, directory / f"{log.parent.name}.log")


def run_inside(args: argparse.Namespace) -> int:
    """Run one scenario, print its verdicts together, and return the exit status."""
    isolation.enter()
    began = time.monotonic()
    options = Options(args.source.resolve(), args.baseline.resolve(), args.periods)
    verdicts = []
    try:
        for verdict in SCENARIOS[args.inside](options):
            verdicts.append(verdict)  # these stay if a later step fails
    except Exception:
        verdicts.append(Verdict(False, traceback.format_exc()))
    lines = [f"{args.inside} ({time.monotonic() - began:.0f} s)"]
    lines += [f"  {'ok' if has_passed else 'FAILED':8}{text}" for has_passed, text in verdicts]
    if has_failed := not all(verdict.has_passed for verdict in verdicts):
        keep_logs(args.logs / args.inside)
        lines.append(f"  The servers' logs are in {args.logs / args.inside}.")
    print("\n".join(lines))
    return 1 if has_failed else 0


def main() -> int:
    args = parse_arguments()
    if args.inside:
        return run_inside(args)
    if missing := missing_requirement():
        sys.exit(f"The check needs {missing}.")
    if args.probe:
        return 0
    names = [name for name in SCENARIOS if name.startswith(tuple(args.names or [""]))]
    with tempfile.TemporaryDirectory() as directory, ThreadPoolExecutor(len(names)) as pool:
        baseline = args.baseline or extract_last_release(Path(directory))

        def run(number: int, name: str) -> int:
            time.sleep(number * STAGGER_SECONDS)
            words = [*sys.argv[1:], f"--baseline={baseline}", f"--inside={name}"]
            return isolation.run_isolated(__file__, words)

        statuses = [*pool.map(run, range(len(names)), names)]
    failed = [name for name, status in zip(names, statuses, strict=True) if status]
    print(f"FAILED: {', '.join(failed)}" if failed else f"Passed: {len(names)} of {len(names)}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
