"""Real file systems in image files, mounted in a private namespace."""

from __future__ import annotations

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

    def lose_power(self) -> None:
        """Mount the disk again with only what has reached the image. Nobody may be using it."""
        copy = self.image.with_name("copy")

        def copy_is_of_one_moment() -> bool:  # the kernel also writes on its own schedule
            before = self.image.stat().st_mtime_ns
            subprocess.run(["cp", "--sparse=always", self.image, copy], check=True)
            return self.image.stat().st_mtime_ns == before

        wait_until(copy_is_of_one_moment)
        self.unmount()
        copy.replace(self.image)
        self.mount()


@contextlib.contextmanager
def loop_disk(kind: str, point: Path) -> Iterator[LoopDisk]:
    """Mount a new file system in a new namespace. Skips the test if that is impossible."""
    if not shutil.which(f"mkfs.{kind}") or not os.access("/dev/loop-control", os.W_OK):
        pytest.skip(f"needs mkfs.{kind} and loop devices")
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
