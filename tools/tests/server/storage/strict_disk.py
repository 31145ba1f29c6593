"""A model of a disk that saves only what POSIX requires: a flush covers one file, or one directory.

It follows each file through its renames and links."""

import collections
import os
import re

from tools.tests.server.storage.traces import FILE_CHANGES


class StrictDisk:
    def __init__(self, existing):
        # Each path's unflushed changes: a name in it, or "" for itself, and what has happened.
        # The links to one file share their set.
        self.pending = collections.defaultdict(set, {str(path): set() for path in existing})

    def apply(self, call):
        path = call.paths[-1]
        if call.kind in FILE_CHANGES:
            attribute = re.findall(r'xattr\([^,]*, "([^"]*)"', call.text)
            self.pending[path].add(("", " ".join([call.kind, *attribute])))
        elif call.kind == "flush":
            self.pending[path].clear()
        elif call.kind == "syncfs":
            self.take_pending()
        elif call.kind == "link":
            self.pending[path] = self.pending[call.paths[0]]
            self.change_name(path, "link")
        elif call.kind == "rename":
            self.rename(*call.paths)
        elif call.kind == "remove":
            self.remove(path, "rmdir" if re.search("^rmdir|AT_REMOVEDIR", call.text) else "unlink")
        elif path not in self.pending:
            self.pending[path] = set()
            self.change_name(path, call.kind)
        elif "O_TRUNC" in call.text:
            self.pending[path].add(("", "write"))

    def change_name(self, path, how, below=""):
        directory, name = os.path.split(path)
        self.pending[directory].add((name + below, how))

    def rename(self, source, target):
        changes = self.pending[source]
        moved = {(name, f"{how.partition(',')[0]}, then renamed") for name, how in changes}
        changes.clear()
        changes.update(moved)
        for path in [path for path in self.pending if f"{path}/".startswith(f"{source}/")]:
            self.pending[target + path.removeprefix(source)] = self.pending.pop(path)
        self.change_name(source, "rename away")
        self.change_name(target, "rename")

    def remove(self, path, how):
        self.change_name(path, how)
        for name, earlier in self.pending.pop(path, ()):
            if name:  # a removed directory can come back with its entries
                self.change_name(path, earlier, f"/{name}")

    def take_pending(self):
        """Return the unflushed changes as "PATH: WHAT", and forget them."""
        found = {
            f"{os.path.join(path, name).rstrip('/')}: {how}"
            for path, changes in self.pending.items()
            for name, how in changes
        }
        for changes in self.pending.values():
            changes.clear()
        return found


def unflushed_changes(calls, existing=()):
    """Return what was unflushed at any successful response, or when the program ended."""
    assert any(call.kind == "flush" for call in calls)
    disk = StrictDisk(existing)
    found = set()
    for call in calls:
        if call.kind == "send":
            found |= disk.take_pending()
        else:
            disk.apply(call)
    return found | disk.take_pending()
