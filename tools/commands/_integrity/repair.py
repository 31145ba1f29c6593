"""Replace corrupted files with copies from the mirror's target, for `zs3 verify --repair`.

A copy is used only if it matches the local object's own ETag or checksum. The repaired file keeps
its metadata, version ID and date, so a repair is not a write: it creates no version and no event.
The corrupted file is moved aside, because it may be an edit that someone wants to keep.

If a client uploads the object during the repair, that upload stays.
"""

import contextlib
import functools
import secrets
import shutil
from collections.abc import Callable, Iterator

import zs3
from zs3 import os  # on Windows, this variant can rename a file that is open

from ..._remote.remote_errors import FAILURES, RemoteError, describe_error
from ..._remote.remote_responses import is_gzip
from ..._remote.remote_server import RemoteServer
from ..._remote.replaced_files import ReplacedFiles
from ..._remote.saved_locks import objects_of
from ...program import current
from ...program.extensions import BUNDLED_EXTENSIONS
from ...server.storage.store import ServerStore
from ...server.storage.versions import Version
from .stored_files import Result, StoredFile, identity, matches

MAX_CANDIDATES = 20  # how many of the target's versions to download for one file


class RepairError(Exception):
    """A file could not be repaired. The message says why."""


def require_owner(root: str) -> None:
    """Raise ValueError unless this user owns the server's files.

    A repair can create lock files, which the server could not open if they had another owner.
    """
    with contextlib.suppress(AttributeError, FileNotFoundError):  # Windows, or a new directory
        owner = os.stat(f"{root}/.locks").st_uid
        if owner != os.geteuid():
            raise ValueError(
                f"--repair must run as the server's user: put sudo -u '#{owner}' before the command"
            )


def open_for_repair(root: str, fsync: bool = False) -> zs3.FileStore:
    """Open a data directory whose buckets may need extensions. Raises OSError.

    The caller must not delete a version that Object Lock protects."""
    api = current.API.copy()
    api.extensions |= set(BUNDLED_EXTENSIONS)
    return ServerStore(root, fsync, api)


class Repairer:
    """Repairs the files of one data directory, also while a server uses it."""

    def __init__(
        self,
        store: zs3.FileStore,
        target: RemoteServer,
        replaced: ReplacedFiles,
        on_read: Callable[[int], None],
    ) -> None:
        """on_read(bytes) is called for each downloaded block."""
        self._store = store
        self._target = target
        self._replaced = replaced
        self._on_read = on_read

    def repair(self, file: StoredFile, found: Result) -> str:
        """Replace a corrupted file, and return its new path. Raises RepairError."""
        if found.expected is None or found.status is None:
            raise RepairError("there is no checksum with which to verify a copy")
        try:
            candidates = self._candidates(file, found.expected)
        except FAILURES as error:
            raise RepairError(describe_error(error)) from None
        if not candidates:
            raise RepairError("the mirror's target has no object with this key and size")
        reason = "no copy on the mirror's target matches the checksum"
        for candidate in candidates:
            try:
                if kept := self._try_copy(file, found.expected, found.status, candidate):
                    return kept
            except FAILURES as error:
                reason = describe_error(error)
                if not isinstance(error, RemoteError) or error.is_temporary:
                    break  # the other versions would fail too
        raise RepairError(reason)

    def _candidates(self, file: StoredFile, expected: zs3.ObjectInfo) -> list[Version]:
        """Return the target's versions that could have the right content, the likeliest first.

        The target has its own version IDs, and its ETags can differ for the same content.
        """
        try:
            versions = self._versions(file, include_noncurrent=True)
        except RemoteError as error:
            if not (error.is_unsupported or error.code == "AccessDenied"):
                raise
            versions = self._versions(file, include_noncurrent=False)
        if not versions and (unlisted := self._target.head(file.bucket, file.key)):
            versions = [Version(file.key, unlisted)]  # MinIO does not list a/b next to a
        fitting = [each for each in versions if each.info.size == expected.size]
        return sorted(fitting, key=lambda each: each.info.etag != expected.etag)[:MAX_CANDIDATES]

    def _versions(self, file: StoredFile, include_noncurrent: bool) -> list[Version]:
        listing = self._target.scan(file.bucket, file.key, versions=include_noncurrent)
        return objects_of(listing, file.key)

    def _try_copy(
        self,
        file: StoredFile,
        expected: zs3.ObjectInfo,
        corrupted: os.stat_result,
        candidate: Version,
    ) -> str:
        """Download a version. If it matches, return what _replace() returns. Raises FAILURES."""
        with self._temporary_file(file) as (path, descriptor):
            version = "" if candidate.is_latest else candidate.id
            size = 0
            etag = candidate.info.etag
            blocks = self._target.download(file.bucket, file.key, etag, version, is_gzip(expected))
            for block in blocks:
                size += len(block)
                if size > expected.size:
                    return ""
                zs3.write_all(descriptor, memoryview(block))
                self._on_read(len(block))
            os.fsync(descriptor)
            copy = zs3.FileContent(descriptor, os.fstat(descriptor))
            read = functools.partial(copy.chunks, 0, size)
            if size != expected.size or not matches(expected, read):
                return ""
            return self._replace(file, path, expected, corrupted)

    @contextlib.contextmanager
    def _temporary_file(self, file: StoredFile) -> Iterator[tuple[str, int]]:
        """Yield the path and the descriptor of a new file on the same disk as `file`."""
        files = self._store.files
        is_in_bucket = file.path.startswith(f"{files.root}/{file.bucket}/")
        directory = files.temp_folder(file.bucket) if is_in_bucket else f"{files.root}/.tmp"
        path = f"{directory}/repair-{secrets.token_hex(8)}"
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            yield path, descriptor
        finally:
            os.close(descriptor)
            zs3.discard(path)

    def _replace(
        self, file: StoredFile, copy: str, expected: zs3.ObjectInfo, corrupted: os.stat_result
    ) -> str:
        """Give a verified copy the file's metadata and place. Return the old file's new path."""
        with self._store.lock(file.bucket, file.key):  # it guards all versions of the key
            if not os.path.exists(file.path) or identity(os.stat(file.path)) != identity(corrupted):
                raise RepairError("a client has just replaced or deleted it; verify again")
            with contextlib.suppress(AttributeError, PermissionError):  # not a group of this user
                os.chown(copy, -1, corrupted.st_gid)
            shutil.copystat(file.path, copy)  # the mode, the times and the extended attributes
            if self._store.files.stat(copy, *file.place).etag != expected.etag:
                raise RepairError("its metadata could not be copied")
            zs3.sync(copy)
            kept = self._replaced.keep_file(file.path, file.bucket, file.key)
            os.rename(copy, file.path)
        zs3.sync(os.path.dirname(file.path))
        return kept
