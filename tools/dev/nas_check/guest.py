"""Boot a guest with a new disk, and run a script in it. Boot it again after each power cut."""

import itertools
import os
import shlex
import struct
import subprocess
import sys
import tempfile
from pathlib import Path

from nas_check.build import SUITES, pack_initrd

PYTHON = f"{os.path.realpath(sys.base_prefix)}/bin/python3"  # without a virtual environment
BOOT_SECONDS = 1200  # the usual limit for one boot, including its script
SECTOR_BYTES = 512
PARTITION_SECTORS = 2**22
# ZFS's programs can be from a newer Debian, so they run with their own libc.
ZFS_PROGRAM = """#!/bin/sh
libraries={programs}/usr/lib/x86_64-linux-gnu:{programs}/lib/x86_64-linux-gnu
exec {loader} --library-path "$libraries" {program} "$@"
"""
# The serial ports carry the kernel's messages, the script's output, and its exit status or "cut".
JOB = """
export PATH=/usr/sbin:/usr/bin HOME=/root LANG=C.UTF-8 PYTHONPATH={source}
mkdir -p /dev/shm /lib/modules
mount --bind {modules} /lib/modules
mount -t tmpfs shm /dev/shm
ln -s /proc/self/fd /dev/fd
cp {work}/programs/* /usr/sbin
stty -F /dev/ttyS1 raw
stty -F /dev/ttyS2 raw
{{
    {command}
    echo $? >/dev/shm/status
}} </dev/null >/dev/ttyS1 2>&1
stty -F /dev/ttyS1 raw  # waits until the output has been sent
cat /dev/shm/status >/dev/ttyS2
echo b >/proc/sysrq-trigger
"""
OPEN_POOL = """
if [ $BOOT = 1 ]; then
    zfs version | tail -n 1
    zpool create -o ashift=12 tank /dev/vda1
else
    zpool import -f -a -d /dev
fi"""
POWER_CUT = """#!/bin/sh
stty -F /dev/ttyS1 raw
echo cut >/dev/ttyS2
echo b >/proc/sysrq-trigger
"""


def make_disk(path: Path) -> None:
    """Create a sparse disk with four partitions. On a whole disk, zpool would wait for udev."""
    starts = [2048 + number * PARTITION_SECTORS for number in range(4)]
    table = b"".join(struct.pack("<4xB3xII", 0x83, start, PARTITION_SECTORS) for start in starts)
    with open(path, "wb") as disk:
        disk.write(bytes(446) + table + b"\x55\xaa")
        disk.truncate((starts[-1] + PARTITION_SECTORS) * SECTOR_BYTES)


def zfs_scripts(lab: Path) -> dict[str, str]:
    """Return a script for each of ZFS's commands."""
    programs = lab / "programs"
    loader = next(programs.glob("**/x86_64-linux-gnu/ld-linux-x86-64.so.2"))
    scripts = {}
    for name in ("zfs", "zpool", "mount.zfs"):
        paths = {"programs": programs, "loader": loader}
        paths["program"] = next(programs.glob(f"**/sbin/{name}"))
        quoted = {key: shlex.quote(str(path)) for key, path in paths.items()}
        scripts[name] = ZFS_PROGRAM.format_map(quoted)
    return scripts


def write_programs(lab: Path, directory: Path) -> None:
    """Write the commands that the guest adds to this machine's commands."""
    scripts = {"power-cut": POWER_CUT, "zs3": f'#!/bin/sh\nexec {PYTHON} -m zs3 "$@"\n'}
    if lab.name in SUITES:
        scripts |= zfs_scripts(lab)
    directory.mkdir()
    for name, text in scripts.items():
        (directory / name).write_text(text)
        (directory / name).chmod(0o755)


def boot(lab: Path, work: Path, number: int, seconds: int) -> str:
    """Run the guest until it stops. Return its script's exit status, "cut", or "" if it failed."""
    (kernel,) = lab.glob("root/boot/vmlinuz-*")
    settings = "console=ttyS0 quiet panic=-1 mitigations=off cryptomgr.notests init_on_alloc=0"
    settings += " norandmaps"  # QEMU would translate a program again for each new address
    qemu = [
        *("qemu-system-x86_64", "-accel", "tcg", "-m", "2048", "-nic", "none"),
        *("-nodefaults", "-no-user-config", "-display", "none", "-no-reboot"),
        *("-kernel", str(kernel), "-initrd", f"{work}/initrd"),
        *("-append", f"{settings} job={work}/job BOOT={number}"),
        *("-virtfs", "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap"),
        *("-drive", f"file={work}/disk,format=raw,if=virtio"),
        *("-serial", f"file:{work}/console", "-serial", "stdio", "-serial", f"file:{work}/status"),
    ]
    # Pass on whole lines, because several guests can run at once.
    limited = ["timeout", "--foreground", str(seconds), *qemu]
    with subprocess.Popen(limited, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as guest:
        for line in guest.stdout or ():
            sys.stdout.buffer.write(line)
            sys.stdout.flush()
    return (work / "status").read_text().strip()


def run_in_guest(lab: Path, source: Path, arguments: list[str], seconds: int = BOOT_SECONDS) -> int:
    """Run Python as root, with the zs3 in `source`, and return its exit status.

    A guest with OpenZFS has the pool `tank`.
    """
    compileall = [PYTHON, "-m", "compileall", "-q", "-x", "tools/tests", "zs3.py", "tools"]
    subprocess.run(compileall, check=True, cwd=source)  # that is slow under emulation
    with tempfile.TemporaryDirectory() as directory:
        work = Path(directory)
        pack_initrd(lab, work / "initrd")
        make_disk(work / "disk")
        write_programs(lab, work / "programs")
        command = shlex.join([PYTHON, "-u", *arguments])
        if lab.name in SUITES:
            command = f"{OPEN_POOL} && {command}"
        modules = shlex.quote(f"{lab}/root/lib/modules")
        job = JOB.format(
            source=shlex.quote(str(source)), modules=modules, work=work, command=command
        )
        (work / "job").write_text(job)
        statuses = (boot(lab, work, number, seconds) for number in itertools.count(1))
        status = next(status for status in statuses if status != "cut")
        if not status:
            sys.exit(f"The guest has stopped without a result:\n{(work / 'console').read_text()}")
        return int(status)
