"""Notes which files the server has found corrupted. corrupted_objects.py reads the notes.

Each note is a file in .verify/found. While the data directory cannot be written, changes to the
notes go to memory that all workers share, and last until the server stops.
"""

import contextlib
import json
import mmap
from collections.abc import Sequence
from typing import NamedTuple

from zs3 import (
    UPLOADS,
    Files,
    MiB,
    S3Error,
    discard,
    file_state,
    json_text,
    make_flushed,
    no_sync,
    open,
    os,
    replace_text,
    sha256_hex,
    sorted_names,
)

from .version_names import key_of_saved

FOUND = ".verify/found"
# Lines of JSON with the path of a note and its text, which is "" once the note has been deleted.
UNSAVED = mmap.mmap(-1, 4 * MiB)


class Note(NamedTuple):
    """A corrupted file. Its mtime identifies it among a key's versions, also after an overwrite."""

    bucket: str
    key: str
    mtime_ns: int
    rotten: Sequence[int] = ()  # its file_state(), if only its content shows the damage

    @property
    def name(self) -> str:
        """The name of the note's file."""
        return sha256_hex(json_text([self.bucket, self.key, self.mtime_ns]).encode())[:32]


def remember_damage(files: Files, bucket: str, key: str, rotten: Sequence[int] = ()) -> None:
    """Implement Files.note_damage, whose bucket and key can be the place of a saved version."""
    if bucket == UPLOADS:  # the client learns that it has to send the part again
        return
    with contextlib.suppress(OSError, S3Error):  # the file or its disk has just gone
        if state := rotten or files.find(bucket, key, lambda path, *_: file_state(os.stat(path))):
            _device, _inode, mtime_ns, _ctime_ns = state
            if bucket.startswith(".versions/"):
                bucket = bucket.removeprefix(".versions/")
                key = key_of_saved(key)
            note = Note(bucket, key, mtime_ns, rotten)
            _store(files, note.name, json_text(note), is_flushed=bool(rotten))


def forget_damage(files: Files, name: str) -> None:
    """Delete a note."""
    _store(files, name, "")


def note_names(files: Files) -> list[str]:
    """Return the names of all notes, and of anything else in their directory."""
    directory = f"{files.root}/{FOUND}"
    lines = UNSAVED[: _unsaved_bytes()].splitlines()
    paths = [_parse_line(line)[0] for line in lines]
    unsaved = [os.path.basename(path) for path in paths if os.path.dirname(path) == directory]
    return sorted({*sorted_names(directory), *unsaved})


def read_note(files: Files, name: str) -> Note | None:
    """Return a note, or None if it is missing or malformed. Raises OSError."""
    with contextlib.suppress(ValueError, TypeError):  # a power failure has left it empty
        note = Note(*json.loads(_read(f"{files.root}/{FOUND}/{name}")))
        if [*map(type, note)] == [str, str, int, list] and note.name == name:
            return note
    return None


def _store(files: Files, name: str, text: str, is_flushed: bool = False) -> None:
    """Write a note, or delete it if `text` is ""."""
    path = f"{files.root}/{FOUND}/{name}"
    with contextlib.suppress(OSError, ValueError):  # then it is replaced
        if text and _read(path) == text:
            return
    unsaved = _unsaved_text(path)
    with contextlib.suppress(OSError, S3Error):  # the disk is read-only, full or missing
        if not files.read_only:
            files.guard()
            if text:
                flush = files.sync if is_flushed else no_sync
                make_flushed(os.path.dirname(path), flush, 0o700)  # notes name private objects
                replace_text(path, text, flush, None)
            else:
                discard(path)
            if unsaved is None:
                return
    line = f"\n{json_text([path, text])}".encode()
    end = _unsaved_bytes()
    if text != unsaved and end + len(line) < len(UNSAVED):
        UNSAVED[end : end + len(line)] = line


def _read(path: str) -> str:
    """Return the text of a note, or "". Raises OSError or UnicodeError."""
    if (unsaved := _unsaved_text(path)) is not None:
        return unsaved
    with contextlib.suppress(FileNotFoundError), open(path, encoding="utf-8") as file:  # deleted
        return str(file.read())
    return ""


def _unsaved_bytes() -> int:
    return UNSAVED.find(b"\0", 0)


def _unsaved_text(path: str) -> str | None:
    """Return the last text that UNSAVED has for a note, if any."""
    end = _unsaved_bytes()
    start = UNSAVED.rfind(f"[{json_text(path)}".encode(), 0, end)
    return None if start < 0 else _parse_line(UNSAVED[start:end].partition(b"\n")[0])[1]


def _parse_line(line: bytes) -> tuple[str, str]:
    with contextlib.suppress(ValueError):  # two workers have written at once
        path, text = json.loads(line)
        return path, text
    return "", ""
