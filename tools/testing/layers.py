"""The server's side of seeds.py: saves what a fixture has changed, and restores it.

A layer is a directory with one fixture's changes to the data directory. It outlives the server,
which a marker can restart. Layers are stacked like the layers of a container image.

Restoring compares the data directory with the stack, and touches only the paths that differ. It
never follows a symbolic link. A file is copied only if a test has changed it: an unchanged file
that the next test must not see is moved into its layer, and moved back later. Hard links would not
do, because tagging an object changes its file in place.

Fixtures often leave mocks for common file functions in place, so this module imports the real
functions by name.
"""

import contextlib
import os
import re
from collections.abc import Collection, Iterator, Sequence
from json import dumps, loads
from os import access, chmod, mkdir, replace, stat, utime
from os.path import dirname
from secrets import token_hex
from shutil import copyfileobj, rmtree
from typing import Any, NamedTuple

import zs3

from ..server.api import api_of
from ..server.stages import RESET

# The hidden directories with state that a client can store. The others hold locks and queues.
AREAS = (".disks", ".keys", ".meta", ".uploads", ".users", ".versions")
SETTINGS_PATH = re.compile(r"\.meta/[^/]+/created")
MANIFEST = "manifest.json"
real_open = open


class Entry(NamedTuple):
    """What is at a path of the data directory.

    kind        value
    directory
    link        its target
    file        its fingerprint
    saved       the path of the file's copy in a layer
    settings    a bucket's configuration; in a layer, only the changes, with None for a deletion
    absent      (only in a layer: the fixture has deleted the path)
    """

    kind: str
    value: Any = None
    created_ns: int = 0  # with settings: the bucket's creation date


DIRECTORY = Entry("directory")
ABSENT = Entry("absent")
type Tree = dict[str, Entry]  # by relative path, with slashes


class State(NamedTuple):
    """The state of a server, or the changes of a layer."""

    tree: Tree
    skips: dict[str, float]  # the effect of advance(): see Settings.skips


def parents(path: str) -> Iterator[str]:
    while path := dirname(path):
        yield path


def fingerprint(path: str) -> tuple[object, ...]:
    """Return a value that changes with a file. Its times alone are too coarse for quick tests."""
    status = stat(path)
    metadata = b""
    with contextlib.suppress(AttributeError, OSError):  # it has none, or a sidecar file
        metadata = os.getxattr(path, zs3.XATTR)
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns, metadata


def settings_in(tree: Tree, path: str) -> dict[str, str]:
    entry = tree.get(path, ABSENT)
    return entry.value if entry.kind == "settings" else {}


def changed_keys(before: dict[str, Any], after: dict[str, Any]) -> set[str]:
    return {key for key in before.keys() | after.keys() if before.get(key) != after.get(key)}


def copy_file(source: str, target: str) -> None:
    """Like shutil.copy2, which would call a fixture's mock of open() or os.stat()."""
    with real_open(source, "rb") as original, real_open(target, "wb") as copy:
        copyfileobj(original, copy)
    attributes = [name for name in zs3.attribute_names(source) if name.startswith("user.")]
    for name in attributes:
        os.setxattr(target, name, os.getxattr(source, name))
    status = stat(source)
    utime(target, ns=(status.st_atime_ns, status.st_mtime_ns))
    chmod(target, status.st_mode)


def write_json(path: str, value: object) -> None:
    """Write a file without pathlib, which the fixture that is being saved may have patched."""
    with real_open(path, "w", encoding="ascii") as file:
        file.write(dumps(value))


def read_layer(layer: str) -> State:
    with real_open(f"{layer}/{MANIFEST}", "rb") as file:
        tree, skips = loads(file.read())
    return State({path: Entry(*fields) for path, fields in tree.items()}, skips)


def stack(layers: Sequence[str]) -> State:
    """Return the state that these layers add up to. Later layers take precedence."""
    tree: Tree = {}
    skips: dict[str, float] = {}
    for layer in map(read_layer, layers):
        skips |= layer.skips
        for path, entry in layer.tree.items():
            if entry.kind == "settings":
                merged = settings_in(tree, path) | entry.value
                kept = {name: text for name, text in merged.items() if text is not None}
                tree[path] = entry._replace(value=kept)
            else:
                tree[path] = entry
    # A directory may have been created by a layer that is not among these.
    needed = {parent for path in tree if tree[path] != ABSENT for parent in parents(path)}
    return State(tree | dict.fromkeys(needed, DIRECTORY), skips)


class ServerTree:
    """The files of a test server."""

    def __init__(self, root: str) -> None:
        self.root = root
        self._saved: dict[str, tuple[object, Entry]] = {}  # a path -> its fingerprint and its copy

    def scan(self) -> Tree:
        """Return the buckets and their hidden state."""
        tree: Tree = {}
        prefixes = [""]
        for prefix in prefixes:
            # A thread that a test has left behind may be deleting objects.
            with contextlib.suppress(FileNotFoundError):
                for found in list(os.scandir(f"{self.root}/{prefix}")):
                    path = prefix + found.name
                    is_wanted = prefix or path in AREAS or zs3.is_bucket_name(path)
                    if is_wanted and path != zs3.PLUS_MARK:
                        tree[path] = self._describe(path, found)
                        if tree[path] is DIRECTORY:
                            prefixes.append(f"{path}/")
        return tree

    def _describe(self, path: str, found: os.DirEntry[str]) -> Entry:
        try:
            if found.is_symlink():
                return Entry("link", os.readlink(found))
            if found.is_dir():
                return DIRECTORY
            if SETTINGS_PATH.fullmatch(path):
                # A test may have corrupted the file, or replaced open() with a mock.
                with contextlib.suppress(zs3.S3Error, TypeError):
                    settings = dict(zs3.read_settings(found.path))
                    return Entry("settings", settings, found.stat().st_mtime_ns)
            current = fingerprint(found.path)
        except FileNotFoundError:  # it was deleted during the scan
            return ABSENT
        known, saved = self._saved.get(path, (None, ABSENT))
        return saved if known == current else Entry("file", current)

    def save(self, path: str, copy: str) -> Entry:
        """Copy a file into a layer."""
        source = f"{self.root}/{path}"
        try:
            self._saved[path] = fingerprint(source), Entry("saved", copy)
            copy_file(source, copy)
        except FileNotFoundError:  # it was deleted since the scan
            return ABSENT
        return Entry("saved", copy)

    def change_to(self, wanted: Tree, only: Collection[str] | None = None) -> None:
        """Make all paths, or `only` some, as they are in `wanted`."""
        found = self.scan()
        paths = sorted(path for path in changed_keys(found, wanted) if only is None or path in only)
        for path in reversed(paths):
            if path not in AREAS:
                with contextlib.suppress(FileNotFoundError):  # it was deleted since the scan
                    self._remove(path, found.get(path, ABSENT))
        # Directories come first, or the server could take a bucket with settings for removed.
        for path in sorted(paths, key=lambda path: wanted.get(path) != DIRECTORY):
            self._create(path, wanted.get(path, ABSENT))

    def _remove(self, path: str, entry: Entry) -> None:
        target = f"{self.root}/{path}"
        self._saved.pop(path, None)
        if entry == DIRECTORY:
            rmtree(target, ignore_errors=True)  # an upload may be finishing in it
        elif entry.kind == "saved" and access(entry.value, os.F_OK):
            replace(target, f"{entry.value}.spare")
        elif entry != ABSENT:
            os.unlink(target)

    def _create(self, path: str, entry: Entry) -> None:
        target = f"{self.root}/{path}"
        if entry == DIRECTORY:
            with contextlib.suppress(FileExistsError):  # the server has created it
                mkdir(target)
        elif entry.kind == "link":
            os.symlink(entry.value, target)
        elif entry.kind == "settings":
            write_json(target, entry.value)
            utime(target, ns=(entry.created_ns, entry.created_ns))
        elif entry.kind == "saved":
            spare = f"{entry.value}.spare"
            if not access(spare, os.F_OK):
                copy_file(entry.value, spare)
            replace(spare, target)
            self._saved[path] = fingerprint(target), entry


class Layers:
    """The methods that seeds.py calls. They take and return JSON."""

    def __init__(self, service: zs3.Service) -> None:
        self._service = service
        self._files = ServerTree(str(service.settings.options["data_dir"]))
        self._marks: list[State] = []  # a fixture can request another during its setup
        self._last_stack: tuple[list[str], State] = [], stack([])

    def are_supported(self) -> bool:
        """Return False on a cluster node, and while pyfakefs hides the data directory."""
        # The imported access() is the real function, which would not notice pyfakefs.
        return bool(self._service.store.local_files) and os.access(self._files.root, os.F_OK)

    def _state(self) -> State:
        return State(self._files.scan(), dict(self._service.settings.skips))

    def mark(self) -> None:
        """Remember the state for the next call of save()."""
        self._marks.append(self._state())

    def save(self, needed_buckets: list[str]) -> str | None:
        """Return a new layer with the changes since mark(), or None if it would be empty.

        The layer also has `needed_buckets`, even if they existed before.
        """
        before = self._marks.pop()
        if not self.are_supported():
            return None
        after = self._state()
        paths = changed_keys(before.tree, after.tree)
        touched = {name for path in paths for name in path.split("/")[: 2 if path[0] == "." else 1]}
        for bucket in touched.union(needed_buckets):
            paths |= {bucket, f".meta/{bucket}/created"} & after.tree.keys()
        skips = dict(after.skips.items() - before.skips.items())
        if not (paths or skips):
            return None
        layer = f"{dirname(self._files.root)}/zs3-layer-{token_hex(8)}"
        mkdir(layer, 0o700)
        tree = {path: after.tree.get(path, ABSENT) for path in paths}
        for number, (path, entry) in enumerate(tree.items()):
            if entry.kind in ("file", "saved"):
                tree[path] = self._files.save(path, f"{layer}/{number}")
            elif entry.kind == "settings":
                names = changed_keys(settings_in(before.tree, path), entry.value)
                tree[path] = entry._replace(value={name: entry.value.get(name) for name in names})
        write_json(f"{layer}/{MANIFEST}", [tree, skips])
        return layer

    def restore(self, layers: list[str]) -> bool:
        """Reset the server to these layers. Return whether its clock is then ahead."""
        settings = self._service.settings
        if self._last_stack[0] != layers:
            self._last_stack = layers, stack(layers)
        wanted = self._last_stack[1]
        for run in api_of(settings).steps_of(RESET):
            run(self._service)
        settings.skips.clear()
        self._change_to(wanted)
        for bucket in settings.options["bucket"]:
            if bucket not in wanted.tree:
                self._service.store.create_bucket(bucket)
        return bool(settings.skips)

    def add(self, layers: list[str], new: str) -> bool:
        """Like restore(), but leave alone what the layer `new` does not have."""
        wanted = stack(layers)
        only = stack([new]).tree.keys()
        found = self._files.scan()
        for path, entry in read_layer(new).tree.items():
            if entry.kind == "settings" == wanted.tree[path].kind:  # keep the test's own settings
                own = settings_in(found, path)
                kept = {name: own[name] for name in own.keys() - entry.value.keys()}
                wanted.tree[path].value.update(kept)
        self._change_to(wanted, only)
        return bool(self._service.settings.skips)

    def _change_to(self, wanted: State, only: Collection[str] | None = None) -> None:
        settings = self._service.settings
        self._files.change_to(wanted.tree, only)
        settings.skips.update(wanted.skips)
        if files := self._service.store.local_files:
            files.skipped_ns = int(settings.skipped() * 1e9)
        zs3.forget_buckets()
