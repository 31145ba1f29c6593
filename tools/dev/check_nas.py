#!/usr/bin/env python3
"""Check zs3 on the real file systems of a NAS or a device, in a QEMU guest.

On ext4, XFS, btrfs, F2FS and UBIFS:

    python tools/dev/check_nas.py cuts        cut the power during requests, and restart zs3
    python tools/dev/check_nas.py wear        measure what an upload writes, also on JFFS2

On OpenZFS:

    python tools/dev/check_nas.py snapshots   no client or command reaches a dataset's .zfs
    python tools/dev/check_nas.py power       what survives a power cut, for each setting of xattr
    python tools/dev/check_nas.py guide       run the commands of docs/guides/nas.md
    python tools/dev/check_nas.py cost        measure the flushes and the time of an upload
    python tools/dev/check_nas.py build       only download and compile OpenZFS
    python tools/dev/check_nas.py probe       only say whether this machine can run the checks

It needs Debian 12 on x86-64 with the packages that `probe` names, but neither root nor KVM. The
first run downloads a kernel into build/nas-lab, and the first check on OpenZFS compiles its modules
there; delete that directory to get newer packages. No module is loaded into this machine's kernel.
The guest has no network, and its changes to this machine's files stay in its memory.

`cost` reads the counters of the virtual disk. On OpenZFS 2.1.11 and 2.4.5, the median PUT of 4 KiB
takes 2 flushes and writes 12 KiB, also beside a writer in another dataset. After another program
has written 4 MiB to the same dataset, it writes 4,112 KiB, and would write 12 KiB without syncfs.
"""

import argparse
import importlib
import os
import platform
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from nas_check.build import RELEASE, SUITES, WITHOUT_ZFS, build
from nas_check.guest import BOOT_SECONDS, run_in_guest

# Each check is a module of nas_check, with a run().
ZFS_CHECKS = ("snapshots", "power", "guide", "cost")
DEVICES = ("ubifs-sidecars", "ubifs", "btrfs", "xfs", "f2fs", "ext4")
SETUPS = {"cuts": DEVICES, "wear": (*DEVICES, "jffs2-nor")}  # each setup gets its own guest
RESTART_SECONDS = 10  # what each restart adds to a guest's time limit
PACKAGES = {  # by one of their programs
    "apt-get": "apt",
    "btrfs": "btrfs-progs",
    "curl": "curl",
    "depmod": "kmod",
    "dmsetup": "dmsetup",
    "gcc": "gcc",
    "make": "make",
    "mkfs.ext4": "e2fsprogs",
    "mkfs.f2fs": "f2fs-tools",
    "mkfs.xfs": "xfsprogs",
    "qemu-system-x86_64": "qemu-system-x86",
    "ubiattach": "mtd-utils",
}


def missing_requirement() -> str:
    """Return what this machine lacks, or ""."""
    path = os.pathsep.join([*os.get_exec_path(), "/usr/sbin"])
    if missing := [PACKAGES[name] for name in PACKAGES if not shutil.which(name, path=path)]:
        return ", ".join(missing)
    release = platform.freedesktop_os_release().get("VERSION_CODENAME")
    return "" if (release, platform.machine()) == (RELEASE, "x86_64") else "Debian 12 on x86-64"


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("check", choices=[*SETUPS, *ZFS_CHECKS, "build", "probe"])
    parser.add_argument("--zfs", choices=SUITES, help="use only this version of OpenZFS")
    source = Path(__file__).resolve().parents[2]
    parser.add_argument("--source", type=Path, default=source, help="check another checkout of zs3")
    parser.add_argument("--setup", choices=SETUPS["wear"], help="use only this file system")
    parser.add_argument("--restarts", type=int, default=200, help="at least, for each setup (200)")
    parser.add_argument("--seed", type=int, default=1, help="of the first round of cuts (1)")
    parser.add_argument("--jobs", type=int, default=2, help="how many setups run at once (2)")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.setup and args.setup not in SETUPS.get(args.check, ()):
        parser.error(f"{args.check} does not support --setup={args.setup}")
    if min(args.restarts, args.jobs) < 1:
        parser.error("--restarts and --jobs must be at least 1")
    return args


def run_inside(args: argparse.Namespace) -> int:
    """Run a check in this guest, and return the exit status."""
    if args.setup == "ubifs-sidecars":  # as with musl before Python 3.12
        del os.getxattr, os.setxattr, os.listxattr, os.removexattr
    importlib.import_module("zs3")  # from --source, before signing.py prefers this checkout
    check = importlib.import_module(f"nas_check.{args.check}")
    arguments = {"cuts": [args.setup, args.seed, args.restarts], "wear": [args.setup]}
    return 0 if check.run(*arguments.get(args.check, [])) else 1


def run_setups(args: argparse.Namespace, command: list[str]) -> int:
    """Run a command in a guest for each setup, and return the worst exit status."""
    lab = build(WITHOUT_ZFS)
    seconds = BOOT_SECONDS + args.restarts * RESTART_SECONDS

    def run(setup: str) -> int:
        return run_in_guest(lab, args.source.resolve(), [*command, f"--setup={setup}"], seconds)

    with ThreadPoolExecutor(args.jobs) as pool:
        return max(pool.map(run, [args.setup] if args.setup else SETUPS[args.check]))


def main() -> int:
    args = parse_arguments()
    if args.inside:
        return run_inside(args)
    if missing := missing_requirement():
        sys.exit(f"The checks need {missing}.")
    if args.check == "probe":
        return 0
    command = [str(Path(__file__).resolve()), *sys.argv[1:], "--inside"]
    if args.check in SETUPS:
        return run_setups(args, command)
    labs = [build(version) for version in SUITES if args.zfs in (None, version)]
    if args.check == "build":
        return 0
    return max(run_in_guest(lab, args.source.resolve(), command) for lab in labs)


if __name__ == "__main__":
    sys.exit(main())
