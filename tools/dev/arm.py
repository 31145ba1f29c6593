#!/usr/bin/env python3
"""Run Python for 32-bit ARM under QEMU, for maintainers without a Raspberry Pi. The arguments are
those of Python:

    python3 tools/dev/arm.py zs3.py --port=9000

It needs Debian, and qemu-arm-static from the package qemu-user-static, but neither root nor
binfmt_misc. The first run unpacks Debian's Python for armhf in build/arm. That Python is too old
for the full server, so .ci/platforms tests the lone file with it.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from private_apt import private_apt

ROOT = Path(__file__).resolve().parents[2] / "build/arm"
LAUNCHER_PATH = "usr/bin/emulated-python"
# With -0, this script becomes sys.executable, so that Python can start itself again.
LAUNCHER = """#!/bin/sh
exec qemu-arm-static -L "${0%/*}/../.." -0 "$0" "${0%/*}/python3" "$@"
"""


def unpack_python(root: Path) -> None:
    """Unpack Python and the packages that it depends on. The machine's own packages stay as is."""
    with tempfile.TemporaryDirectory() as state:
        settings = {"APT::Architecture": "armhf", "APT::Architectures": "armhf"}
        apt = private_apt(Path(state), settings)
        download = ["install", "--download-only", "--no-install-recommends", "python3"]
        subprocess.run([*apt, *download], check=True)
        for package in Path(state, "archives").glob("*.deb"):
            subprocess.run(["dpkg-deb", "--extract", package, root], check=True)
    if not (root / "lib").exists():  # since Debian 13, packages have files only in /usr/lib
        (root / "lib").symlink_to("usr/lib")


def set_up() -> None:
    """Create the directory of Python for ARM."""
    new = ROOT.with_suffix(".new")
    shutil.rmtree(new, ignore_errors=True)
    new.mkdir(parents=True)
    unpack_python(new)
    (new / LAUNCHER_PATH).write_text(LAUNCHER)
    (new / LAUNCHER_PATH).chmod(0o755)
    new.rename(ROOT)


def main() -> None:
    """Replace this process by Python for ARM."""
    if len(sys.argv) == 1 or not shutil.which("qemu-arm-static"):
        sys.exit(__doc__)
    if not ROOT.exists():
        set_up()
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # compiling is slow under emulation
    launcher = str(ROOT / LAUNCHER_PATH)
    os.execv(launcher, [launcher, *sys.argv[1:]])


if __name__ == "__main__":
    main()
