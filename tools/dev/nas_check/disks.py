"""Record what a file system writes to its device, and mount the device as it was at any point."""

import contextlib
import enum
import fcntl
import os
import re
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple, Protocol

from nas_check.inside import shell

MOUNT_POINT = "/mnt"
TRACING = Path("/sys/kernel/tracing")
MKFS = {
    # The type gives a small disk the block size of a large disk.
    "ext4": "mkfs.ext4 -q -F -T default -E lazy_itable_init=0,lazy_journal_init=0",
    "xfs": "mkfs.xfs -q -f",
    "btrfs": "mkfs.btrfs -q -f",
    "f2fs": "mkfs.f2fs -q -f",
}
SECTOR_BYTES = 512
DISK_BYTES = 320 * 2**20  # XFS needs 300 MiB
PAGE_BYTES = 2048
ERASE_BLOCK_BYTES = 64 * PAGE_BYTES
MEMERASE = 0x40084D02  # from Linux's mtd-abi.h
ATTACH_UBI = f"ubiattach -m 0 -O {PAGE_BYTES}"  # with this offset, UBI writes only whole pages
MAKE_UBIFS = f"""
modprobe nandsim id_bytes=0x20,0xa1,0x00,0x15 parts=128
modprobe -a ubi ubifs
flash_erase -q /dev/mtd0 0 0
{ATTACH_UBI}
ubimkvol /dev/ubi0 -N data -m
mount -t ubifs ubi0:data {MOUNT_POINT}
"""


class Write(NamedTuple):
    """On a chip, a write without data erases a block."""

    offset: int
    data: bytes


type Batch = list[Write]  # the writes between two points at which the power can be cut
Log = list[list[Batch]]  # the batches before the first mark, and after each mark


class Disk(Protocol):
    """A device for one recording and its replay. Its file system appears at MOUNT_POINT."""

    def start_recording(self) -> None:
        """Mount a new file system."""

    def mark(self) -> None:
        """Note the present moment in the log. A child process can call this."""

    def stop_recording(self) -> Log:
        """Unmount the file system."""

    def replay(self, batch: Batch) -> None:
        """Apply the log's next batch."""

    def recovered(self) -> contextlib.AbstractContextManager[None]:
        """Mount what has been replayed so far. Changes last only until the context ends."""


class Entry(enum.IntFlag):
    """The flags in Linux's dm-log-writes.c."""

    FLUSH = 1
    FUA = 2  # the write bypasses the cache
    DISCARD = 4
    MARK = 8


def read_log(path: Path) -> Log:
    """Read the log of dm-log-writes, where a cached write appears only at the next flush."""
    log: Log = [[]]
    batch: Batch = []
    with open(path, "rb") as file:
        _magic, _version, entries = struct.unpack_from("<3Q", file.read(SECTOR_BYTES))
        for _ in range(entries):
            sector, count, flags = struct.unpack_from("<3Q", file.read(SECTOR_BYTES))
            if count and not flags & Entry.DISCARD:  # a disk may ignore a discard
                batch.append(Write(sector * SECTOR_BYTES, file.read(count * SECTOR_BYTES)))
            if batch and flags & (Entry.FLUSH | Entry.FUA):
                log[-1].append(batch)
                batch = []
            if flags & Entry.MARK:
                log.append([])
    return log[:-1]  # the kernel adds a mark at the end


class BlockDisk(Disk):
    """A disk that loses its whole cache in a power cut. Each flush ends a batch."""

    def __init__(self, kind: str) -> None:
        self.kind = kind

    def start_recording(self) -> None:
        table = f"0 {DISK_BYTES // SECTOR_BYTES} log-writes /dev/loop0 /dev/loop1"
        options = "commit=3600" if self.kind in ("ext4", "btrfs") else "defaults"
        shell(f"""
            modprobe -a loop dm-log-writes {self.kind}
            cd /dev/shm
            rm -f disk log
            truncate -s {DISK_BYTES} disk log
            {MKFS[self.kind]} disk
            cp --sparse=always disk replayed
            losetup /dev/loop0 disk
            losetup /dev/loop1 log
            dmsetup --noudevsync create logged --table '{table}'
            mount -t {self.kind} -o {options} /dev/dm-0 {MOUNT_POINT}
        """)

    def mark(self) -> None:
        shell("dmsetup message logged 0 mark step")

    def stop_recording(self) -> Log:
        shell(f"""
            umount {MOUNT_POINT}
            dmsetup --noudevsync remove logged
            losetup --detach-all
            btrfs device scan --forget  # or btrfs refuses an older state of the same disk
        """)
        return read_log(Path("/dev/shm/log"))

    def replay(self, batch: Batch) -> None:
        with open("/dev/shm/replayed", "r+b") as image:
            for offset, data in batch:
                os.pwrite(image.fileno(), data, offset)

    @contextlib.contextmanager
    def recovered(self) -> Iterator[None]:
        shell(f"""
            cp /dev/shm/replayed /dev/shm/disk
            mount -t {self.kind} -o loop /dev/shm/disk {MOUNT_POINT}
        """)
        yield
        shell(f"umount {MOUNT_POINT}")


def set_probes(probes: list[str]) -> None:
    """Trace calls in the guest's kernel. See Linux's trace/kprobetrace.rst."""
    if not TRACING.is_mount():
        shell(f"mount -t tracefs tracefs {TRACING}")
    for name, text in (
        ("set_event", ""),
        ("buffer_size_kb", "32768"),
        ("trace_options", "nocontext-info"),
        ("kprobe_events", "\n".join(probes)),
        ("events/kprobes/enable", "1"),
        ("trace", ""),
    ):
        (TRACING / name).write_text(text)


def take_trace() -> str:
    """Return the calls since the last time."""
    if "overrun: 0" not in (TRACING / "per_cpu/cpu0/stats").read_text().splitlines():
        raise RuntimeError("the kernel's trace has overflowed")
    text = (TRACING / "trace").read_text()
    (TRACING / "trace").write_text("")
    return text


class NandChip(Disk):
    """UBIFS on simulated NAND. Each programmed page and each erased block is a batch."""

    PROBES = (
        "p:erase nand_erase_op block=$arg2:u32",
        "p:program nand_prog_page_begin_op page=$arg2:u32",
    )
    # These run just before `program`. A line of the trace has room for only a part of a page.
    DATA_PROBES = tuple(
        f"p:data{start} nand_write_page_raw data{start}=+{start}($arg2):x64[64]"
        for start in range(0, PAGE_BYTES, 512)
    )

    def __init__(self) -> None:
        self.blocks: dict[int, Batch] = {}  # the replayed writes since each block was erased
        self.outdated: set[int] = set()  # the blocks in which the chip differs from the replay

    def start_recording(self) -> None:
        shell("modprobe nand")
        set_probes([*self.PROBES, *self.DATA_PROBES])
        shell(MAKE_UBIFS)

    def mark(self) -> None:
        (TRACING / "trace_marker").write_text("mark=step")

    def stop_recording(self) -> Log:
        log = self._unmount()
        set_probes([*self.PROBES])
        return log

    def _unmount(self) -> Log:
        """Unmount the file system, and return what it has written."""
        shell(f"umount {MOUNT_POINT}; ubidetach -m 0")
        log: Log = [[]]
        page = bytearray(PAGE_BYTES)
        for name, start, value in re.findall(r" ([a-z]+)(\d*)=(\S+)", take_trace()):
            if name == "data":
                words = (int(word, 16) for word in value.strip("{}").split(","))
                struct.pack_into("<64Q", page, int(start), *words)
            elif name == "page":
                log[-1].append([Write(int(value) * PAGE_BYTES, bytes(page))])
            elif name == "block":
                log[-1].append([Write(int(value) * ERASE_BLOCK_BYTES, b"")])
            else:
                log.append([])
        self.outdated = {write.offset // ERASE_BLOCK_BYTES for step in log for (write,) in step}
        return log

    def replay(self, batch: Batch) -> None:
        (write,) = batch
        block = write.offset // ERASE_BLOCK_BYTES
        self.blocks[block] = [*self.blocks[block], write] if write.data else []
        self.outdated.add(block)

    @contextlib.contextmanager
    def recovered(self) -> Iterator[None]:
        with open("/dev/mtd0", "r+b", buffering=0) as chip:
            for block in self.outdated:
                area = struct.pack("II", block * ERASE_BLOCK_BYTES, ERASE_BLOCK_BYTES)
                fcntl.ioctl(chip, MEMERASE, area)
                for offset, data in self.blocks[block]:
                    os.pwrite(chip.fileno(), data, offset)
        take_trace()
        shell(f"{ATTACH_UBI}; mount -t ubifs ubi0:data {MOUNT_POINT}")
        yield
        self._unmount()
