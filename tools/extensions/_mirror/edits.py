"""Protect the target's copy of an object from a file that another application has changed.

Such a file has no valid checksum, so nothing shows whether the change was meant. A file that was
only truncated is not sent. Before any other edit replaces the last copy of what may have been a
client's upload, that copy is downloaded to .replaced. So is the target's object for the old key of
a renamed file, if that file is edited, corrupted or lost before it has been sent.

A file in .mirror/edits remembers the copy that needs no saving, so a file that is edited again and
again is saved only once. Another file there marks an edit that was made during an upload: the
target dates an object when it arrives, so its copy looks newer than that edit."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from zs3 import LOG, NO_RECORD, VERSION_ID, Content, ObjectInfo, discard, sha256_hex

from .._shared.replaced_files import ReplacedFiles
from .target import Target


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
    """The edits of one key. Methods raise one of FAILURES."""

    def __init__(self, target: Target, root: str, bucket: str, key: str) -> None:
        self._target = target
        self._root = root
        self._bucket = bucket
        self._key = key
        self._path = f"{root}/.mirror/edits/{sha256_hex(f'{bucket}/{key}'.encode())}"
        self._overtaken_path = f"{self._path}.overtaken"

    def may_be_later(self, local: ObjectInfo, remote: ObjectInfo) -> bool:
        """Return whether a file was edited so close to an upload that dates cannot tell."""
        if not local.etag.endswith(NO_RECORD):
            return False
        return int(local.modified) == int(remote.modified) or self.has_overtaken()

    def has_overtaken(self) -> bool:
        """Return whether the file was edited during its last upload."""
        return os.access(self._overtaken_path, os.F_OK)

    def set_overtaken(self, has_overtaken: bool) -> None:
        """Record whether the file was edited during its last upload."""
        if has_overtaken:
            os.makedirs(os.path.dirname(self._path), exist_ok=True)
            Path(self._overtaken_path).touch()
        elif self.has_overtaken():
            discard(self._overtaken_path)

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
