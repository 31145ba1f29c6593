"""File systems on images in memory, whose power can fail."""

import ctypes
import fcntl
import os
import random
import struct
from pathlib import Path

from isolation import SCRATCH, run

IMAGES = SCRATCH / "images"
IMAGE_BYTES = 320 * 2**20  # XFS needs 300 MiB
PAGE_BYTES = 4096
MKFS = {
    "ext4": ("mkfs.ext4", "-q", "-T", "default"),  # the block size of a large disk
    "xfs": ("mkfs.xfs", "-q"),
    "btrfs": ("mkfs.btrfs", "-q", "--metadata=single"),
}
# From Linux's headers. ext4 and XFS have the same ioctl.
SHUTDOWN = 0x8004587D
WITHOUT_LOG_FLUSH = struct.pack("I", 2)
CACHESTAT = 451
WRITE_AND_WAIT = 7
LIBC = ctypes.CDLL(None, use_errno=True)


def dirty_pages(file: int, start: int = 0, length: int = 0) -> int:
    """Count the unwritten pages in a part of a file. Raises OSError before Linux 6.5."""
    counts = (ctypes.c_uint64 * 5)()
    if LIBC.syscall(CACHESTAT, file, (ctypes.c_uint64 * 2)(start, length), counts, 0):
        raise OSError(ctypes.get_errno(), "cachestat has failed")
    return int(counts[1])


def save_some_pages(file: int, chooser: random.Random, is_in_order: bool) -> None:
    offsets = range(0, os.fstat(file).st_size, PAGE_BYTES) if dirty_pages(file) else ()
    dirty = [offset for offset in offsets if dirty_pages(file, offset, PAGE_BYTES)]
    if is_in_order:
        saved = dirty[: chooser.randint(0, len(dirty))]
    else:
        saved = [offset for offset in dirty if chooser.random() < 0.7]
    for offset in saved:
        area = ctypes.c_int64(offset), ctypes.c_int64(PAGE_BYTES)
        LIBC.sync_file_range(file, *area, WRITE_AND_WAIT)


class Disk:
    """A new image. No method accepts a device, or an image that something else has made."""

    def __init__(self, name: str, kind: str, directory: Path | None = None) -> None:
        self.kind = kind
        self.directory = directory or SCRATCH / name
        self._image = IMAGES / f"{name}.img"
        # The image as the last two cuts have left it, before any recovery.
        self._copies = (IMAGES / f"{name}-last-cut.img", IMAGES / f"{name}-previous-cut.img")
        self._is_mounted = False
        self.format()

    def format(self) -> None:
        self._image.unlink(missing_ok=True)
        with open(self._image, "xb") as file:
            file.truncate(IMAGE_BYTES)
        run(*MKFS[self.kind], self._image)

    def mount(self) -> None:
        """With the option `loop`, the kernel frees the device when the mount ends (autoclear)."""
        if not self._is_mounted:
            self.directory.mkdir(parents=True, exist_ok=True)
            options = "loop" if self.kind == "xfs" else "loop,commit=120"  # see commit()
            run("mount", "-t", self.kind, "-o", options, self._image, self.directory)
            self._is_mounted = True

    def unmount(self) -> None:
        if self._is_mounted:
            run("umount", self.directory)
            self._is_mounted = False

    def commit(self) -> None:
        """Save everything, as the kernel does about twice a minute."""
        directory = self._open()
        LIBC.syncfs(directory)
        os.close(directory)

    def tear(self, chooser: random.Random, is_in_order: bool) -> None:
        """Save a part of each file's unwritten pages, as a cut during a flush does."""
        device = self.directory.stat().st_dev
        for parent, _, names in os.walk(self.directory):
            for name in names if os.stat(parent).st_dev == device else ():
                with open(f"{parent}/{name}", "rb", buffering=0) as file:
                    save_some_pages(file.fileno(), chooser, is_in_order)

    def flush_another_file(self) -> None:
        """Another application's flush saves the journal, with unflushed changes of zs3."""
        temporary = self.directory / ".zs3-tmp"  # in a bucket, any other file would be an object
        path = (temporary if temporary.is_dir() else self.directory) / ".neighbor"
        with open(path, "wb", buffering=0) as file:
            file.write(b"x")
            os.fsync(file)
        path.unlink()

    def cut(self) -> None:
        """Lose what has not been written, and unmount. No process may be using the disk."""
        last, previous = self._copies
        if last.exists():
            last.replace(previous)
        if self.kind == "btrfs":  # it has no ioctl for this, but it is idle
            self._copy_idle_image(last)
            self.unmount()
            self._image.unlink()
            run("cp", "--sparse=always", last, self._image)
        else:
            self._shut_down()
            self.unmount()
            run("cp", "--sparse=always", self._image, last)

    def _open(self) -> int:
        """Open the mount point. Raises RuntimeError unless this disk's image is mounted on it."""
        source = run("findmnt", "--noheadings", "--output=SOURCE", "--mountpoint", self.directory)
        backing = Path("/sys/block", Path(source.strip()).name, "loop/backing_file")
        if not backing.exists() or backing.read_text().strip() != str(self._image):
            raise RuntimeError(f"{self.directory} is not on the lab's image")
        return os.open(self.directory, os.O_RDONLY)

    def _shut_down(self) -> None:
        directory = self._open()
        try:
            fcntl.ioctl(directory, SHUTDOWN, WITHOUT_LOG_FLUSH)
        finally:
            os.close(directory)

    def _copy_idle_image(self, copy: Path) -> None:
        for _ in range(20):
            modified = self._image.stat().st_mtime_ns
            run("cp", "--sparse=always", self._image, copy)
            if self._image.stat().st_mtime_ns == modified:
                return
        raise RuntimeError(f"the kernel keeps writing to {self._image}")
