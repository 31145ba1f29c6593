"""Finds out which of the noted files are still corrupted, and tells the operator what to do."""

import contextlib
import shlex
from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from zs3 import (
    LOST_RECORD,
    Files,
    MiB,
    ObjectInfo,
    S3Error,
    file_state,
    is_bucket_name,
    os,
    unix_time,
    verify_source,
)

from .damaged_files import FOUND, Note, forget_damage, note_names, read_note, remember_damage
from .version_names import Place
from .versioned_files import VersionedFiles, versioning

MAX_NAMED_OBJECTS = 1000  # in one report, which must stay quick
RECHECK_BYTES = 64 * MiB  # how much content one pass may read; `zs3 verify` reads the rest
WRITING_SECONDS = 60  # for so long, a malformed note may be one that a worker is writing


class NotedFile(NamedTuple):
    """The file of an object or of a noncurrent version, with the mtime of a note."""

    note: Note
    version: str  # "" for the current version
    place: Place
    path: str
    status: os.stat_result
    info: ObjectInfo

    @property
    def name(self) -> str:
        """The name that `zs3 verify` has for it too."""
        name = f"{self.note.bucket}/{self.note.key}"
        return f"{name} (version {self.version})" if self.version else name


class Review:
    """One pass over the notes, which deletes those of replaced, deleted and intact files."""

    def __init__(self, files: VersionedFiles) -> None:
        self._files = files
        self._bytes_left = RECHECK_BYTES

    def corrupted_file(self, name: str) -> NotedFile | None:
        """Return the file of the note with this name, if it is still corrupted."""
        files = self._files
        with contextlib.suppress(S3Error, OSError):  # the status reports the bucket's own problem
            note = read_note(files, name)
            if note and is_bucket_name(note.bucket):
                if not os.path.isdir(files.directory(note.bucket)):
                    files.confirm_disk(note.bucket)
                    if os.path.exists(files.settings_path(note.bucket)):
                        return None  # its directory may come back
                elif found := next(filter(self._is_corrupted, self._candidates(note)), None):
                    return found
            elif unix_time() - os.stat(f"{files.root}/{FOUND}/{name}").st_mtime < WRITING_SECONDS:
                return None
            forget_damage(files, name)
        return None

    def _candidates(self, note: Note) -> Iterator[NotedFile]:
        """Yield the key's files with the note's mtime. An overwrite moves a file to .versions."""
        files = self._files
        bucket, key, mtime_ns, _ = note

        def look(path: str, *place: str) -> tuple[str, os.stat_result, ObjectInfo] | None:
            status = os.stat(path)
            is_noted = status.st_mtime_ns == mtime_ns
            return (path, status, files.stat(path, *place)) if is_noted else None

        if found := files.find(bucket, key, look):
            yield NotedFile(note, "", (bucket, key), *found)
        for name in files.saved(bucket, key):
            place = files.saved_place(bucket, key, name)
            if found := files.find(*place, look):
                yield NotedFile(note, name.id, place, *found)

    def _is_corrupted(self, file: NotedFile) -> bool:
        """Return whether a file is corrupted. If anything about it has changed, read it again.

        A restore or a repair keeps the mtime, but so do chmod, tagging and a new link.
        """
        if file.info.is_damaged or not file.note.rotten:
            return file.info.is_damaged
        state = file_state(file.status)
        if state == tuple(file.note.rotten) or file.info.size > self._bytes_left:
            return True
        self._bytes_left -= file.info.size
        try:
            info, content = self._files.open(file.path, *file.place)
            with contextlib.closing(content):
                verify_source(info, content)
        except S3Error, OSError:
            remember_damage(self._files, *file.place, state)
            return True
        return False


def delete_outdated_notes(files: Files) -> None:
    """Keep the notes from piling up on a server whose status nobody reads."""
    if isinstance(files, VersionedFiles):
        review = Review(files)
        for name in note_names(files):
            review.corrupted_file(name)


def corruption_problems(files: VersionedFiles, has_mirror: bool) -> Iterator[str]:
    """Yield a sentence for each group of corrupted objects that have the same remedies."""
    review = Review(files)
    groups = defaultdict[str, list[str]](list)
    names = note_names(files)
    while names and sum(map(len, groups.values())) < MAX_NAMED_OBJECTS:
        if file := review.corrupted_file(names.pop()):
            groups[_advice(files, file, has_mirror)].append(file.name)
    for advice, objects in sorted(groups.items()):
        count = f"{len(objects):,} corrupted objects" if objects[1:] else "a corrupted object"
        yield f"The server has found {count}: {', '.join(sorted(objects))}. {advice}"
    if names and groups:
        yield f"Up to {len(names):,} more objects are corrupted. `zs3 verify` names them all."


def _advice(files: VersionedFiles, file: NotedFile, has_mirror: bool) -> str:
    """Return what is wrong with a file, and the remedies that apply to it."""
    bucket = file.note.bucket
    verify = f"zs3 verify --data-dir={shlex.quote(files.root)}"
    has_record = LOST_RECORD not in file.info.headers
    remedies = []
    if has_mirror and has_record:
        remedies.append(f"run `{verify} --repair --mirror=URL`")
    if file.version and not files.read_only:
        is_lockable = "object-lock" in files.read_bucket(bucket, 0.0).settings
        remedies.append(f"delete the version{' if Object Lock allows it' if is_lockable else ''}")
    elif not files.read_only:
        is_kept = versioning(files.root, bucket)
        then = " and delete the corrupted version" if is_kept else ""
        remedies.append(f"upload the object again{then}")
    remedies.append("restore the file with its date and attributes from a backup")
    if not has_record:
        cause = "The metadata is malformed, or the server may not read the file."
    elif file.info.wrong_size is None:
        cause = "The content does not match its checksum."
    else:
        cause = "The file has lost bytes."
    is_editable = has_record and not file.version
    edited = " If you edited the file on purpose, `touch` it." if is_editable else ""
    return f"{cause} To fix that, {', or '.join(remedies)}.{edited} `{verify}` checks all objects."
