"""The changes that clients have requested, and when each was sent and acknowledged.

Each subject has its own history. After a power cut, a subject may have the value of any change
that no acknowledged change has followed. With a single client, that leaves the last acknowledged
change, and the change that was waiting for its response.
"""

import copy
import hashlib
import math
import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

NEVER = math.inf
NULL = "null"  # the version ID of an object that was written without versioning
EDITABLE = ("tags", "is_public", "is_held")  # the fields of a version that requests can change
USER = ("camera", "the-secret-key-of-the-camera")

# The subjects other than objects are called facts. A fact without a change has the value None.
POLICY = "the policy of /history"  # it denies listing a prefix
USER_ACCESS = "the user's access"


def existence_of(bucket: str) -> str:
    return f"the existence of /{bucket}"


def versioning_of(bucket: str) -> str:
    return f"the versioning of /{bucket}"


def privacy_of(path: str) -> str:
    return f"the mode 0600 of {path}"


def parts_of(path: str) -> str:
    return f"the uploaded parts of {path}"


def field_of(path: str, version_id: str, name: str) -> str:
    return f"{name} of {path}?versionId={version_id}"


def bucket_of(path: str) -> str:
    return path.split("/")[1]


def key_of(path: str) -> str:
    return path.split("/", 2)[2]


def md5(text: str) -> str:
    return hashlib.md5(text.encode()).hexdigest()


class Version(NamedTuple):
    """An object's version. A delete marker has only an ID."""

    id: str = NULL
    md5: str = ""
    etag: str = ""
    note: str = ""  # user metadata, which differs for each write
    tags: tuple[str, ...] = ()
    is_public: bool = False
    is_held: bool = False
    is_retained: bool = False

    @property
    def is_locked(self) -> bool:
        return self.is_held or self.is_retained

    @property
    def is_marker(self) -> bool:
        return not self.etag

    def __repr__(self) -> str:
        if self.is_marker:
            return f"marker {self.id}"
        flags = [name for name in self._fields if getattr(self, name) is True]
        tags = [tag[:8] for tag in self.tags]
        content = f"MD5 {self.md5}, ETag {self.etag}"
        return f"version {self.id} (note {self.note[:8]}, {content}, tags {tags}, {flags})"


MARKER = Version()


@dataclass(eq=False)
class Change:
    """A request's effect on one subject."""

    subject: str
    value: Any
    request: str = "the last check"
    start: float = 0.0
    end: float = NEVER  # when it was acknowledged

    def __repr__(self) -> str:
        return f"{self.start:.4f} to {self.end:.4f}, {self.request}: {self.value!r:.200}"


@dataclass(eq=False, repr=False)
class Write(Change):
    """A change of an object's versions. Its value is a Version, or None if it removes a version."""

    version_id: str | None = None  # unknown until the response
    request_id: str = ""
    shown: float = NEVER  # when a read returned it
    ends_upload: bool = False

    def __repr__(self) -> str:
        return f"{super().__repr__()}, as {self.version_id}"


@dataclass(eq=False, repr=False)
class Edit(Change):
    """A change of one of a version's EDITABLE fields."""

    path: str = ""


def survivors[AnyChange: Change](
    history: Sequence[AnyChange], before: float = NEVER
) -> list[AnyChange]:
    """Return the changes that no change had followed and been acknowledged, by a certain time."""
    latest = max((change.start for change in history if change.end < before), default=-NEVER)
    return [change for change in history if change.end >= latest]


def latest_value(history: Sequence[Change], default: object) -> Any:
    return next((change.value for change in reversed(history) if change.end < NEVER), default)


class Upload(NamedTuple):
    """An incomplete multipart upload, and the parts that have been sent."""

    version: Version
    parts: list[str]


class View(NamedTuple):
    """What clients see."""

    facts: dict[str, object]
    versions: dict[str, list[Version]]  # by path, newest first
    uploads: dict[str, str]  # the IDs of incomplete uploads, by path


@dataclass
class Model:
    """The changes since the last check. Threads can record changes at the same time."""

    facts: dict[str, list[Change]] = field(default_factory=lambda: defaultdict(list))
    edits: dict[str, list[Change]] = field(default_factory=lambda: defaultdict(list))
    writes: dict[str, list[Write]] = field(default_factory=lambda: defaultdict(list))
    uploads: dict[str, Upload] = field(default_factory=dict)  # at most one for each path
    touched: set[str] = field(default_factory=set)  # the paths that requests may have changed
    rejected: set[str] = field(default_factory=set)  # request IDs

    def history_of(self, change: Change) -> list[Any]:
        if isinstance(change, Write):
            return self.writes[change.subject]
        return (self.edits if isinstance(change, Edit) else self.facts)[change.subject]

    def begin(self, request: str, changes: Iterable[Change]) -> None:
        """Record the changes of a request that is about to be sent."""
        for change in changes:
            change.request = request
            change.start = time.monotonic()
            self.history_of(change).append(change)
            if isinstance(change, Write | Edit):
                self.touched.add(change.path if isinstance(change, Edit) else change.subject)

    def withdraw(self, change: Change) -> None:
        """Forget a change that the server has rejected."""
        self.history_of(change).remove(change)

    def latest(self, fact: str) -> Any:
        """Return a fact's last acknowledged value."""
        return latest_value(self.facts.get(fact, []), None)

    def versions(self, path: str) -> list[Version]:
        """Return the acknowledged versions, newest first. After a race, this is only a guess."""
        newest: dict[str, Write] = {}
        for write in self.writes[path]:
            if write.end < NEVER and write.version_id:
                newest.pop(write.version_id, None)
                newest[write.version_id] = write
        return [self._edited(write) for write in reversed(newest.values()) if write.value]

    def _edited(self, write: Write) -> Version:
        version: Version = write.value._replace(id=write.version_id)
        for name in EDITABLE:
            if edits := self.edits_of(write, name):
                version = version._replace(**{name: latest_value(edits, getattr(version, name))})
        return version

    def edits_of(self, write: Write, name: str) -> list[Change]:
        """Return the edits of a field that may have been applied to this write's version."""
        edits = self.edits.get(field_of(write.subject, str(write.version_id), name), [])
        return [edit for edit in edits if edit.end >= write.start]

    def current(self, path: str) -> Version | None:
        """Return the version that a GET should find."""
        return next((each for each in self.versions(path)[:1] if not each.is_marker), None)

    def snapshot(self) -> Model:
        """Return a copy that later requests and responses don't change."""
        result = Model(touched=set(self.touched))
        for histories in (self.facts, self.edits, self.writes):
            for history in histories.values():
                for change in history:
                    result.history_of(change).append(copy.copy(change))
        for path, (version, parts) in self.uploads.items():
            result.uploads[path] = Upload(version, parts.copy())
        return result

    def settled(self, view: View) -> Model:
        """Return a model whose histories begin with what a check has found."""
        result = Model()
        for fact, value in view.facts.items():
            result.facts[fact] = [Change(fact, value, end=0.0)]
        for path, versions in view.versions.items():
            result.writes[path] = [
                Write(path, version, start=-age, end=-age, version_id=version.id)
                for age, version in reversed([*enumerate(versions)])
            ]
        result.uploads = {path: self.uploads[path] for path in view.uploads if path in self.uploads}
        return result
