"""Copy the objects of a bucket to another data directory, and verify each copy.

No existing file is ever changed, because several backups can share that file.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import hashlib
import json
import os
import stat
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import zs3

from ..._shared.formatting import object_name
from .._shared.stored_files import (
    OpenFile,
    Snapshot,
    State,
    StoredFile,
    compare,
    new_md5,
    open_file,
)
from .._verify.report import Tally
from .reader import ExactDirectory, Reader, Unreadable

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
        and mode_of(original) == copy.content.status.st_mode & 0o7777
        and (original.served is copy.served or original.served == copy.served)
    )


def has_changed(snapshot: Snapshot) -> bool:
    """Return whether another application has edited a file since it was opened."""
    then = snapshot.content.status
    now = os.fstat(snapshot.content.file)
    return (now.st_mtime_ns, now.st_size) != (then.st_mtime_ns, then.st_size)


def fingerprint(snapshot: Snapshot, name: str) -> bytes:
    """Return what clients see of a version, except its content. Manifests depend on this format."""
    info = snapshot.served
    text = f"{info.key}\0{name} {snapshot.content.status.st_mtime_ns} {info.size} {info.etag}"
    if info.headers or info.checksums or info.parts:
        text += json.dumps([info.headers, info.checksums, info.parts], sort_keys=True)
    return text.encode()


def served_record(snapshot: Snapshot) -> dict[str, object]:
    """Return the metadata with which a file is served, in the format of a sidecar file."""
    return snapshot.served.record() | {"mtime": snapshot.content.status.st_mtime_ns}


def open_copy(backup: ExactDirectory, original: OpenFile, name: str) -> OpenFile | None:
    """Open a file's copy in an earlier backup. Return None if that is missing or unreadable."""
    bucket, key, version, _, place = original.file
    copy = StoredFile(bucket, key, version, f"{backup.root}/{name}", place)
    try:
        return open_file(backup, copy, like=original)
    except OSError:
        return None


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
        add = functools.partial(self._add, summary)
        for current in self._reader.keys(bucket, is_done):
            try:
                self._reader.visit(current, add)
            except OSError as error:  # the key's versions cannot be listed
                self._tally.add_unreadable_directory(str(error.filename), error.strerror or "")
        # If the disk has gone meanwhile, its files have looked deleted.
        self.source.disks.check(bucket, is_cached=False)

    def _add(self, summary: Summary, original: OpenFile | Unreadable) -> None:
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
            try:
                self._verify(original, copy, summary)
            finally:
                copy.snapshot.content.close()
        except ReadError as error:
            self._tally.add_file(file, State.UNREADABLE, str(error))
        except OSError as error:
            raise write_error(error, self._target.root) from None

    def _verify(self, original: OpenFile, copy: OpenFile, summary: Summary) -> None:
        """Compare a copy with its checksum, and count it. Raises ReadError or WriteError."""
        file = original.file
        served = copy.snapshot.served
        state, reason = self._check(copy.snapshot)
        is_suspect = state is State.CORRUPTED and not has_changed(original.snapshot)
        if is_suspect and compare(original.snapshot, self._tally.add_bytes).state is State.INTACT:
            raise WriteError(f"the copy {copy.file.path} is corrupted. Check its disk")
        name = os.path.basename(file.path) if file.version else ""
        digest = hashlib.sha256(fingerprint(copy.snapshot, name))
        if state is not State.INTACT or served.is_foreign:  # or else its ETag covers the content
            for block in blocks(copy.snapshot):
                digest.update(block)
                self._tally.add_bytes(len(block))
        summary.digest = (summary.digest + int.from_bytes(digest.digest(), "big")) % 2**256
        summary.with_metadata += bool(copy.record_text)
        if name.endswith("m"):  # a delete marker
            return
        summary.versions += bool(name)
        summary.objects += not name
        if zs3.ACL in served.headers:
            summary.public += served.headers[zs3.ACL].startswith("public")
        self._tally.add_file(file, state, "" if state is State.EDITED else reason)

    def _check(self, snapshot: Snapshot) -> tuple[State, str]:
        """Like compare(), but quicker for a small file that has the MD5 in its ETag."""
        content, _, served = snapshot
        size = content.status.st_size
        if size == served.size <= zs3.BLOCK_BYTES and zs3.LOST_RECORD not in served.headers:
            try:
                if new_md5(os.pread(content.file, size, 0)).hexdigest() == served.etag:
                    self._tally.add_bytes(size)
                    return State.INTACT, ""
            except OSError:
                pass  # compare() reports the error
        state, reason, _, _ = compare(snapshot, self._tally.add_bytes)
        return state, reason

    def _look_for_metadata(self, original: OpenFile, name: str) -> None:
        """Report a file without metadata if an earlier backup has metadata for the same content."""
        for backup in self._earlier:
            if not (old := open_copy(backup, original, name)):
                continue
            with contextlib.closing(old.snapshot.content):
                if old.snapshot.record and self._has_same_content(original, old):
                    self.stripped += 1
                    if self.stripped <= MAX_PRINTED_LOSSES:
                        shown = object_name(*original.file[:3])
                        self._tally.progress.say(f"lost its metadata: {shown}")
                    return

    def _has_same_content(self, original: OpenFile, old: OpenFile) -> bool:
        """Compare two files byte by byte. An unreadable file differs from every file."""
        first = original.snapshot.content
        second = old.snapshot.content
        size = first.status.st_size
        if size != second.status.st_size:
            return False
        try:
            for start in range(0, size, zs3.BLOCK_BYTES):
                length = min(size - start, zs3.BLOCK_BYTES)
                block = os.pread(first.file, length, start)
                if len(block) != length or block != os.pread(second.file, length, start):
                    return False
                if start:
                    self._tally.progress.update()
        except OSError:
            return False
        return True

    def _link(self, original: OpenFile, name: str) -> OpenFile | None:
        """Link to an earlier backup's identical file, and return that file open, or else None."""
        for backup in self._earlier:
            if not (old := open_copy(backup, original, name)):
                continue
            is_alike = looks_identical(original.snapshot, old.snapshot)
            if is_alike and self._has_same_content(original, old):
                if self._add_link(old, name):
                    return old
            elif is_alike and compare(old.snapshot, self._tally.add_bytes).state is State.CORRUPTED:
                self._tally.progress.say(f"corrupted in an earlier backup: {old.file.path}")
            old.snapshot.content.close()
        return None

    def _add_link(self, old: OpenFile, name: str) -> bool:
        """Return false if the link fails, as for a file with too many links. Raises OSError."""
        try:
            self._make_directory(name.rpartition("/")[0])
            os.link(old.file.path, f"{self._target.root}/{name}")
        except OSError:
            return False
        if old.record_text and not old.has_attribute:
            self._write_sidecar(old)
        return True

    def _write(self, original: OpenFile, name: str) -> OpenFile:
        """Copy a file, and return the copy open. Raises ReadError, WriteError or OSError."""
        file, snapshot, text, _ = original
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
            if file.version:
                raise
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
