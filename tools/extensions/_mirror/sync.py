"""What the mirror sends for one key.

A queued change only names a key. The mirror sends the difference between the source and the target
as they are then, so a change can be sent twice, or together with later changes of its key.

The target may hold the only copy of an object, so there are two levels of trust:

- A client's change is replicated exactly: it replaces or deletes the target's object.
- Everything else, such as what a resync finds, only adds. It replaces an object only if the
  source's object was written after this data directory began to mirror to this target (see
  Pairing), and after the target's object. Any other difference is reported and left alone.

A file that another application has edited is no client's change: see edits.py.

Versions and buckets are never deleted on the target."""

from __future__ import annotations

import contextlib
import enum
import itertools
import json
import math
import os
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple
from urllib.parse import quote, urlencode

from zs3 import (
    NO_RECORD,
    TAGS,
    Content,
    ObjectInfo,
    S3Error,
    Settings,
    Store,
    Version,
    Versions,
    check_data_directory,
    existing,
    verify_source,
    versions_in,
)

from .._shared.remote_server import RemoteError
from .._shared.uploader import has_same_metadata, tags_of
from .configuration import Saved, configuration_document, locks_document, save_document
from .edits import Edit, is_truncated
from .reserved_keys import OUT_OF_ORDER, is_configuration_key, locks_key
from .target import Target, UnsafeKeyError
from .unlisted import UnlistedKeys

HISTORY_SECONDS = 10.0  # how far before a change its key's versions are compared; dates are coarse
CONTEXT_VERSIONS = 10  # older versions that are matched too, to tell equal versions apart
# A client may upload the same content again to keep it from expiring. If that write is this much
# later, the target needs its date. Lifecycle rules count days, so a smaller gap is not worth it.
RENEWAL_SECONDS = 3600.0
MAX_TAGS = 10  # S3 "Object tagging"

# The target dates an object when it arrives, which can be after a client has replaced it on the
# source. The replacement then gets this stored header: a time after that arrival.
NEWER_THAN = "zs3-newer-than"

# The kinds of changes. A creation is a write to a key that had no object.
WRITE = "write"
CREATION = "creation"
DELETION = "deletion"
TAGGING = "tagging"  # or another change that leaves the content alone
RESYNC = "resync"
STORED_FIELDS = ("bucket", "key", "kind", "began", "version", "expired")
OPTIONAL_FIELDS = ("copied_from", "size", "edit", "edit_md5", "plain_etag")


class Change(NamedTuple):
    """A reason why a key may differ on the target. If the key is empty, it is about the bucket."""

    bucket: str
    key: str
    kind: str = WRITE
    began: float = 0.0  # the date of the version that the change concerns
    version: str = ""  # the ID of the version that was written or tagged
    expired: str = ""  # the fingerprint of an object that a lifecycle rule deleted
    copied_from: str = ""  # the BUCKET/KEY that CopyObject read
    size: int = 0  # of a deleted object, or of a multipart upload, whose parts may be copies
    edit: Sequence[float] = ()  # the previous file's size and date, if another application wrote it
    edit_md5: str = ""  # of that file, unless it is large
    plain_etag: str = ""  # the ETag of a copy, if another application wrote the original's file
    # These two come from the queue entry, and are not part of the message.
    queued: float = math.inf
    is_confirmed: bool = True

    def message(self) -> dict[str, Any]:
        """Return the change as a message for the queue."""
        message = {name: getattr(self, name) for name in STORED_FIELDS}
        optional = {name: getattr(self, name) for name in OPTIONAL_FIELDS}
        return message | {name: value for name, value in optional.items() if value}


def upgraded(is_edited: bool = False, **fields: Any) -> dict[str, Any]:
    """Return the fields of a queued message. An earlier release has `is_edited`, and no date."""
    return fields | {"edit": (fields.get("size", 0), 0.0)} if is_edited else fields


class Outcome(enum.Enum):
    """The result of replicating a key."""

    UNCHANGED = enum.auto()
    SENT = enum.auto()
    DIFFERENT = enum.auto()  # the target's object differs, and must not be replaced
    HELD = enum.auto()  # a deletion or a saved policy must wait: see deletions.py
    REJECTED = enum.auto()  # the key's changes were set aside, to be retried


def comparable_date(local: ObjectInfo) -> float:
    """Return the date that shows whether a local object is newer than an object on the target."""
    return max(local.modified, float(local.headers.get(NEWER_THAN, 0)))


def may_have_overtaken(local: ObjectInfo, remote: ObjectInfo) -> bool:
    """Return whether a client may have written an object while the target's object was sent."""
    return local.etag != remote.etag and float(local.headers.get(NEWER_THAN, 0)) > remote.modified


def fingerprint(info: ObjectInfo) -> str:
    """Return an object's ETag, preceded by its size if its copy may have another ETag."""
    return f'{info.size} "{info.etag}"' if "-" in info.etag else f'"{info.etag}"'


class Pairing(NamedTuple):
    """The record that a data directory has mirrored to a target since a certain time.

    The record is only valid in the file that zs3 wrote. A data directory that was copied, for
    example from a backup, starts again: its objects may be stale, whatever their dates say."""

    target: str
    since: float
    is_backup: bool = False  # if so, the changes that were queued before `since` may be stale, too

    @classmethod
    def load(cls, path: str, target: str) -> tuple[Pairing, bool]:
        """Return the record for a target, and whether it was on disk. Otherwise, it begins now."""
        try:
            with open(path, "rb") as file:
                fields = json.load(file)
                status = os.fstat(file.fileno())
            stored = cls(fields["target"], fields["since"], fields["is_backup"])
            is_original = fields["file"] == [status.st_ino, int(status.st_mtime)]
            if "directory" in fields:  # a snapshot with hard links has the same file
                is_original &= fields["directory"] == os.stat(os.path.dirname(path)).st_ino
        except (OSError, ValueError, KeyError, TypeError):
            return cls(target, time.time()), False
        if is_original and stored.target == target:
            return stored, "directory" in fields  # a record of version 1.7 is saved again
        return cls(target, time.time(), is_backup=not is_original), False

    def save(self, path: str) -> None:
        """Write the record. Raises OSError."""
        os.makedirs(os.path.dirname(path), exist_ok=True)
        temporary = f"{path}.new"
        mtime = int(self.since) // 2 * 2 - 2  # FAT keeps even seconds; no copy is made at this time
        with open(temporary, "w", encoding="utf-8") as file:
            identity = {
                "file": [os.fstat(file.fileno()).st_ino, mtime],
                "directory": os.stat(os.path.dirname(path)).st_ino,
            }
            json.dump(self._asdict() | identity, file)
        os.utime(temporary, (mtime, mtime))
        os.replace(temporary, path)


def history(versions: Iterable[Version], key: str, after: float, context: int) -> list[Version]:
    """Return a key's versions after a time, and `context` earlier versions, oldest first."""
    found = []
    for version in itertools.takewhile(lambda version: version.key == key, versions):
        if version.info.modified <= after and not version.is_latest:
            context -= 1
            if context < 0:
                break
        found.append(version)
    return found[::-1]


class Replicator:
    """Replicates keys from a store to a target. Each key may have only one thread at a time."""

    def __init__(
        self,
        store: Store,
        settings: Settings,
        target: Target,
        pairing: Pairing,
        requeue: Callable[[Change], None] | None,
    ) -> None:
        self.store = store
        self.target = target
        self.pairing = pairing
        self.settings = settings
        self.overwrites: bool = settings.options["mirror_overwrite"]
        self.saves_configuration: bool = settings.options["mirror_configuration"]
        self.requeue = requeue  # in a cluster: see _check_for_race
        self._unlisted = UnlistedKeys(store, target)
        self._unsaved_edits: set[str] = set()  # see Edit

    def prepare(self, bucket: str) -> Versions | None:
        """Create a bucket on the target. Return its local versions if both sides keep versions."""
        versions = existing(versions_in, self.store, bucket)
        return versions if self.target.prepare(bucket, versions is not None) else None

    def replicate(self, changes: Sequence[Change], may_delete: bool, was_gone: bool) -> Outcome:
        """Send what some changes of one key require. Raises one of FAILURES.

        `was_gone` says that the caller has just found no object, whatever the key has by now."""
        bucket = changes[0].bucket
        key = changes[0].key
        is_by_client = any(change.kind != RESYNC for change in changes)
        if is_configuration_key(key) and not self.has_object(bucket, key):
            return self._save(configuration_document, bucket, key, key, changes, may_delete)
        needs_object = key and is_by_client and not may_delete
        if needs_object and (was_gone or not self.has_object(bucket, key)):
            return Outcome.HELD
        versions = self.prepare(bucket)
        if not key:
            return Outcome.UNCHANGED
        latest = versions.find(bucket, key, "") if versions else None
        try:
            self.target.check_key(bucket, key)
        except UnsafeKeyError:
            if latest or self.has_object(bucket, key):
                raise
            return Outcome.UNCHANGED  # it was never sent, so there is nothing to delete
        job = KeyJob(self, changes, may_delete)
        if versions and latest:
            outcome = job.send_versions(versions, latest)
        else:
            outcome = job.send_current(self.store)
        self._unlisted.check(bucket, key, versions, is_new=job.current is None)
        if outcome in (Outcome.SENT, Outcome.UNCHANGED):
            saved = self._save(locks_document, bucket, key, locks_key(key), changes, may_delete)
            if saved is Outcome.DIFFERENT:
                return saved
        return outcome

    def has_object(self, bucket: str, key: str) -> bool:
        """Return whether the source has a current object for a key."""
        return existing(self.store.stat_object, bucket, key) is not None

    def is_intact(self, changes: Sequence[Change], reads_content: bool) -> bool:
        """Return whether a key that a client has written still has what the client wrote."""
        if any(change.edit for change in changes):
            return False
        try:
            found = existing(self.store.open_object, changes[0].bucket, changes[0].key)
            if found:
                with contextlib.closing(found[1]):
                    if reads_content:
                        verify_source(*found)
        except S3Error as error:
            if error.code != "ObjectCorrupted":
                raise
            return False
        return not (found and found[0].etag.endswith(NO_RECORD))

    def edit(self, bucket: str, key: str) -> Edit:
        """Return what is known about the edits of a key."""
        root = self.settings.options["data_dir"]
        return Edit(self.target, root, bucket, key, self._unsaved_edits)

    def save_original(self, bucket: str, key: str, copy_etag: str = "") -> None:
        """Save the target's object for a key, unless the source has that object too.

        `copy_etag` is the MD5 of a copy that the source has under another key."""
        with contextlib.suppress(UnsafeKeyError):  # it was never sent
            local = existing(self.store.stat_object, bucket, key)
            self.target.check_key(bucket, key)
            remote = self.target.current(bucket, key)
            if not remote or remote.is_marker or (local and local.etag == remote.info.etag):
                return
            if not (copy_etag and self.target.has_md5(bucket, remote.info, copy_etag)):
                self.edit(bucket, key).save_copy(remote.info, is_after_upload=False)

    def _save(
        self,
        describe: Callable[[Store, str, str], bytes | None],
        bucket: str,
        key: str,
        saved_key: str,
        changes: Sequence[Change],
        is_in_order: bool,
    ) -> Outcome:
        """With --mirror-configuration, save describe(store, bucket, key) as an object."""
        body = describe(self.store, bucket, key) if self.saves_configuration else None
        if body is None:
            return Outcome.UNCHANGED
        self.prepare(bucket)
        is_trusted = any(change.began and not self.is_from_backup(change) for change in changes)
        since = 0.0 if is_trusted or self.overwrites else self.pairing.since
        saved = save_document(self.target, bucket, saved_key, body, since, is_in_order)
        if saved is Saved.EARLY:
            return Outcome.HELD
        return Outcome.UNCHANGED if saved is Saved.DONE else Outcome.DIFFERENT

    def is_from_backup(self, change: Change) -> bool:
        """Return whether a change was queued in the data directory of which ours is a copy."""
        return self.pairing.is_backup and change.queued < self.pairing.since

    def is_ours(self, info: ObjectInfo) -> bool:
        """Return whether an object, on either side, was written since the pairing began."""
        return self.overwrites or info.modified >= self.pairing.since

    def may_replace(self, local: ObjectInfo, remote: ObjectInfo) -> bool:
        """Return whether an object may replace the target's object without a client's change."""
        date = int(comparable_date(local)) - self.target.seconds_ahead(local)
        return self.is_ours(local) and date > remote.modified


class KeyJob:
    """One attempt to replicate one key."""

    def __init__(self, replicator: Replicator, changes: Sequence[Change], may_delete: bool) -> None:
        self.replicator = replicator
        self.target = replicator.target
        self.bucket = changes[0].bucket
        self.key = changes[0].key
        self.changes = changes
        self.may_delete = may_delete
        self.edit = replicator.edit(self.bucket, self.key)
        # Listings can hide a key, or be out of date, so every decision rests on this response.
        self.current = self.target.current(self.bucket, self.key)
        self.remote = self.current.info if self.current and not self.current.is_marker else None
        self._is_by_client = any(map(self._is_trusted, changes))
        self.is_exact = self._is_by_client  # send_versions() can find another reason
        self.tagged = {
            change.version
            for change in changes
            if change.kind == TAGGING and not self.replicator.is_from_backup(change)
        }

    # --- Trust ---

    def _is_trusted(self, change: Change) -> bool:
        """Return whether a change is a client's wish that the target should follow exactly."""
        if change.kind in (RESYNC, TAGGING) or not change.began:  # in 1.6, a resync had no date
            return False
        if self.remote is None:
            return not (self.current and self.replicator.is_from_backup(change))
        if self.replicator.is_from_backup(change) and self.remote.modified >= int(change.queued):
            return False
        if change.expired:  # a lifecycle rule may be running on an old backup
            is_foreign = self.replicator.pairing.is_backup and not self._is_our_upload(self.remote)
            if is_foreign and self.remote.modified > change.began + RENEWAL_SECONDS:
                return False  # even if it has the same content, a client may have renewed it
            # The expired object may have come from a restore.
            is_older = self.remote.modified < int(change.began) - self.target.max_seconds_ahead()
            return is_older or self._has_fingerprint(self.remote, change.expired)
        if not change.is_confirmed:  # the server crashed, perhaps before it made the change
            local = existing(self.replicator.store.stat_object, self.bucket, self.key)
            return local is None or self.replicator.is_ours(local)
        return not (change.kind == CREATION and self._is_copied_back(self.remote))

    def _has_fingerprint(self, remote: ObjectInfo, expired: str) -> bool:
        """Return whether the target's object is the copy of an object with this fingerprint()."""
        size, _, etag = expired.rpartition(" ")
        if etag in (f'"{remote.etag}"', str(remote.size)):  # up to version 1.7, just the size
            return True
        local = replace(remote, etag=etag.strip('"'))
        if size != str(remote.size) or self.target.can_compare_etags(self.bucket, local, remote):
            return False
        return self._is_our_upload(remote)

    def _is_copied_back(self, remote: ObjectInfo) -> bool:
        """Return whether a client has restored the target's object, perhaps without its tags."""
        if self._is_our_upload(remote):
            return False
        found = existing(self.replicator.store.open_object, self.bucket, self.key)
        if not found:
            return False
        with contextlib.closing(found[1]) as content:
            return self.target.has_content(self.bucket, found[0], content, remote)

    def _is_our_upload(self, remote: ObjectInfo) -> bool:
        """Return whether the target's object was uploaded since the pairing began."""
        since = int(self.replicator.pairing.since)  # the target's dates have whole seconds
        return self.replicator.overwrites or remote.modified >= since

    # --- The current object ---

    def send_current(self, store: Store) -> Outcome:
        """Replicate the object that `store` has for the key, or its absence."""
        found = existing(store.open_object, self.bucket, self.key)
        if not found:
            return self._send_absence()
        local, content = found
        with contextlib.closing(content):
            outcome = self._send_object(local, content)
        if self.is_exact and not local.etag.endswith(NO_RECORD):
            self.edit.forget()
        return outcome

    def _send_object(self, local: ObjectInfo, content: Content) -> Outcome:
        remote = self.remote
        is_plain_file = local.etag.endswith(NO_RECORD)  # it has lost its metadata, or had none
        if remote is None:
            if self.current and not (self.is_exact or self.replicator.is_ours(local)):
                return Outcome.DIFFERENT  # it was deleted after the source was backed up
        elif self.is_exact:
            is_renewed = local.modified > remote.modified + RENEWAL_SECONDS
            if local.etag == remote.etag and has_same_metadata(local, remote) and not is_renewed:
                return self._send_tags(local, remote)
        elif not self._may_be_newer(local, remote):
            if self._may_be_unsent(local, remote) and not self._has_content(local, content, remote):
                return Outcome.DIFFERENT
            return self._compare(local, remote)
        elif self._has_content(local, content, remote):
            if is_plain_file or not self._is_our_upload(remote):
                return self._compare(local, remote, has_same_content=True)
            if has_same_metadata(local, remote):
                return self._send_tags(local, remote)
            local = self._with_remote_tags(local)
        if remote and is_plain_file:
            return self._send_edit(local, content, remote)
        if remote:
            self._save_if_edit_is_unsent(remote)
        self._upload(local, content)
        return Outcome.SENT

    def _has_content(self, local: ObjectInfo, content: Content, remote: ObjectInfo) -> bool:
        """Return whether the target has this content, which ends any doubt about its upload."""
        has_content = self.target.has_content(self.bucket, local, content, remote)
        if has_content:
            self.edit.set_overtaken(False)
        return has_content

    def _may_be_unsent(self, local: ObjectInfo, remote: ObjectInfo) -> bool:
        """Return whether the target's object may be an earlier object, although it looks later."""
        is_queued = any(change.kind in (WRITE, CREATION) for change in self.changes)
        return is_queued or may_have_overtaken(local, remote) or self.edit.has_overtaken()

    def _may_be_newer(self, local: ObjectInfo, remote: ObjectInfo) -> bool:
        if self.replicator.may_replace(local, remote):
            return True
        return self.replicator.is_ours(local) and self.edit.may_be_later(local, remote)

    def _save_if_edit_is_unsent(self, remote: ObjectInfo) -> None:
        """Save the target's object if a client's change follows an edit that the target lacks.

        The client may only have renamed the edited file, or changed its metadata."""
        if any(change.edit and self._may_lack_edit(remote, change) for change in self.changes):
            self.edit.save_copy(remote, is_after_upload=False)

    def _may_lack_edit(self, remote: ObjectInfo, change: Change) -> bool:
        size, date = change.edit
        if size != remote.size:
            return True
        if change.edit_md5:
            return not self.target.has_md5(self.bucket, remote, change.edit_md5)
        return int(date) > remote.modified or self.edit.has_overtaken()

    def _is_truncated(self, local: ObjectInfo, content: Content, remote: ObjectInfo) -> bool:
        if self.replicator.overwrites or not local.etag.endswith(NO_RECORD):
            return False
        return is_truncated(self.target, self.bucket, local.size, content, remote)

    def _send_edit(self, local: ObjectInfo, content: Content, remote: ObjectInfo) -> Outcome:
        """Replace the target's object with a file that another application has written."""
        if self._is_truncated(local, content, remote):
            return Outcome.DIFFERENT
        self.edit.save_copy(remote, is_after_upload=self.is_exact)
        self._upload(local, content)
        self.edit.note_sent()
        return Outcome.SENT

    def _upload(self, local: ObjectInfo, content: Content) -> None:
        is_in_doubt = self.edit.has_overtaken()
        # After a crash, a client's change is sent again whatever the dates say. Nothing else is.
        if self.replicator.store.local_files and not self._is_by_client:
            self.edit.set_overtaken(True)
        try:
            self.target.upload(self.bucket, local, content)
            is_in_doubt = False
        finally:  # the object may have arrived although the response has not
            now = self._mark_if_overtaken(local)
            is_edited = now is not None and now.etag.endswith(NO_RECORD) and now.etag != local.etag
            self.edit.set_overtaken(is_in_doubt or is_edited)
        self._check_for_race(local)

    def _delete(self) -> None:
        try:
            self.target.delete(self.bucket, self.key)
            self.edit.set_overtaken(False)
        finally:
            self._mark_if_overtaken(None)
        self._check_for_race(None)

    def _mark_if_overtaken(self, sent: ObjectInfo | None) -> ObjectInfo | None:
        """Return the key's file, and give it NEWER_THAN if a client has written it meanwhile."""
        store = self.replicator.store
        now = existing(store.stat_object, self.bucket, self.key) if store.local_files else None
        if now and not now.etag.endswith(NO_RECORD) and (not sent or now.modified > sent.modified):
            with contextlib.suppress(OSError, S3Error):  # a read-only disk must not stop the mirror
                store.change(self.bucket, self.key, NEWER_THAN, str(int(time.time()) + 1))
        return now

    def _send_absence(self) -> Outcome:
        """Delete the target's object, if the key was deleted. A lost file deletes nothing."""
        if not self.may_delete:
            return Outcome.HELD
        is_deleted = any(change.kind == DELETION for change in self.changes)
        if not (self.remote and self.is_exact and is_deleted):
            return Outcome.UNCHANGED
        check_data_directory(self.replicator.settings)  # on an unmounted disk, every key is absent
        self._save_if_edit_is_unsent(self.remote)
        self._delete()
        return Outcome.SENT

    def _compare(
        self, local: ObjectInfo, remote: ObjectInfo, has_same_content: bool = False
    ) -> Outcome:
        """Handle an object that must not be replaced: at most, it gets tags."""
        is_copy = self.target.is_copy(
            self.bucket, Version(self.key, local), Version(self.key, remote)
        )
        if not (has_same_content or is_copy):
            return Outcome.DIFFERENT
        outcome = self._send_tags(local, remote)
        # A later copy can differ only because the target rewrites some headers.
        if int(local.modified) > remote.modified and not has_same_metadata(local, remote):
            return Outcome.DIFFERENT
        return outcome

    def _with_remote_tags(self, local: ObjectInfo) -> ObjectInfo:
        """Return an object's metadata with the tags of the target's object added."""
        remote_tags = self.target.get_tags(self.bucket, self.key) or {}
        tags = tags_of(local) | remote_tags
        if len(tags) > MAX_TAGS:
            tags = remote_tags
        return replace(local, headers=local.headers | {TAGS: urlencode(tags, quote_via=quote)})

    def _send_tags(self, local: ObjectInfo, remote: ObjectInfo) -> Outcome:
        """Update the tags of the target's current object. Only a client's change removes tags."""
        tags = tags_of(local)
        is_tagged = local.headers.get("x-amz-version-id", "null") in self.tagged
        is_exact = self.is_exact or is_tagged
        if not (tags or is_exact or remote.headers.get("x-amz-tagging-count", "0") != "0"):
            return Outcome.UNCHANGED
        if is_exact:
            if not self.target.set_tags(self.bucket, self.key, tags):
                return Outcome.UNCHANGED
            self._check_for_race(local)
            return Outcome.SENT
        stored = self.target.get_tags(self.bucket, self.key)
        if stored is None or stored == tags:
            return Outcome.UNCHANGED
        merged = stored | tags if self.replicator.overwrites else tags | stored
        if merged == stored or len(merged) > MAX_TAGS or not self._is_our_upload(remote):
            return Outcome.DIFFERENT
        if not self.target.put_tags(self.bucket, self.key, merged):  # it cannot store these tags
            return Outcome.UNCHANGED if stored.items() <= tags.items() else Outcome.DIFFERENT
        return Outcome.SENT if merged == tags else Outcome.DIFFERENT

    def _check_for_race(self, sent: ObjectInfo | None) -> None:
        """Queue the key again if it changed while it was sent.

        In a cluster, another node may have sent that later change first."""
        if self.replicator.requeue:
            now = existing(self.replicator.store.stat_object, self.bucket, self.key)
            states = [info and (info.etag, info.modified, tags_of(info)) for info in (sent, now)]
            if states[0] != states[1]:
                self.replicator.requeue(Change(self.bucket, self.key, DELETION, time.time()))

    # --- Versions ---

    def send_versions(self, versions: Versions, latest: Version) -> Outcome:
        """Send the versions that the target lacks, oldest first."""
        if self._must_wait(latest):
            return Outcome.HELD
        is_edited = not latest.is_marker and latest.info.etag.endswith(NO_RECORD)
        if is_edited and self.remote and not self.is_exact:
            info, content = self.replicator.store.open_object(self.bucket, self.key)
            with contextlib.closing(content):
                if self._is_truncated(info, content, self.remote):
                    return Outcome.DIFFERENT
        if self._is_only_new_version(versions, latest):
            self._send_version(versions, latest)
            return Outcome.SENT

        began = min(change.began for change in self.changes)
        after = began - HISTORY_SECONDS - self.replicator.settings.skipped()
        listed = versions.scan(self.bucket, self.key, "", "", "")
        local = history(listed, self.key, after, CONTEXT_VERSIONS)
        listed = self.target.scan(self.bucket, True, self.key)
        remote = history(listed, self.key, after - HISTORY_SECONDS, 3 * CONTEXT_VERSIONS)
        if not local:
            return Outcome.UNCHANGED  # the versions have just been deleted
        if self._must_wait(local[-1]):
            return Outcome.HELD
        if self.remote and not remote:  # the target's listing hides the key
            return self._send_latest(versions, local[-1])

        missing, copies = self._match(local, remote)
        missing = [each for each in missing if each.info.modified > after or each is local[-1]]
        for version, copy in copies:
            if version.id in self.tagged and not version.is_marker:
                self.target.set_tags(self.bucket, self.key, tags_of(version.info), copy.id)
        if remote and not self.is_exact:
            is_current = self.target.is_copy(self.bucket, local[-1], remote[-1])
            if is_current and all(version.is_marker for version in missing):
                return self._send_latest(versions, local[-1])
            is_known = any(copy is remote[-1] for _, copy in copies)
            if not self._may_extend(local[-1], remote[-1], is_known, bool(missing)):
                return Outcome.DIFFERENT
            self.is_exact = True
        if not missing:
            return self._send_latest(versions, local[-1])
        overtaken = local[: local.index(copies[-1][0])] if copies else []
        self._send_missing(versions, missing, local[-1], {each.id for each in overtaken})
        return Outcome.SENT

    def _must_wait(self, latest: Version) -> bool:
        """Return whether the latest version is a delete marker that may not be sent yet."""
        is_history = not self.remote and all(change.kind == RESYNC for change in self.changes)
        return latest.is_marker and not (self.may_delete or is_history)

    def _is_only_new_version(self, versions: Versions, latest: Version) -> bool:
        """Return whether the target lacks just the latest version, which needs no listing."""
        if not self.is_exact or len(self.changes) > 1 or self.changes[0].version != latest.id:
            return False
        newest = itertools.islice(versions.scan(self.bucket, self.key, "", "", ""), 2)
        found = [version for version in newest if version.key == self.key]
        if not found or found[0].id != latest.id:
            return False
        if len(found) == 1:
            return self.current is None and not latest.is_marker
        if self.remote is None or found[1].is_marker:
            return False
        return found[1].info.etag == self.remote.etag != latest.info.etag

    def _match(
        self, local: list[Version], remote: list[Version]
    ) -> tuple[list[Version], list[tuple[Version, Version]]]:
        """Return the local versions that have no copy, and the others with their copies."""
        missing: list[Version] = []
        copies: list[tuple[Version, Version]] = []
        unmatched = dict(enumerate(remote))
        previous = -1  # the position of the last copy
        for version in local:
            matches = [
                at
                for at, each in unmatched.items()
                if self.target.is_copy(self.bucket, version, each)
            ]
            # All delete markers look alike, so only their place in the history identifies them.
            # A version can also have arrived out of order.
            in_order = [at for at in matches if at > previous]
            candidates = in_order if in_order or version.is_marker else matches
            if not candidates:
                missing.append(version)
                continue
            follows_marker = bool(copies) and copies[-1][0].is_marker and not missing
            if version.is_marker and follows_marker and candidates[0] > previous + 1:
                continue  # MinIO adds no delete marker after another one
            previous = candidates[0]
            copies.append((version, unmatched.pop(previous)))
            # A delete marker below a version that has arrived would only add noise on top of it.
            missing = [each for each in missing if not each.is_marker]
        return missing, copies

    def _may_extend(self, latest: Version, top: Version, is_known: bool, has_missing: bool) -> bool:
        """Return whether a resync may add versions on top of the target's latest version.

        `is_known` says whether that version is a copy of a local version."""
        if not latest.is_marker and self._may_be_newer(latest.info, top.info):
            return True
        if not is_known or (top.is_marker and not has_missing):
            return False
        # We were interrupted, or the key has changed while the extension was not loaded.
        is_after_top = self.replicator.may_replace(latest.info, top.info)
        return is_after_top or self._is_our_upload(top.info)

    def _send_latest(self, versions: Versions, latest: Version) -> Outcome:
        """Make the latest version the target's current object, as far as the changes allow."""
        if not latest.is_marker:
            return self.send_current(versions.select(self.bucket, self.key, latest.id))
        if self.remote is None:
            return Outcome.UNCHANGED
        if not self.is_exact:
            return Outcome.DIFFERENT
        self._send_version(versions, latest)
        return Outcome.SENT

    def _send_missing(
        self, versions: Versions, missing: list[Version], latest: Version, overtaken: set[str]
    ) -> None:
        """Send versions in order, with the latest on top. A rejected version stops no other.

        `overtaken` has the IDs of the versions that are older than a version on the target."""
        if not latest.is_marker and (missing[-1] is not latest or missing[0].id in overtaken):
            # An old version is about to become current, so it must be possible to send the latest.
            view = versions.select(self.bucket, self.key, latest.id)
            info, content = view.open_object(self.bucket, self.key)
            try:
                with contextlib.closing(content):
                    verify_source(info, content)
            except S3Error:
                if self.remote and missing[-1] is not latest:
                    raise
                missing = [each for each in missing if each.id not in overtaken] or [latest]
        rejection: Exception | None = None
        has_sent = False
        for version in missing:
            if version is not latest:
                try:
                    self._send_version(versions, version, version.id in overtaken)
                    has_sent = True
                except (RemoteError, S3Error, ValueError) as error:
                    if isinstance(error, RemoteError) and error.is_temporary:
                        raise
                    rejection = error
        if has_sent or missing[-1] is latest:
            self._send_version(versions, latest)
        if rejection:
            raise rejection

    def _send_version(self, versions: Versions, version: Version, is_late: bool = False) -> None:
        if version.is_marker:
            self._delete()
            return
        store = versions.select(self.bucket, self.key, version.id)
        if found := existing(store.open_object, self.bucket, self.key):
            info, content = found
            if is_late:
                info = replace(info, headers=info.headers | {OUT_OF_ORDER: "true"})
            with contextlib.closing(content):
                self._upload(info, content)
