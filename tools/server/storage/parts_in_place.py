"""Writes each part where it belongs in the object, so that completing an upload copies nothing.

Clients cut a file into parts of equal size. Any part except the last therefore tells us where all
the others go: part N has its "slot" at (N - 1) * size. An upload's directory then holds:

  00000        the upload's record, as in zs3.py
  joined       the future object, with holes where slots are empty
  part-size    the size of a slot. Once this file is gone, `joined` is sealed and never changes.
  00001        a stub: an empty object whose headers describe the part in its slot
  00002        an ordinary part, as in zs3.py, because it had no slot or replaces an earlier part
  00003.claim  exists while a request writes to the slot
  seen-SIZE    a part of this size has arrived before the size of a slot was known

Three rules protect the data:
1. A request writes to a slot only if it holds the claim and the part does not exist yet. The stub
   is written last. So an acknowledged part survives a crash, and a failed second upload.
2. Those requests hold a shared lock on `joined`. It becomes the object under an exclusive lock,
   and is sealed first. So nothing changes the object afterwards.
3. It becomes the object only if every part in it is listed and has the right offset. Otherwise,
   the parts are copied as in zs3.py. So a completion that fails destroys no part.
"""

import contextlib
import itertools
import json
import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from zs3 import (
    MIN_PART_BYTES,
    UPLOADS,
    Body,
    Condition,
    Content,
    FileContent,
    ObjectInfo,
    S3Error,
    content_digest,
    copy_range,
    discard,
    existing,
    fcntl,
    is_locked,
    json_text,
    lock_file,
    open,
    os,
    part_key,
    sync_attribute,
    sync_copy,
    write_all,
)

from .disk_space import allocate, fallocate
from .mounts import is_on_local_disk
from .store import ServerStore

SLOT = "zs3-slot"  # the stored header of a stub
EMPTY_MD5 = "d41d8cd98f00b204e9800998ecf8427e"  # a stub's own ETag
MAX_EMPTY_SLOTS = 100  # before a part; backup programs may fill the holes with zeros
PUNCH_HOLE = 3  # FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE


class Slot(NamedTuple):
    """Where a part is in `joined`. `writer` names the lock file of the server that wrote it."""

    offset: int
    size: int
    etag: str
    writer: str


class SlotContent(NamedTuple):
    """The content of a part that is in its slot."""

    joined: FileContent
    offset: int

    def close(self) -> None:
        self.joined.close()

    def chunks(self, start: int, length: int) -> Iterator[bytes | memoryview]:
        return self.joined.chunks(self.offset + start, length)


def slot_of(info: ObjectInfo) -> Slot | None:
    """Return the slot that a stub describes, or None for any other object in UPLOADS."""
    return Slot(*json.loads(info.headers[SLOT])) if SLOT in info.headers else None


def as_part(info: ObjectInfo) -> ObjectInfo:
    """Return the metadata of an object in UPLOADS as zs3.py expects it."""
    if slot := slot_of(info):
        return replace(info, size=slot.size, etag=slot.etag)
    if info.key.endswith(("/joined", "/part-size")):
        return replace(info, size=0)  # the stubs account for the content
    return info


def part_number(key: str) -> int:
    """Return the number in a result of part_key()."""
    return int(os.path.basename(key))


def part_offsets(parts: Sequence[ObjectInfo]) -> Iterator[tuple[ObjectInfo, int]]:
    """Yield each part with its offset in the object."""
    offsets = itertools.accumulate((part.size for part in parts), initial=0)
    return zip(parts, offsets, strict=False)


class JoinedFile:
    """An upload's file `joined`, locked until close(). Raises OSError."""

    def __init__(self, directory: str, operation: int) -> None:
        self.directory = directory
        self.path = f"{directory}/joined"
        self.file = os.open(self.path, os.O_RDWR)
        try:
            lock_file(self.file, operation)
        except OSError:
            os.close(self.file)
            raise

    def close(self) -> None:
        fcntl.flock(self.file, fcntl.LOCK_UN)  # see flocked
        os.close(self.file)

    def content(self) -> FileContent:
        return FileContent(self.file, os.fstat(self.file))

    def slot_size(self) -> int:
        """Return the size of a slot, or 0 if the file must not change."""
        if os.fstat(self.file).st_nlink != 1:
            return 0  # a backup made of hard links has the file too
        try:
            with open(f"{self.directory}/part-size", "rb") as file:
                return int(file.read())
        except OSError, ValueError:  # it is sealed, or the file is damaged
            return 0

    def write(self, offset: int, size: int, body: Body) -> None:
        """Write a body to its slot. If that fails, give the space back."""
        try:
            if body.is_copy:
                allocate(self.file, size, offset)  # see reserve_space
            os.lseek(self.file, offset, os.SEEK_SET)
            for block in body:
                write_all(self.file, block)
        except BaseException:
            fallocate(self.file, PUNCH_HOLE, offset, size)
            raise


class SlotClaim(NamedTuple):
    """The right to change a slot."""

    joined: JoinedFile
    offset: int
    slot_size: int


class JoiningStore(ServerStore):
    """A FileStore that writes the parts of multipart uploads to their slots."""

    def _directory_of(self, key: str) -> str:
        """Return the directory of the upload that a key in UPLOADS belongs to."""
        for path in self.files.paths(UPLOADS, key):
            return os.path.dirname(path)
        raise S3Error("NoSuchUpload")

    def _can_join(self, bucket: str) -> bool:
        """Return whether a file in UPLOADS can become an object in this bucket."""
        is_suitable = self.in_use is not None and is_on_local_disk(self.files.root)
        return is_suitable and self.files.temp_folder(bucket) == f"{self.files.root}/.tmp"

    # --- Reading parts ---

    def scan(self, bucket: str, prefix: str, start: str, delimiter: str) -> Iterator[ObjectInfo]:
        if bucket != UPLOADS:
            return super().scan(bucket, prefix, start, delimiter)
        return map(as_part, self._scan_uploads(prefix, start, delimiter))

    def _scan_uploads(self, prefix: str, start: str, delimiter: str) -> Iterator[ObjectInfo]:
        """From a part's key, go by number up to the first gap, without reading the directory."""
        while re.fullmatch("[0-9]{5}", number := start.removeprefix(prefix)):
            if not (info := self.files.find(UPLOADS, start, self.files.stat)):
                break
            yield info
            start = f"{prefix}{int(number) + 1:05d}"
        yield from super().scan(UPLOADS, prefix, start, delimiter)

    def open_object(self, bucket: str, key: str) -> tuple[ObjectInfo, Any]:
        found = super().open_object(bucket, key)
        return self._follow_stub(*found) if bucket == UPLOADS else found

    def _follow_stub(self, info: ObjectInfo, content: FileContent) -> tuple[ObjectInfo, Content]:
        slot = slot_of(info)
        if slot is None:
            return info, content
        content.close()
        _, joined = super().open_object(UPLOADS, f"{os.path.dirname(info.key)}/joined")
        return as_part(info), SlotContent(joined, slot.offset)

    # --- Writing parts ---

    def put_object(
        self, bucket: str, key: str, body: Body, headers: dict[str, str], condition: Condition
    ) -> ObjectInfo:
        if bucket != UPLOADS or key.endswith("/00000"):
            return super().put_object(bucket, key, body, headers, condition)
        size = body.declared or 0
        if size >= MIN_PART_BYTES:
            with contextlib.suppress(OSError):  # without `joined`, the part gets its own file
                self._create_joined(key, size)
        with self._claim_slot(key) as claim:
            is_new = claim and not self.files.find(UPLOADS, key, self.files.stat)
            if claim and is_new and 0 < size <= claim.slot_size:
                return self._put_in_slot(claim, key, body, condition)
        info = super().put_object(bucket, key, body, headers, condition)
        self._empty_slot(key)
        return info

    @contextlib.contextmanager
    def _claim_slot(self, key: str) -> Iterator[SlotClaim | None]:
        """Lock `joined` and claim a part's slot for a `with` block. Yield None if that fails."""
        with contextlib.ExitStack() as held:
            claim = None
            # There may be no `joined`, it may be being completed, or the slot may be claimed.
            with contextlib.suppress(OSError):
                joined = JoinedFile(self._directory_of(key), fcntl.LOCK_SH | fcntl.LOCK_NB)
                held.callback(joined.close)
                slot_size = joined.slot_size()
                offset = (part_number(key) - 1) * slot_size
                hole = offset - joined.content().status.st_size
                if slot_size and hole <= MAX_EMPTY_SLOTS * slot_size:
                    path = f"{joined.directory}/{os.path.basename(key)}.claim"
                    open(path, "xb").close()
                    held.callback(self._release, path)
                    claim = SlotClaim(joined, offset, slot_size)
            yield claim

    def _empty_slot(self, key: str) -> None:
        """Free the slot of a part that has its own file now, since no quota counts the slot."""
        with self._claim_slot(key) as claim:
            part = self.files.find(UPLOADS, key, self.files.stat) if claim else None
            if claim and part and SLOT not in part.headers:
                fallocate(claim.joined.file, PUNCH_HOLE, claim.offset, claim.slot_size)

    def _release(self, claim: str) -> None:
        discard(claim)
        with contextlib.suppress(OSError):  # it is only empty if the upload has just been aborted
            os.rmdir(os.path.dirname(claim))

    def _create_joined(self, key: str, slot_size: int) -> None:
        """Create `joined` and `part-size`, unless they exist or this may be a shorter last part."""
        directory = self._directory_of(key)
        bucket, upload_id, _ = key.split("/")
        record = part_key(bucket, upload_id, 0)
        with self.lock(UPLOADS, record):  # the upload cannot end meanwhile
            if os.path.exists(f"{directory}/joined") or not existing(self._can_join, bucket):
                return
            if self.files.find(UPLOADS, record, self.files.stat) is None:
                return
            seen = f"{directory}/seen-{slot_size}"
            if part_number(key) > 1 and not os.path.exists(seen):
                open(seen, "xb").close()  # of two parts with this size, one is not the last
                return
            # As a temporary file, it gets the permissions that Files.place expects.
            temp, file = self.files.create(bucket, f"{self.token}-{upload_id}")
            try:
                os.link(temp, f"{directory}/joined")
            finally:
                os.close(file)
                os.unlink(temp)
            with open(f"{directory}/part-size", "w", encoding="ascii") as size_file:
                size_file.write(str(slot_size))

    def _put_in_slot(
        self, claim: SlotClaim, key: str, body: Body, condition: Condition
    ) -> ObjectInfo:
        def fill(_stub: int) -> ObjectInfo:
            body.want_crc()
            claim.joined.write(claim.offset, body.declared or 0, body)
            headers = {SLOT: json_text(Slot(claim.offset, body.received, body.md5, self.token))}
            return ObjectInfo(key, 0, EMPTY_MD5, 0.0, headers, body.checksums, crcs=body.crc)

        def flush(stub: int, _bucket: str) -> None:
            # A stub is only an inode, which a journaling file system flushes with its directory.
            if self.waits:
                sync_attribute(stub)
            (sync_copy if body.is_copy else self.files.sync_upload)(claim.joined.file, UPLOADS)

        return as_part(self.write(UPLOADS, key, condition, fill, flush=flush))

    # --- Completing ---

    def concatenate(
        self, bucket: str, parts: Sequence[ObjectInfo], info: ObjectInfo, condition: Condition
    ) -> ObjectInfo:
        if not any(map(slot_of, parts)):
            return super().concatenate(bucket, parts, info, condition)
        directory = self._directory_of(parts[0].key)
        try:
            joined = JoinedFile(directory, fcntl.LOCK_SH)  # waits for another completion
        except FileNotFoundError:
            raise S3Error("InvalidPart") from None
        with contextlib.closing(joined):
            for part in parts:
                self._verify_slot(joined, part)
            if self._has_exclusive_lock(joined) and self._is_in_place(joined, bucket, parts):
                return self._publish(joined, bucket, parts, info, condition)
            lock_file(joined.file, fcntl.LOCK_SH)
            return super().concatenate(bucket, parts, info, condition)

    def _verify_slot(self, joined: JoinedFile, part: ObjectInfo) -> None:
        """Raise InvalidPart if a slot has lost its content.

        After a power failure, or in a restored backup, a stub can be newer than `joined`. That is
        impossible while the server that wrote both is still running.
        """
        slot = slot_of(part)
        if slot is None:
            return
        content = joined.content()
        is_intact = slot.offset + slot.size <= content.status.st_size
        if is_intact and not is_locked(self.files.root, slot.writer):
            is_intact = content_digest(content, "MD5", slot.offset, slot.size).hex() == slot.etag
        if not is_intact:
            text = "The part's content has been lost, as in a power failure. Upload it again."
            raise S3Error("InvalidPart", text, PartNumber=part_number(part.key))

    def _has_exclusive_lock(self, joined: JoinedFile) -> bool:
        """Try to lock `joined` exclusively. That fails while a request is writing to a slot."""
        try:
            lock_file(joined.file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    def _is_in_place(self, joined: JoinedFile, bucket: str, parts: Sequence[ObjectInfo]) -> bool:
        """Return whether `joined` can become the object that consists of `parts`."""
        if not joined.slot_size() or not self._can_join(bucket):
            return False
        needed = {}
        for part, offset in part_offsets(parts):
            if slot := slot_of(part):
                needed[part.key] = slot._replace(offset=offset)
        stored = self.scan(UPLOADS, f"{os.path.dirname(parts[0].key)}/", "", "")
        return needed == {part.key: slot_of(part) for part in stored if SLOT in part.headers}

    def _publish(
        self,
        joined: JoinedFile,
        bucket: str,
        parts: Sequence[ObjectInfo],
        info: ObjectInfo,
        condition: Condition,
    ) -> ObjectInfo:
        """Copy the ordinary parts into `joined`, seal it, and store it as the object."""

        def link(_bucket: str, name: str) -> tuple[str, int]:
            temp = f"{self.files.root}/.tmp/{name}"
            try:
                os.link(joined.path, temp)  # the upload keeps its parts until it has ended
            except FileNotFoundError:  # it has just been aborted
                raise S3Error("InvalidPart") from None
            return temp, os.dup(joined.file)

        def fill(file: int) -> ObjectInfo:
            for part, offset in part_offsets(parts[1:]):
                if SLOT not in part.headers:
                    os.lseek(file, offset, os.SEEK_SET)
                    self.append_part(file, part)
            os.ftruncate(file, info.size)  # a failed or replaced part may have been longer
            discard(f"{joined.directory}/part-size")  # no flush: a second link seals the file too
            return replace(info)

        flush = None if all(map(slot_of, parts[1:])) else sync_copy
        ending = self.end_upload(parts[0].key)
        return self.write(bucket, info.key, condition, fill, ending, link, flush)

    def append_part(self, file: int, part: ObjectInfo) -> None:
        """Like FileStore.append_part. The caller has locked `joined`, if there is such a file."""
        slot = slot_of(part)
        if slot is None:
            return super().append_part(file, part)
        found = existing(self.open_object, UPLOADS, f"{os.path.dirname(part.key)}/joined")
        if found is None:
            raise S3Error("InvalidPart")
        with contextlib.closing(found[1]) as joined:
            copied = copy_range(file, joined, slot.offset, slot.size)
        stub = self.files.find(UPLOADS, part.key, self.files.stat)
        if copied < slot.size or not stub or slot_of(stub) != slot:
            raise S3Error("InvalidPart")  # it has just been replaced, and its slot emptied
        return None
