"""Real file systems in image files, mounted in a private namespace."""

import contextlib
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.mounts import Mounts, private_mounts
from support.servers import MEMORY, wait_until

FILE_SYSTEMS = ("ext4", "xfs", "btrfs")
IMAGE_BYTES = 320 << 20  # XFS needs 300 MB
FAILING_IMAGE_BYTES = 64 << 20
GROUP_BYTES = 12 << 20  # a failing disk's first block group has its journal, inodes and directories


class LoopDisk:
    """An image that is mounted at `point`."""

    def __init__(self, mounts: Mounts, image: Path, point: Path) -> None:
        self.mounts = mounts
        self.image = image
        self.point = point

    def mount(self) -> None:
        self.mounts.run("mount", "-o", "loop", self.image, self.point)

    def unmount(self) -> None:
        self.mounts.run("umount", self.point)

    def remount(self) -> None:
        """Empty the disk's cache, as a reboot does. Nobody may be using the disk."""
        self.unmount()
        self.mount()

    def lose_power(self) -> None:
        """Mount the disk again with only what has reached the image. Nobody may be using it."""
        image = self.mounts.inside(self.image)
        copy = image.with_name("copy")

        def copy_is_of_one_moment() -> bool:  # the kernel also writes on its own schedule
            before = image.stat().st_mtime_ns
            subprocess.run(["cp", "--sparse=always", image, copy], check=True)
            return image.stat().st_mtime_ns == before

        wait_until(copy_is_of_one_moment)
        self.unmount()
        copy.replace(image)
        self.mount()


class FailingDisk(LoopDisk):
    """An ext4 disk that can reject the contents of files, as a thin volume with a full pool does.

    Names and attributes still reach the disk, and `write` still succeeds. So only a flush reports
    the failure, and a file looks intact until `remount`. The pool is a tmpfs that holds the image.
    """

    def fail(self, after_bytes: int = 0) -> None:
        """Reject writes to the disk's free space, once it has accepted about `after_bytes`."""
        self.repair()
        self.mounts.run("fallocate", f"--length={GROUP_BYTES}", self.image)
        with contextlib.suppress(subprocess.CalledProcessError):  # it reports an earlier failure
            self.mounts.run("sync", "--file-system", self.point)
        self.mounts.run("fstrim", f"--offset={GROUP_BYTES}", self.point)
        used_bytes = shutil.disk_usage(self.mounts.inside(self.image.parent)).used
        self._resize_pool(used_bytes + after_bytes)

    def repair(self) -> None:
        """Accept all writes again. What the disk has rejected stays lost."""
        self._resize_pool(3 * FAILING_IMAGE_BYTES)  # `lose_power` needs room for a copy

    def hides_partial_writes(self) -> bool:
        """Return whether fsync succeeds although only a part of a file fits, as on Linux 6.18."""
        path = self.mounts.inside(self.point) / "probe"
        self.fail(after_bytes=4096)
        try:
            with path.open("wb", buffering=0) as file:
                file.write(b"x" * 3 * 4096)
                os.fsync(file.fileno())
        except OSError:
            return False
        finally:
            self.repair()
            path.unlink()
            self.remount()
        return True

    def _resize_pool(self, size_bytes: int) -> None:
        self.mounts.run("mount", "-o", f"remount,size={size_bytes}", self.image.parent)


def require_loop_devices(kind: str) -> None:
    """Skip the test unless it can make and mount this kind of file system."""
    if not shutil.which(f"mkfs.{kind}") or not os.access("/dev/loop-control", os.W_OK):
        pytest.skip(f"needs mkfs.{kind} and loop devices")


@contextlib.contextmanager
def loop_disk(kind: str, point: Path) -> Iterator[LoopDisk]:
    """Mount a new file system in a new namespace. Skips the test if that is impossible."""
    require_loop_devices(kind)
    has_memory = MEMORY and shutil.disk_usage(MEMORY).free > 4 * IMAGE_BYTES
    place = MEMORY if has_memory else None
    with tempfile.TemporaryDirectory(dir=place) as directory, private_mounts() as mounts:
        image = Path(directory, "image")
        with image.open("wb") as file:
            file.truncate(IMAGE_BYTES)
        options = ["-b", "4096"] if kind == "ext4" else []  # as on a disk of a usual size
        subprocess.run([f"mkfs.{kind}", "-q", *options, image], check=True, capture_output=True)
        point.mkdir(parents=True, exist_ok=True)
        disk = LoopDisk(mounts, image, point)
        disk.mount()
        yield disk


@contextlib.contextmanager
def failing_disk(point: Path) -> Iterator[FailingDisk]:
    """Like `loop_disk`, for a disk with about 50 MiB of room that works until you call `fail`."""
    require_loop_devices("ext4")
    with tempfile.TemporaryDirectory() as pool, private_mounts() as mounts:
        mounts.run("mount", "-t", "tmpfs", "-o", f"size={3 * FAILING_IMAGE_BYTES}", "pool", pool)
        image = Path(pool, "image")
        mounts.run("truncate", f"--size={FAILING_IMAGE_BYTES}", image)
        blocks = ["-b", 4096, "-g", GROUP_BYTES // 4096]
        inodes = ["-I", 1024, "-N", 2048]  # with room for an object's metadata
        journal = ["-J", "size=4,location=4M"]
        mounts.run("mkfs.ext4", "-q", *blocks, *inodes, *journal, "-E", "lazy_itable_init=0", image)
        point.mkdir(parents=True, exist_ok=True)
        disk = FailingDisk(mounts, image, point)
        disk.mount()
        yield disk
