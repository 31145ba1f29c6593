"""Record the order of flushes and renames in this process."""

import os
import re
from pathlib import Path


class Steps(list):
    """The flushes and renames below a directory, such as "flush a.new" and "name a"."""

    def __init__(self, root):
        self.root = root
        self.sizes = []  # of the files, when they were flushed

    def note(self, verb, path):
        if Path(path).is_relative_to(self.root):  # or it is the work of a background thread
            name = os.path.relpath(path, self.root)
            self.append(f"{verb} " + re.sub(r"\d{8}T[^/]*|[0-9a-f]{16}[^/]*|\b\d+$", "*", name))
            if verb == "flush" and os.path.isfile(path):
                self.sizes.append(os.path.getsize(path))

    def fsync(self, file):
        self.note("flush", os.readlink(f"/proc/self/fd/{file}"))

    def rename(self, source, target, rename=os.rename):
        rename(source, target)
        self.note("name", target)

    def has(self, expected):
        """Return whether these steps were taken in this order, with any others between them."""
        rest = iter(self)
        return all(step in rest for step in expected.split(", "))


def record_steps(root, monkeypatch):
    """Replace the system's flushes and renames, and return their `Steps`."""
    steps = Steps(root)
    monkeypatch.setattr(os, "fsync", steps.fsync)
    monkeypatch.setattr(os, "sync", lambda: steps.append("flush everything"))
    monkeypatch.setattr(os, "rename", steps.rename)
    monkeypatch.setattr(os, "replace", steps.rename)
    return steps
