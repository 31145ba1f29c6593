#!/usr/bin/env python3
"""Check zs3 on real OpenZFS and btrfs, in a QEMU guest.

    python tools/dev/check_nas.py snapshots   no client or command reaches a dataset's .zfs
    python tools/dev/check_nas.py power       what survives a power cut, for each setting of xattr
    python tools/dev/check_nas.py guide       run the commands of docs/guides/nas.md
    python tools/dev/check_nas.py cost        measure the flushes and the time of an upload
    python tools/dev/check_nas.py build       only download and compile OpenZFS
    python tools/dev/check_nas.py probe       only say whether this machine can run the checks

It needs Debian 12 on x86-64 with btrfs-progs, curl, gcc, make and qemu-system-x86, but neither root
nor KVM. The first run compiles each OpenZFS into build/nas-lab; delete that directory to get newer
packages. No module is loaded into this machine's kernel. The guest has no network, and its changes
to this machine's files stay in its memory.

`cost` reads the counters of the virtual disk. On OpenZFS 2.1.11 and 2.4.5, the median PUT of 4 KiB
takes 2 flushes and writes 12 KiB, also beside a writer in another dataset. After another program
has written 4 MiB to the same dataset, it writes 4,112 KiB, and would write 12 KiB without syncfs.
"""

from __future__ import annotations

import argparse
import importlib
import platform
import shutil
import sys
from pathlib import Path

from nas_check.build import RELEASE, SUITES, build
from nas_check.guest import run_in_guest

CHECKS = ("snapshots", "power", "guide", "cost")  # each is a module of nas_check, with a run()
PROGRAMS = ("apt-get", "btrfs", "curl", "gcc", "make", "qemu-system-x86_64")


def missing_requirement() -> str:
    """Return what this machine lacks, or ""."""
    if missing := [name for name in PROGRAMS if not shutil.which(name)]:
        return ", ".join(missing)
    release = platform.freedesktop_os_release().get("VERSION_CODENAME")
    return "" if (release, platform.machine()) == (RELEASE, "x86_64") else "Debian 12 on x86-64"


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("check", choices=[*CHECKS, "build", "probe"])
    parser.add_argument("--zfs", choices=SUITES, help="use only this version of OpenZFS")
    source = Path(__file__).resolve().parents[2]
    parser.add_argument("--source", type=Path, default=source, help="check another checkout of zs3")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.inside:
        importlib.import_module("zs3")  # from --source, before signing.py prefers this checkout
        return 0 if importlib.import_module(f"nas_check.{args.check}").run() else 1
    if missing := missing_requirement():
        sys.exit(f"The checks on OpenZFS need {missing}.")
    if args.check == "probe":
        return 0
    labs = [build(version) for version in SUITES if args.zfs in (None, version)]
    if args.check == "build":
        return 0
    command = [str(Path(__file__).resolve()), args.check, "--inside"]
    return max(run_in_guest(lab, args.source.resolve(), command) for lab in labs)


if __name__ == "__main__":
    sys.exit(main())
