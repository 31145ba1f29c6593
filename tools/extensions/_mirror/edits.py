"""Protect the target's copy of an object from a file that another application has changed.

Such a file has no valid checksum, so nothing shows whether the change was meant. A file that was
only truncated is not sent. Before any other edit replaces the last copy of what may have been a
client's upload, that copy is downloaded to .replaced. So is the target's object for the old key of
a renamed file, if that file is edited, corrupted or lost before it has been sent.

A file in .mirror/edits remembers the copy that needs no saving, so a file that is edited again and
again is saved only once. Another file there says that the key may have been edited during an
upload: the target dates an object when it arrives, so its copy looks newer than that edit."""

from __future__ import annotations

import contextlib
import os
import time
from typing import Any

from zs3 import (
    LOG,
    NO_RECORD,
    VERSION_ID,
    Content,
    FileContent,
    ObjectInfo,
    Request,
    S3Error,
    discard,
    sha256_hex,
)

from .._shared.remote_server import md5_of
from .._shared.replaced_files import ReplacedFiles
from .target import Target

MAX_HASHED_BYTES = 16 * 2**20  # a client waits while describe_edit() reads the file


def describe_edit(request: Request, info: ObjectInfo | None) -> dict[str, Any]:
    """Return the fields of a Change that show later whether the target had a file's content.

    `info` is the object that the request is about to change. Its date can have been set back."""
    if not (info and info.etag.endswith(NO_RECORD)):
        return {}
    if not request.client or request.operation.endswith("ObjectTagging"):  # this is no rename
        return {"edit": [info.size, info.modified]}
    changed = time.time()
    with contextlib.suppress(OSError, S3Error):  # an unreadable file can still be deleted
        info, content = request.store.open_object(request.bucket, request.key)
        with contextlib.closing(content):
            if info.size <= MAX_HASHED_BYTES:
                md5 = md5_of(content.chunks(0, info.size)).hex()
                return {"edit": [info.size, info.modified], "edit_md5": md5}
            if isinstance(content, FileContent):
                changed = content.status.st_ctime
    return {"edit": [info.size, max(info.modified, changed) + 1]}  # dates have whole seconds


def is_truncated(
    target: Target, bucket: str, size: int, content: Content, remote: ObjectInfo
) -> bool:
    """Return whether a file is just the beginning of the target's object, or is empty."""
    if size >= remote.size:
        return False
    start = 0
    with contextlib.closing(target.download(bucket, remote)) as blocks:
        for block in blocks:
            own = b"".join(content.chunks(start, len(block)))
            if not block.startswith(own):
                return False
            if len(own) < len(block):
                break
            start += len(block)
    return True


class Edit:
    """The edits of one key. Methods raise one of FAILURES.

    All keys share `unsaved`, which has the paths of the files that the disk had no room for."""

    def __init__(self, target: Target, root: str, bucket: str, key: str, unsaved: set[str]) -> None:
        self._target = target
        self._root = root
        self._bucket = bucket
        self._key = key
        self._unsaved = unsaved
        self._path = f"{root}/.mirror/edits/{sha256_hex(f'{bucket}/{key}'.encode())}"
        self._overtaken_path = f"{self._path}.overtaken"

    def may_be_later(self, local: ObjectInfo, remote: ObjectInfo) -> bool:
        """Return whether a file was edited so close to an upload that dates cannot tell."""
        if not local.etag.endswith(NO_RECORD):
            return False
        return int(local.modified) == int(remote.modified) or self.has_overtaken()

    def has_overtaken(self) -> bool:
        """Return whether the file may have been edited during its last upload."""
        return self._overtaken_path in self._unsaved or os.access(self._overtaken_path, os.F_OK)

    def set_overtaken(self, has_overtaken: bool) -> None:
        """Record whether the file may have been edited during its last upload."""
        self._unsaved.discard(self._overtaken_path)
        try:
            if not has_overtaken:
                discard(self._overtaken_path)
                return
            if not os.access(os.path.dirname(self._path), os.F_OK):
                os.makedirs(os.path.dirname(self._path), exist_ok=True)
            os.close(os.open(self._overtaken_path, os.O_WRONLY | os.O_CREAT, 0o666))
        except OSError:  # a full or read-only disk must not stop the mirror
            if has_overtaken:
                self._unsaved.add(self._overtaken_path)

    def _remembered(self) -> str:
        with contextlib.suppress(FileNotFoundError), open(self._path, encoding="utf-8") as file:
            return file.read()
        return ""

    def _remember(self, text: str) -> None:
        os.makedirs(os.path.dirname(self._path), exist_ok=True)
        with open(self._path, "w", encoding="utf-8") as file:
            file.write(text)

    def save_copy(self, remote: ObjectInfo, is_after_upload: bool) -> None:
        """Download the target's object, unless it is an earlier edit or the target keeps it."""
        harmless = [f"saved {remote.etag}"]
        if not is_after_upload:  # a client may have uploaded the same content
            harmless.append(f"sent {remote.etag}")
        if remote.headers.get(VERSION_ID, "null") != "null" or self._remembered() in harmless:
            return
        if remote.etag == "ObjectCorrupted":  # see Target.current; it cannot be downloaded
            return
        blocks = self._target.download(self._bucket, remote)
        path = ReplacedFiles(self._root).keep_content(blocks, self._bucket, self._key)
        text = "mirror: a file has changed on the disk, so the target's copy of %r is saved in %r"
        LOG.warning(text, f"{self._bucket}/{self._key}", path)
        self._remember(f"saved {remote.etag}")

    def note_sent(self) -> None:
        """Remember that the target's object is now an edit."""
        if sent := self._target.current(self._bucket, self._key):
            self._remember(f"sent {sent.info.etag}")

    def forget(self) -> None:
        """Forget the earlier edits, because a client has written or deleted the key."""
        if os.access(self._path, os.F_OK):
            discard(self._path)
