"""Copy the objects of a bucket to another data directory, and verify each copy.

No existing file is ever changed, because several backups can share that file.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import itertools
import os
import stat
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import zs3

from ..._shared.formatting import object_name
from .._verify.files import Snapshot, State, StoredFile, compare
from .._verify.report import Tally
from .reader import ExactDirectory, OpenFile, Reader, Unreadable, open_file

MAX_PRINTED_LOSSES = 20


@dataclass
class Summary:
    """What a copy of a bucket contains."""

    objects: int = 0  # current versions
    versions: int = 0  # noncurrent versions
    with_metadata: int = 0  # the files that have a metadata record
    public: int = 0  # the objects and versions that have a public ACL of their own
    # The sum of a hash of each file's key, version, metadata and content. It doesn't depend on the
    # files' order, their paths, or where their metadata is stored.
    digest: int = 0


class ReadError(Exception):
    """The content of a file cannot be read. The other files are still copied."""


class WriteError(Exception):
    """The copy cannot be written, which ends the command."""


def write_error(error: OSError, directory: str) -> WriteError:
    """Return the error for a failed write to a directory."""
    advice = "Check its disk and its permissions"
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        advice = "Make room, or use a larger disk"
    return WriteError(f"cannot write to {error.filename or directory}: {error.strerror}. {advice}")


def blocks(snapshot: Snapshot) -> Iterator[bytes | memoryview]:
    """Yield a file's content. Raises ReadError."""
    try:
        yield from snapshot.content.chunks(0, snapshot.content.status.st_size)
    except OSError as error:
        raise ReadError(error.strerror) from None


def mode_of(snapshot: Snapshot) -> int:
    """Return the permissions for a file's copy, which its new owner must be able to read."""
    return snapshot.content.status.st_mode & 0o777 | stat.S_IRUSR


def looks_identical(original: Snapshot, copy: Snapshot) -> bool:
    """Return whether two files have the same date, permissions and metadata."""
    return (
        original.content.status.st_mtime_ns == copy.content.status.st_mtime_ns
        and mode_of(original) == mode_of(copy)
        and original.served == copy.served
    )


def has_changed(snapshot: Snapshot) -> bool:
    """Return whether another application has edited a file since it was opened."""
    then = snapshot.content.status
    now = os.fstat(snapshot.content.file)
    return (now.st_mtime_ns, now.st_size) != (then.st_mtime_ns, then.st_size)


def has_attribute(descriptor: int) -> bool:
    """Return whether a file has its metadata in an extended attribute, not in a sidecar file."""
    with contextlib.suppress(OSError):  # the disk has no attributes
        return zs3.XATTR in os.listxattr(descriptor)
    return False


def fingerprint(info: zs3.ObjectInfo) -> tuple[object, ...]:
    """Return what clients see of an object's metadata. Manifests depend on this format."""
    parts = [tuple(part) for part in info.parts]
    headers = sorted(info.headers.items())
    return info.size, info.etag, info.modified, headers, sorted(info.checksums.items()), parts


def served_record(snapshot: Snapshot) -> dict[str, object]:
    """Return the metadata with which a file is served, in the format of a sidecar file."""
    return snapshot.served.record() | {"mtime": snapshot.content.status.st_mtime_ns}


class Copier:
    """Fills the new directory `target` from `source`, and counts every file in `tally`.

    A file that is identical in one of the `earlier` backups becomes a hard link to that file."""

    def __init__(self, source: str, target: str, earlier: Sequence[str], tally: Tally) -> None:
        self._reader = Reader(source, tally.add_unreadable_directory)
        self.source = self._reader.directory
        self._target = ExactDirectory(target)
        self._earlier = [ExactDirectory(path) for path in earlier]
        self._tally = tally
        self._last_directory = ""  # it is known to exist
        self.written_bytes = 0
        self.stripped = 0  # the files that have lost their metadata since an earlier backup

    def copy_objects(self, bucket: str, summary: Summary) -> None:
        """Copy a bucket's objects and versions, and add them to `summary`.

        Raises WriteError, or OSError or BucketUnavailable for the source.
        """

        def is_done(key: str) -> bool:
            return bool(self._target.current_path(bucket, key) or self._target.saved(bucket, key))

        self._last_directory = ""
        self.source.disks.check(bucket, is_cached=False)
        try:
            self._make_directory(bucket)
        except OSError as error:
            raise write_error(error, self._target.root) from None
        for key, listed in self._reader.keys(bucket, is_done):
            try:
                for each in self._reader.files(bucket, key, listed):
                    self._add(each, summary)
            except OSError as error:  # the key's versions cannot be listed
                self._tally.add_unreadable_directory(str(error.filename), error.strerror or "")
        # If the disk has gone meanwhile, its files have looked deleted.
        self.source.disks.check(bucket, is_cached=False)

    def _add(self, original: OpenFile | Unreadable, summary: Summary) -> None:
        """Copy, verify and count a file. Raises WriteError."""
        file = original.file
        if isinstance(original, Unreadable):
            self._tally.add_file(file, State.UNREADABLE, original.reason)
            return
        name = file.path[len(self.source.root) + 1 :]
        if not original.record_text:
            self._look_for_metadata(original, name)
        try:
            copy = self._link(original, name) or self._write(original, name)
            with contextlib.closing(copy.snapshot.content):
                self._verify(original, copy, summary)
        except ReadError as error:
            self._tally.add_file(file, State.UNREADABLE, str(error))
        except OSError as error:
            raise write_error(error, self._target.root) from None

    def _verify(self, original: OpenFile, copy: OpenFile, summary: Summary) -> None:
        """Compare a copy with its checksum, and count it. Raises ReadError or WriteError."""
        file = original.file
        served = copy.snapshot.served
        state, reason, *_ = compare(copy.snapshot, self._tally.add_bytes)
        is_suspect = state is State.CORRUPTED and not has_changed(original.snapshot)
        if is_suspect and compare(original.snapshot, self._tally.add_bytes).state is State.INTACT:
            raise WriteError(f"the copy {copy.file.path} is corrupted. Check its disk")
        name = os.path.basename(file.path) if file.version else ""
        digest = hashlib.sha256(ascii((file.key, name, fingerprint(served))).encode())
        if state is not State.INTACT:  # or else the checksum in the metadata covers the content
            for block in blocks(copy.snapshot):
                digest.update(block)
                self._tally.add_bytes(len(block))
        summary.digest = (summary.digest + int.from_bytes(digest.digest(), "big")) % 2**256
        summary.with_metadata += bool(copy.record_text)
        if name.endswith("m"):  # a delete marker
            return
        summary.versions += bool(name)
        summary.objects += not name
        summary.public += served.headers.get(zs3.ACL, "").startswith("public")
        self._tally.add_file(file, state, "" if state is State.EDITED else reason)

    def _earlier_copies(self, file: StoredFile, name: str) -> Iterator[OpenFile]:
        """Yield the copies of a file in the earlier backups. The caller closes them."""
        for backup in self._earlier:
            path = f"{backup.root}/{name}"
            try:
                old = open_file(backup, StoredFile(*file[:3], path, file.place))
            except OSError:  # the file is new, or its copy is unreadable
                continue
            yield old

    def _look_for_metadata(self, original: OpenFile, name: str) -> None:
        """Report a file without metadata if an earlier backup has metadata for the same content."""
        file = original.file
        for old in self._earlier_copies(file, name):
            with contextlib.closing(old.snapshot.content):
                if old.snapshot.record and self._has_same_content(original, old):
                    self.stripped += 1
                    if self.stripped <= MAX_PRINTED_LOSSES:
                        shown = object_name(file.bucket, file.key, file.version)
                        self._tally.progress.say(f"lost its metadata: {shown}")
                    return

    def _has_same_content(self, original: OpenFile, old: OpenFile) -> bool:
        """Compare two files byte by byte. An unreadable file differs from every file."""
        if original.snapshot.content.status.st_size != old.snapshot.content.status.st_size:
            return False
        with contextlib.suppress(ReadError):
            for block, other in itertools.zip_longest(
                blocks(original.snapshot), blocks(old.snapshot)
            ):
                if block != other:
                    return False
                self._tally.progress.update()
            return True
        return False

    def _link(self, original: OpenFile, name: str) -> OpenFile | None:
        """Link to an earlier backup's identical file, and return that file open, or else None."""
        for old in self._earlier_copies(original.file, name):
            is_identical = looks_identical(original.snapshot, old.snapshot)
            if is_identical and self._has_same_content(original, old):
                # If the link fails, as it does if the file has too many links, the file is copied.
                with contextlib.suppress(OSError):
                    self._make_directory(name.rpartition("/")[0])
                    os.link(old.file.path, f"{self._target.root}/{name}")
                    break
            old.snapshot.content.close()
        else:
            return None
        if old.record_text and not has_attribute(old.snapshot.content.file):
            self._write_sidecar(original)
        return old

    def _write(self, original: OpenFile, name: str) -> OpenFile:
        """Copy a file, and return the copy open. Raises ReadError, WriteError or OSError."""
        file, snapshot, text = original
        path, descriptor = self._create(file, name)
        try:
            for block in blocks(snapshot):
                zs3.write_all(descriptor, memoryview(block))
                self.written_bytes += len(block)
                self._tally.progress.update()
            if text:
                self._write_metadata(original, descriptor)
            os.chmod(descriptor, mode_of(snapshot))
            # A file that was edited meanwhile gets its new date, so that it doesn't look corrupted.
            os.utime(descriptor, ns=(os.fstat(snapshot.content.file).st_mtime_ns,) * 2)
        except ReadError:
            os.unlink(path)
            raise
        finally:
            os.close(descriptor)
        copy = open_file(self._target, file._replace(path=path))
        if copy.snapshot.served != snapshot.served and not has_changed(snapshot):
            copy.snapshot.content.close()
            raise WriteError(f"the copy {path} has lost its size, date or metadata. Check its disk")
        return copy

    def _create(self, file: StoredFile, name: str) -> tuple[str, int]:
        """Create an empty file, and return its path and its descriptor. Raises OSError."""
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
        path = f"{self._target.root}/{name}"
        try:
            self._make_directory(name.rpartition("/")[0])
            return path, os.open(path, flags, 0o600)
        except (FileExistsError, NotADirectoryError):  # the key a has made way for a/b meanwhile
            place = f".keys/{file.bucket}"
            path = f"{self._target.directory(place)}/{self._target.encoded(place, file.key)}"
            os.makedirs(os.path.dirname(path), 0o700, exist_ok=True)
            return path, os.open(path, flags, 0o600)

    def _write_metadata(self, original: OpenFile, descriptor: int) -> None:
        """Store a file's metadata with its copy. Raises OSError."""
        content, record, served = original.snapshot
        text = original.record_text
        if served.is_foreign and record and record.mtime_ns == content.status.st_mtime_ns:
            # Only the original's ctime may tell this edit from a truncation; see may_hide_edit.
            text = zs3.json_text(served_record(original.snapshot)).encode()
        try:
            os.setxattr(descriptor, zs3.XATTR, text)
        except OSError:  # the disk has no attributes, or no room for this one
            self._write_sidecar(original)

    def _write_sidecar(self, original: OpenFile) -> None:
        path = self._target.sidecar_path(*original.file.place)
        os.makedirs(os.path.dirname(path), 0o700, exist_ok=True)
        with open(path, "w", encoding="utf-8") as sidecar:
            sidecar.write(zs3.json_text([served_record(original.snapshot)]))

    def _make_directory(self, name: str) -> None:
        """Create a directory and its parents, each as private as in the source. Raises OSError."""
        if name == self._last_directory:
            return
        missing = []
        parent = name
        while parent and not os.path.isdir(f"{self._target.root}/{parent}"):
            missing.append(parent)
            parent = os.path.dirname(parent)
        for each in reversed(missing):
            os.mkdir(f"{self._target.root}/{each}", 0o700)
            with contextlib.suppress(OSError):  # it has just been deleted, so it stays private
                mode = stat.S_IMODE(os.stat(f"{self.source.root}/{each}/").st_mode)
                os.chmod(f"{self._target.root}/{each}", mode | stat.S_IRWXU)
        self._last_directory = name
