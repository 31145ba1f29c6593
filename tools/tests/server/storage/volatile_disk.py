"""A disk that keeps only what was flushed, and can hold a request before any of its flushes."""

import contextlib
import os
import threading

import zs3


class VolatileDisk(contextlib.ExitStack):
    """Takes the place of fsync. As in POSIX, a flush covers one file, or one directory's names."""

    def __init__(self, root, patch):
        super().__init__()
        self.root = root
        self.directories = {}  # an inode -> its flushed entries
        self.files = {}  # an inode -> its flushed content, date and metadata record
        self.flushes_until_hold = -1
        self.is_holding = threading.Event()
        self.may_continue = threading.Event()
        self.pinned = set()
        patch.setattr(os, "fsync", self.fsync)

    def fsync(self, file):
        path = f"/proc/self/fd/{file}"
        if not os.readlink(path).startswith(str(self.root)) or "/.locks" in os.readlink(path):
            return
        self.flushes_until_hold -= 1
        if self.flushes_until_hold == -1:
            self.is_holding.set()
            self.may_continue.wait()
        status = os.stat(path)
        self.pin(path)
        if os.path.isdir(path):
            entries = list(os.scandir(path))
            self.directories[status.st_ino] = {
                entry.name: (entry.inode(), entry.is_dir()) for entry in entries
            }
            for entry in entries:
                self.pin(entry.path)
        else:
            record = os.getxattr(path, zs3.XATTR) if zs3.XATTR in os.listxattr(path) else b""
            with open(path, "rb") as content:
                self.files[status.st_ino] = content.read(), status.st_mtime_ns, record

    def pin(self, path):
        """Keep a file open, so that no other file gets its inode."""
        with contextlib.suppress(FileNotFoundError):  # another request has just removed it
            if (inode := os.stat(path).st_ino) not in self.pinned:
                self.callback(os.close, os.open(path, os.O_PATH))
                self.pinned.add(inode)

    def copy_after_power_failure(self, target, inode=None):
        """Fill the directory `target` with what a power failure would leave."""
        entries = self.directories.get(inode or self.root.stat().st_ino, {})
        for name, (child, is_directory) in entries.items():
            path = target / name
            if is_directory:
                path.mkdir(exist_ok=True)
                self.copy_after_power_failure(path, child)
                continue
            content, date, record = self.files.get(child, (b"", 0, b""))
            path.write_bytes(content)
            if record:
                os.setxattr(path, zs3.XATTR, record)
            os.utime(path, ns=(date, date))
