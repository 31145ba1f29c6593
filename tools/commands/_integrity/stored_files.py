"""Find the files of a data directory and compare them with their checksums.

Nothing here writes, and no lock is held while content is read, so a server can keep running. That
works because the server never changes a file's content: it renames a new file into place.
"""

import base64
import contextlib
import enum
import errno
import functools
import hashlib
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

import zs3
from zs3 import (
    VersionName,
    os,  # on Windows, this variant lets the server replace a file that is open here
)

from ...server.storage.version_names import NAME_FORM
from ...server.storage.version_reads import FileVersions
from ...server.storage.versioned_files import VersionedFiles

Blocks = Iterable[bytes | memoryview]
DIGEST_ETAG = re.compile(r"[0-9a-f]{32}(-[1-9]\d*)?")  # an MD5, or the MD5 of the parts' MD5s
# Not zs3's MD5, which hashes in a second thread. For files, the kernel already reads ahead.
new_md5 = functools.partial(hashlib.md5, usedforsecurity=False)


class State(enum.Enum):
    """The result of checking a file. The values are the field names in .verify/last.json."""

    INTACT = "intact"
    CORRUPTED = "corrupted"
    REPAIRED = "repaired"
    UNREADABLE = "unreadable"  # nothing is known about the content
    UNCHECKED = "unchecked"  # there is no checksum
    EDITED = "edited"  # another application has changed the file, so its checksum is out of date


class StoredFile(NamedTuple):
    """The file of an object or of a noncurrent version."""

    bucket: str
    key: str
    version: str  # "" for the current version
    path: str
    place: tuple[str, str]  # the bucket and key under which the server keeps its metadata


class Result(NamedTuple):
    """What check_file() found. `expected` is the metadata that the content should match."""

    state: State
    reason: str = ""
    status: os.stat_result | None = None
    expected: zs3.ObjectInfo | None = None


def identity(status: os.stat_result) -> tuple[int, ...]:
    """Return a value that changes with a file's content, but not with its tags or its links."""
    return status.st_dev, status.st_ino, status.st_mtime_ns, status.st_size


# --- Comparing content ---


def part_md5s(blocks: Blocks, sizes: Sequence[int]) -> list[str]:
    """Return the MD5 of each part of some content. The last part gets all remaining bytes."""
    md5s: list[str] = []
    digest = new_md5()
    missing = sizes[0]
    for block in blocks:
        rest = memoryview(block)
        while len(rest) > missing and len(md5s) < len(sizes) - 1:
            digest.update(rest[:missing])
            rest = rest[missing:]
            md5s.append(digest.hexdigest())
            digest = new_md5()
            missing = sizes[len(md5s)]
        digest.update(rest)
        missing -= len(rest)
    md5s.append(digest.hexdigest())
    return md5s + [new_md5().hexdigest()] * (len(sizes) - len(md5s))  # empty parts


def matches_multipart_etag(md5s: list[str], etag: str) -> bool:
    """Return whether parts with these MD5s make up an object with this ETag."""
    # Some versions of Garage hash the parts' MD5s as text, and `zs3 restore` keeps those ETags.
    as_text = new_md5("".join(md5s).encode())
    return etag in (zs3.multipart_etag(md5s), f"{as_text.hexdigest()}-{len(md5s)}")


def checksum_of(blocks: Blocks, algorithm: str) -> str:
    """Return a checksum of some content, in base64."""
    digest = zs3.new_digest(algorithm)
    for block in blocks:
        digest.update(block)
    return base64.b64encode(digest.digest()).decode()


def matches_etag(info: zs3.ObjectInfo, blocks: Blocks) -> bool:
    """Return whether some content has an object's ETag."""
    if "-" not in info.etag:
        return part_md5s(blocks, [info.size]) == [info.etag]
    return matches_multipart_etag(part_md5s(blocks, [part.size for part in info.parts]), info.etag)


def has_digest_etag(info: zs3.ObjectInfo) -> bool:
    """Return whether an object's ETag can be computed from its content."""
    return bool(DIGEST_ETAG.fullmatch(info.etag)) and ("-" not in info.etag or bool(info.parts))


def full_checksum(info: zs3.ObjectInfo) -> tuple[str, str] | None:
    """Return the algorithm and the value of an object's full-object checksum, if it has one."""
    for algorithm, value in info.checksums.items():
        if algorithm in zs3.CHECKSUMS and value and "-" not in value:
            return algorithm, value
    return None


def matches(info: zs3.ObjectInfo, read: Callable[[], Blocks]) -> bool:
    """Return whether the content that read() yields has an object's ETag or else its checksum.

    The checksum decides for an imported object whose ETag was never a digest of its content.
    """
    if has_digest_etag(info) and matches_etag(info, read()):
        return True
    checksum = full_checksum(info)
    if checksum is None:
        return False
    algorithm, value = checksum
    return checksum_of(read(), algorithm) == value


# --- Finding files ---


def check_unchanged(root: str, before: os.stat_result | None) -> None:
    """Raise OSError if a path leads to another directory now, so that its files look deleted."""
    now = zs3.directory_status(root)
    if before and not (now and os.path.samestat(before, now)):
        raise OSError(errno.ENODEV, "it was unmounted or replaced meanwhile", root)


class ReadOnlyFiles(VersionedFiles):
    """A read-only view of a standalone server's files."""

    read_only = True

    def __init__(self, root: str) -> None:
        super().__init__(root, lambda *paths: None)
        self.guard = functools.partial(check_unchanged, root, zs3.directory_status(root))

    @contextlib.contextmanager
    def lock(self, name: str, operation: int = 0) -> Iterator[None]:
        """Keep the server's writers out during a `with` block, without creating a lock file."""
        with contextlib.ExitStack() as stack:
            with contextlib.suppress(OSError):  # no writer has used it, or the disk has no locks
                file = stack.enter_context(open(f"{self.root}/.locks/{name}", "rb", buffering=0))
                zs3.lock_file(file, zs3.fcntl.LOCK_SH)
                stack.callback(zs3.fcntl.flock, file, zs3.fcntl.LOCK_UN)
            yield

    def bucket_names(self) -> list[str]:
        """Return the buckets, including those whose disk is missing. Raises OSError."""
        names = filter(zs3.is_bucket_name, sorted({*os.listdir(self.root), *self.disks.names()}))
        return [name for name in names if not os.path.isfile(f"{self.root}/{name}")]

    def current_files(self, bucket: str) -> Iterator[StoredFile]:
        """Yield the files of a bucket's current objects. Raises OSError or MissingDisk."""
        self.disks.check(bucket)
        os.stat(f"{self.root}/{bucket}/")
        for directory in (".keys", ".meta"):  # the server treats them as empty if it is denied
            with contextlib.suppress(FileNotFoundError):
                os.stat(f"{self.root}/{directory}/{bucket}/.")
        for key, path in self.keys(bucket, "", "")(""):
            yield StoredFile(bucket, key, "", path, (bucket, key))

    def saved_file(self, bucket: str, key: str, name: str) -> StoredFile:
        """Return the file of a noncurrent version or a delete marker."""
        place = self.saved_place(bucket, key, name)
        path = f"{self.directory(place[0])}/{place[1]}"
        return StoredFile(bucket, key, VersionName(name).id, path, place)

    def noncurrent_files(self, bucket: str) -> Iterator[StoredFile]:
        """Yield the files of a bucket's noncurrent versions, without delete markers."""
        place = f".versions/{bucket}"
        for key, directory in self.saved_keys(bucket, "")(""):
            for name in sorted(zs3.read_names(directory)):
                if NAME_FORM.fullmatch(name) and not VersionName(name).is_marker:
                    path = f"{directory}/{name}"
                    saved_key = path.removeprefix(f"{self.root}/{place}/")
                    yield StoredFile(bucket, key, VersionName(name).id, path, (place, saved_key))


# --- Checking a file ---


class Record(NamedTuple):
    """An object's stored metadata, and the modification time for which it was written."""

    info: zs3.ObjectInfo
    mtime_ns: int


class Snapshot(NamedTuple):
    """An open file and its metadata."""

    content: zs3.FileContent
    record: Record | None  # what a client once uploaded, even if it no longer fits the file
    served: zs3.ObjectInfo  # what the server makes of the file and its record


class ReadOnlyStore(zs3.FileStore):
    """Provides the methods of a FileStore that read. A complete FileStore would create files."""

    def __init__(self, directory: ReadOnlyFiles) -> None:
        self._root = directory.root
        self.files = directory
        self.versions = FileVersions(self)


class OpenFile(NamedTuple):
    """An open file of an object, a noncurrent version or a delete marker."""

    file: StoredFile
    snapshot: Snapshot
    record_text: bytes  # the metadata as it is stored, or b""
    has_attribute: bool  # or else any metadata is in a sidecar file


def open_file(directory: ReadOnlyFiles, file: StoredFile, like: OpenFile | None = None) -> OpenFile:
    """Open a file and read its metadata. The caller closes its content. Raises OSError.

    If the file has the same valid metadata as the file `like`, that is not parsed again.
    """
    descriptor = os.open(file.path, os.O_RDONLY | os.O_NONBLOCK)  # opening a FIFO would block
    try:
        status = zs3.file_status(descriptor)
        try:
            text = os.getxattr(descriptor, zs3.XATTR) or zs3.DAMAGED_RECORD
            has_attribute = True
        except AttributeError, OSError:  # Python has no getxattr on macOS and Windows
            text = directory.read(descriptor, status, *file.place)
            has_attribute = False
    except OSError:
        os.close(descriptor)
        raise
    content = zs3.FileContent(descriptor, status)
    if like and like.record_text == text and zs3.has_valid_record(like.snapshot.served):
        other, record, served = like.snapshot
        if (status.st_mtime_ns, status.st_size) == (other.status.st_mtime_ns, served.size):
            return OpenFile(file, Snapshot(content, record, served), text, has_attribute)
    served = zs3.parse_record(file.key, status, text)
    record = None
    if not served.is_foreign:
        record = Record(served, status.st_mtime_ns)
    else:
        with contextlib.suppress(ValueError):  # the record is absent or malformed
            record = Record(*zs3.decode_record(file.key, text))
    record_text = b"" if text == b"{}" else text
    return OpenFile(file, Snapshot(content, record, served), record_text, has_attribute)


@contextlib.contextmanager
def opened(directory: ReadOnlyFiles, file: StoredFile) -> Iterator[Snapshot]:
    """Like open_file, for the time of a `with` block."""
    snapshot = open_file(directory, file).snapshot
    with contextlib.closing(snapshot.content):
        yield snapshot


def essence(snapshot: Snapshot) -> tuple[object, ...]:
    """Return what a result depends on. Changing an object's tags does not change it."""
    record = snapshot.record
    digest = record and (record.mtime_ns, record.info.size, record.info.etag)
    return identity(snapshot.content.status), digest, snapshot.served.is_damaged


def compare(snapshot: Snapshot, on_read: Callable[[int], None]) -> Result:
    """Compare an open file with its metadata."""
    content, record, served = snapshot
    status = content.status
    if zs3.LOST_RECORD in served.headers:
        return Result(State.CORRUPTED, "its metadata is malformed or unreadable", status)
    if record is None:
        return Result(State.UNCHECKED, status=status)
    has_checksum = has_digest_etag(record.info) or full_checksum(record.info)
    if not has_checksum and not served.is_damaged:
        return Result(State.UNCHECKED, status=status)

    def read() -> Blocks:
        for block in content.chunks(0, status.st_size):
            on_read(len(block))
            yield block

    expected = record.info
    reason = f"it has {status.st_size:,} bytes instead of {expected.size:,}"
    if status.st_size == expected.size:
        try:
            if matches(expected, read):
                return Result(State.INTACT, status=status)
        except OSError as error:
            if error.errno == errno.ESTALE:  # another machine has just replaced the file
                raise
            return Result(State.CORRUPTED, f"reading failed: {error.strerror}", status, expected)
        reason = "its content does not match its checksum"
    if served.etag != expected.etag:
        return Result(State.EDITED, "another application has changed the file", status)
    return Result(State.CORRUPTED, reason, status, expected)


def check_file(
    directory: ReadOnlyFiles, file: StoredFile, on_read: Callable[[int], None]
) -> Result | None:
    """Check a file, and call on_read(bytes) for each block. Return None if the file is gone.

    During a write, a file and its sidecar file can briefly disagree. Any result other than INTACT
    therefore counts only if both look the same again while no write to the key is in progress.
    Raises OSError or MissingDisk if the file's disk has gone.
    """
    for _ in range(zs3.RACE_TRIES):
        try:
            with opened(directory, file) as first:
                result = compare(first, on_read)
            if result.state is State.INTACT:
                return result
            lock = ReadOnlyStore(directory).lock(file.bucket, file.key)
            with lock, opened(directory, file) as second:
                if essence(second) == essence(first):
                    return result
        except OSError as error:
            if error.errno in zs3.NO_FILE:
                directory.confirm_disk(file.bucket)
                return None
            if error.errno != errno.ESTALE:
                return Result(State.UNREADABLE, error.strerror or str(error))
    return Result(State.UNCHECKED)  # it keeps changing
