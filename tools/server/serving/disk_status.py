"""Finds out whether each disk has room, and whether its reads and writes succeed."""

import contextlib
import errno
import mmap
import re
import secrets
import shutil
import zlib
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from zs3 import (
    MAX_PUT_BYTES,
    ST_RDONLY,
    UPLOADS,
    Files,
    GiB,
    KiB,
    MiB,
    Request,
    Response,
    S3Error,
    Service,
    discard,
    is_bucket_name,
    json_text,
    os,
    parse_json,
    sorted_names,
    sync,
    when,
    write_all,
)

from ..storage.bucket_disks import MissingDisk
from ..storage.mounts import READ_ONLY_ADVICE, mount_point_of

LOW_SPACE_SHARE = 0.05  # a disk is nearly full if less than this share of it is free,
LOW_SPACE_BYTES = 5 * GiB  # and also less than this
LOW_INODES = 100_000  # the same for its inodes
PROBE_BYTES = 16 * MiB  # how much of an object is read again
NOTE_BYTES = 8 * KiB  # fits a Failure with the longest key
NOTE_SLOTS = 64
# The latest Failure of reads and of writes in each bucket, as JSON. It is in memory, because a disk
# that fails cannot store it, and all workers share it. Several buckets can share a slot.
NOTES = mmap.mmap(-1, NOTE_SLOTS * NOTE_BYTES)
ANY_NOTES = mmap.mmap(-1, 1)  # 1 once there has been a failure
OWN_DIRECTORIES = (".keys", ".locks", ".meta", ".tmp", UPLOADS, ".versions")  # uploads need these
KEY_LOCK = re.compile("bucket|(key|upload)-..")  # and these files in .locks
NOT_THE_DISK = (errno.ENAMETOOLONG, errno.EXDEV, errno.EAGAIN, errno.EMFILE, errno.ENFILE)


class Failure(NamedTuple):
    """A request that failed because of a system call."""

    root: str  # the data directory
    bucket: str
    key: str
    is_write: bool
    size: int  # the bytes that a write needed
    cause: str
    is_part: bool  # parts go to the disk of the data directory


def note_offset(bucket: str, is_write: bool) -> int:
    """Return where NOTES has the slot for a bucket's reads or writes."""
    return (2 * zlib.crc32(bucket.encode()) + is_write) % NOTE_SLOTS * NOTE_BYTES


def noted_failure(offset: int) -> Failure | None:
    """Return the failure in a slot, if there is any."""
    if NOTES[offset]:
        with contextlib.suppress(TypeError, ValueError):  # two workers wrote it at the same time
            text = NOTES[offset : offset + NOTE_BYTES].decode()
            return Failure(*parse_json(text)[0])
    return None


def note_failure(request: Request, error: OSError) -> None:
    """Remember that a system call has failed during a request."""
    files = request.store.local_files if request.store else None
    if files and is_bucket_name(request.bucket) and error.errno not in NOT_THE_DISK:
        is_write = request.method not in ("GET", "HEAD")
        size = min(request.wire.declared or 0, MAX_PUT_BYTES)
        cause = error.strerror or type(error).__name__
        is_part = "partNumber" in request.query
        failure = Failure(files.root, request.bucket, request.key, is_write, size, cause, is_part)
        text = json_text(failure).encode()[:NOTE_BYTES]
        offset = note_offset(request.bucket, is_write)
        NOTES[offset : offset + len(text)] = text
        ANY_NOTES[0] = 1


@when(lambda t: t.method == "PUT")
def note_success(service: Service, request: Request, response: Response) -> None:
    """Forget a bucket's failed write once an upload has succeeded."""
    if ANY_NOTES[0] and response.status == 200 and request.operation == "PutObject":
        offset = note_offset(request.bucket, is_write=True)
        failure = noted_failure(offset)
        if failure and failure.bucket == request.bucket:
            NOTES[offset] = 0


def unwritable(paths: Iterable[str]) -> list[str]:
    """Return the paths that exist, but that the server may not write to."""
    return [path for path in paths if not os.access(path, os.W_OK) and os.path.exists(path)]


def repeat_write(files: Files, failure: Failure) -> None:
    """Write and delete a temporary file as a failed upload would have. Raises OSError."""
    bucket = UPLOADS if failure.is_part else failure.bucket
    directories = map(os.path.dirname, files.paths(bucket, failure.key))
    directory = next(directories, files.directory(bucket))
    while not os.path.isdir(directory):
        directory = os.path.dirname(directory)
    own = [files.directory(failure.bucket, name) for name in OWN_DIRECTORIES]
    names = sorted_names(f"{files.root}/.locks")
    locks = [f"{files.root}/.locks/{name}" for name in names if KEY_LOCK.fullmatch(name)]
    if unwritable([directory, *own, *locks]):
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
    path, file = files.create(bucket, f"probe-{secrets.token_hex(8)}")
    try:
        write_all(file, memoryview(secrets.token_bytes(4 * KiB)))
        sync(file)
        files.reserve(file, [failure.size])
        if shutil.disk_usage(path).total and shutil.disk_usage(directory).free < failure.size:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    finally:
        os.close(file)
        discard(path)


def repeat_read(files: Files, failure: Failure) -> None:
    """Read the start of an object, or of a bucket's listing. Raises OSError."""
    if not failure.key:
        next(files.keys(failure.bucket, "", "/")(""), None)
    elif found := files.find(failure.bucket, failure.key, files.open):
        with contextlib.closing(found[1]) as content:
            for _ in content.chunks(0, PROBE_BYTES):
                pass


def lasting_failures(files: Files) -> Iterator[Failure]:
    """Yield the failures that happen again, and forget the others."""
    for offset in range(0, len(NOTES), NOTE_BYTES):
        failure = noted_failure(offset)
        if failure and failure.root == files.root:
            try:
                with contextlib.suppress(S3Error):  # the bucket is gone, or its disk is missing
                    files.bucket_status(failure.bucket)
                    (repeat_write if failure.is_write else repeat_read)(files, failure)
                NOTES[offset] = 0
            except OSError as error:
                yield failure._replace(cause=error.strerror or failure.cause)


def new_disk_report(path: str) -> dict[str, Any]:
    """Return the report for a disk about which nothing is known yet."""
    numbers = dict.fromkeys(("total_bytes", "free_bytes", "total_inodes", "free_inodes"))
    states = {"mounted": False, "read_only": False, "writable": False, "readable": False}
    return {"path": path, "buckets": [], **numbers, **states, "problems": []}


def measure_disk(path: str, is_read_only_wanted: bool) -> dict[str, Any]:
    """Return what a directory's file system says about itself. Raises OSError."""
    total, _, free = shutil.disk_usage(path)
    numbers = os.statvfs(path)
    inodes = getattr(numbers, "f_files", 0)  # btrfs and FAT have no fixed number of inodes
    free_inodes = numbers.f_favail if inodes else 0
    is_read_only = bool(numbers.f_flag & ST_RDONLY)
    is_full = bool((total and not free) or (inodes and not free_inodes))
    disk = new_disk_report(path)
    disk |= {"mounted": True, "readable": True, "read_only": is_read_only}
    disk["writable"] = not (is_read_only or is_read_only_wanted or is_full)
    if total:
        disk |= {"total_bytes": total, "free_bytes": free}
    if inodes:
        disk |= {"total_inodes": inodes, "free_inodes": free_inodes}
    if is_read_only_wanted:
        return disk
    if is_read_only:
        disk["problems"].append(
            f"The disk of {path} is read-only, so uploads fail. {READ_ONLY_ADVICE}."
        )
        return disk
    if free < min(total * LOW_SPACE_SHARE, LOW_SPACE_BYTES):
        disk["problems"].append(
            f"The disk of {path} is {'nearly full' if free else 'full'}: {free // MiB} MiB of"
            f" {total // MiB} MiB are free. Delete objects or add space, or uploads will fail."
        )
    if free_inodes < min(inodes * LOW_SPACE_SHARE, LOW_INODES):
        disk["problems"].append(
            f"The disk of {path} has {free_inodes} of {inodes} inodes left, and each object needs"
            " an inode. Delete objects, or uploads will fail."
        )
    return disk


def disk_reports(root: str, files: Files | None) -> list[dict[str, Any]]:
    """Return a report for the disk of the data directory, and for each bucket's own disk."""
    is_read_only_wanted = bool(files and files.read_only)
    main_disk = measure_disk(root, is_read_only_wanted)
    if files is None:
        return [main_disk]
    if main_disk["writable"]:
        for path in unwritable(f"{root}/{name}" for name in OWN_DIRECTORIES):
            main_disk["writable"] = False
            main_disk["problems"].append(
                f"The server may not write to {path}, so uploads fail. Check its owner."
            )
    by_mount_point: dict[str, dict[str, Any]] = {}
    by_bucket = {}
    for bucket in files.bucket_names():
        path = files.directory(bucket)
        try:
            files.bucket_status(bucket)
            if bucket not in files.other_disks():
                continue
            disk = measure_disk(path, is_read_only_wanted)
            disk = by_mount_point.setdefault(mount_point_of(path), disk)
        except (S3Error, OSError) as error:
            if isinstance(error, S3Error) and error.code == "NoSuchBucket":
                continue
            disk = by_mount_point[path] = new_disk_report(path)
            cause = (
                error.advice if isinstance(error, MissingDisk) else f"Cannot use {path}: {error}."
            )
            disk["problems"].append(cause)
        disk["buckets"].append(bucket)
        by_bucket[bucket] = disk
    for failure in lasting_failures(files):
        disk = by_bucket.get(failure.bucket, main_disk)
        if failure.is_write and failure.is_part:
            disk = main_disk
        disk["writable" if failure.is_write else "readable"] = False
        if not (failure.is_write and (disk["read_only"] or is_read_only_wanted)):
            requests = "Uploads to" if failure.is_write else "Reads from"
            disk["problems"].append(
                f"{requests} the bucket {failure.bucket} fail: {failure.cause}. The server's log"
                " has the details."
            )
    return [main_disk, *by_mount_point.values()]
