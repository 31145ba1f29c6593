#!/usr/bin/env python3
"""Check two servers that share a data directory on a real GlusterFS, behind HAProxy.

    python tools/dev/check_gluster.py long    uploads through remounts, killed servers, restarted
                                              bricks and the last release, and `chaos.py shared`
    python tools/dev/check_gluster.py speed   compare requests with plain file access
    python tools/dev/check_gluster.py probe   only say whether this machine can run the checks

It needs root, /dev/fuse, and Debian's glusterfs-server, haproxy, iproute2 and procps. Everything
runs in private network, mount and process namespaces, and ends with the command.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from gluster_check.life import long_life
from gluster_check.speed import measure_speed
from gluster_check.volume import IN_NAMESPACES, CheckError, Volume

RUNS = {"long": long_life, "speed": measure_speed}
PROGRAMS = ("glusterd", "haproxy", "ip", "pgrep", "unshare")
SHOWN_LINES = 40


def missing_requirement() -> str:
    """Return what this machine lacks, or ""."""
    if missing := [name for name in PROGRAMS if not shutil.which(name)]:
        return ", ".join(missing)
    if not os.access("/dev/fuse", os.W_OK):
        return "access to /dev/fuse"
    if subprocess.call([*IN_NAMESPACES, "unshare", "--time", "true"]):
        return "root's right to create namespaces"
    return ""


def run_inside(name: str, directory: Path) -> int:
    """Run a check. If it fails, show the servers' last messages, without the requests."""
    try:
        RUNS[name](Volume(directory))
    except CheckError as error:
        for log in sorted(directory.glob("*.log")):
            lines = [line for line in log.read_text().splitlines() if "HTTP/1." not in line]
            print(f"--- {log.name}", *lines[-SHOWN_LINES:], sep="\n")
        print(f"Failed: {error}")
        return 1
    return 0


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("run", choices=[*RUNS, "probe"])
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.inside:
        return run_inside(args.run, args.inside)
    if missing := missing_requirement():
        sys.exit(f"The checks on GlusterFS need {missing}.")
    if args.run == "probe":
        return 0
    with tempfile.TemporaryDirectory() as directory:
        inside = [sys.executable, __file__, args.run, f"--inside={directory}"]
        return subprocess.call([*IN_NAMESPACES, *inside])


if __name__ == "__main__":
    sys.exit(main())
