"""Let this process take its temporary directory for another kind of file system.

tools/dev/check_nas.py checks the same rules on real ZFS."""

import contextlib
import os
import re
from pathlib import Path

import zs3
from support.patches import patch_zs3


def mount_as(patch, kind, table):
    """Make the table of mounts call every file system `kind`. It is copied to the path `table`."""
    text = Path("/proc/self/mountinfo").read_text()
    device = table.parent.stat().st_dev  # the table lacks the device of a btrfs subvolume
    text += f"0 0 {os.major(device)}:{os.minor(device)} / /nowhere rw - any any rw\n"
    table.write_text(re.sub(r" - \S+ ", f" - {kind} ", text))
    patch_zs3(patch, "MOUNTINFO", str(table))
    zs3.syncfs_devices.cache_clear()


def add_snapshot(directory, name=".zfs"):
    """Create a control directory, whose snapshot `old` has the file `gone`, and return it."""
    control = directory / name
    (control / "snapshot/old").mkdir(parents=True)
    (control / "snapshot/old/gone").write_text("deleted")
    (control / "snapshot/empty").mkdir()
    return control


def make_dataset(patch, directory):
    """Make a directory the only dataset, with snapdir=visible, and return its .zfs."""
    control = add_snapshot(directory)
    patch.setattr(zs3, "ZFS_CONTROL_INODES", [control.stat().st_ino])
    return control


def change_listings(patch, change):
    """Let change(directory, entries), which may raise an error, decide what a directory lists."""
    scandir = os.scandir

    class Entries(contextlib.AbstractContextManager):
        def __init__(self, path):
            with scandir(path) as entries:
                self.entries = iter(change(str(path).rstrip("/"), list(entries)))

        def __iter__(self):
            return self

        def __next__(self):
            return next(self.entries)

        def close(self, *_):
            pass

        __exit__ = close

    patch.setattr(os, "scandir", Entries)
