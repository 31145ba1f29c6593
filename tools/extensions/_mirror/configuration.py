"""Save the source's bucket configuration and locks on the target, for --mirror-configuration.

They become ordinary objects (see reserved_keys.py), which `zs3 restore --saved-configuration`
applies. Applying them to the target itself could lock the mirror out, or expire the backup.

A client may delete private objects, and then add an Allow or remove a Deny. The new policy cannot
just wait for these deletions, because it may also protect later uploads. So it is saved at once
with the label OUT_OF_ORDER, and again without the label when the earlier changes have arrived.

Only a client's change removes a saved setting. If a resync finds that a setting is gone, the disk
may have lost it, so the document stays. A policy or lifecycle rules then get the label too, with
the value GONE: a client may have removed them, and uploaded objects to keep or to hide."""

from __future__ import annotations

import itertools
import json
import threading
from collections import defaultdict

from zs3 import BLOCK, NO_RECORD, POLICY, VERSIONING, ObjectInfo, Store, existing, versions_in

from .._shared.origins import object_of
from .._shared.remote_server import md5_of, tolerating
from .changes import SETTING, Outcome, Turn
from .evidence import Sides
from .reserved_keys import (
    CONFIGURATION_PREFIX,
    GONE,
    LEGAL_HOLD,
    LOCK_NAME,
    LOCKS_PREFIX,
    OUT_OF_ORDER,
    RETENTION,
    RISKY_NAMES,
    UNSAVED,
    VERSIONING_NAME,
    locks_key,
)
from .target import Target

DIGEST = "x-amz-meta-md5"  # with SSE-KMS, the ETag would not show whether a document is current


def configuration_document(store: Store, bucket: str, name: str) -> bytes:
    """Return what to save for one of SAVED_NAMES."""
    info = existing(store.stat_bucket, bucket)
    if info is None:  # a later bucket with this name must not inherit its policy
        return b""
    return info.settings.get(VERSIONING if name == VERSIONING_NAME else name, "").encode()


def has_object_lock(store: Store, bucket: str) -> bool:
    """Return whether a bucket exists and uses Object Lock."""
    return bool(configuration_document(store, bucket, LOCK_NAME))


def locks_document(store: Store, bucket: str, key: str) -> bytes | None:
    """Return the locks of a key's versions, or None if the bucket or the key cannot have any.

    Versions have other IDs on the target, so their order and content identify them."""
    versions = versions_in(store, bucket) if has_object_lock(store, bucket) else None
    if versions is None:
        return None
    listing = versions.scan(bucket, key, "", "", "")
    rows = [
        {
            "etag": version.info.etag,
            "size": version.info.size,
            "retention": version.info.headers.get(RETENTION, ""),
            "legal_hold": version.info.headers.get(LEGAL_HOLD, ""),
        }
        for version in itertools.takewhile(lambda version: version.key == key, listing)
        if not version.is_marker
    ]
    return json.dumps({"key": key, "versions": rows}).encode() if rows else None


def may_grant(key: str, body: bytes, stored: ObjectInfo | None) -> bool:
    """Return whether a document could grant more access, if it replaced the stored document."""
    may_lift_limit = stored is not None and (stored.size > 0 or OUT_OF_ORDER in stored.headers)
    if key == CONFIGURATION_PREFIX + POLICY:
        return bool(body) or may_lift_limit
    return key == CONFIGURATION_PREFIX + BLOCK and may_lift_limit


def may_be_loss(target: Target, bucket: str, stored: ObjectInfo, body: bytes) -> bool:
    """Return whether a document lacks something that a fault of the disk could have removed."""
    if not stored.key.startswith(LOCKS_PREFIX):
        return stored.size > 0 and not body
    rows = json.loads(body)["versions"]
    if not any(row["etag"].endswith(NO_RECORD) for row in rows):  # no file has lost its metadata
        return False
    saved_rows = json.loads(b"".join(target.download(bucket, stored)))["versions"]
    return any(
        sum(bool(row[name]) for row in rows) < sum(bool(row[name]) for row in saved_rows)
        for name in ("retention", "legal_hold")
    )


class SavedSettings:
    """Writes these objects. Thread-safe. Methods raise one of FAILURES."""

    def __init__(self, sides: Sides) -> None:
        self._sides = sides
        self._target = sides.target
        self._is_enabled = sides.settings.options["mirror_configuration"]
        self._checked: set[str] = set()  # see label_outdated
        # By bucket. It keeps a label from bringing back the document that was just replaced.
        self._locks: dict[str, threading.Lock] = defaultdict(threading.Lock)

    def save_setting(self, turn: Turn) -> Outcome:
        """Save the setting that a turn's key names."""
        bucket, key = turn.place
        if not self._is_enabled:
            self.label_outdated(bucket)
            return Outcome.UNCHANGED
        name = key.removeprefix(SETTING)
        body = configuration_document(self._sides.store, bucket, name)
        with self._locks[bucket]:
            return self._save(turn, CONFIGURATION_PREFIX + name, body)

    def save_locks(self, turn: Turn) -> Outcome:
        """Save the locks of a key's versions."""
        body = locks_document(self._sides.store, *turn.place) if self._is_enabled else None
        return self._save(turn, locks_key(turn.place[1]), body) if body else Outcome.UNCHANGED

    def label_outdated(self, bucket: str) -> None:
        """Before a bucket's first object is sent, label the risky settings that are not its own."""
        if bucket in self._checked:
            return
        with self._locks[bucket]:
            for name in () if bucket in self._checked else RISKY_NAMES:
                stored = None
                with tolerating():  # then it cannot have been saved either
                    stored = object_of(self._target.current(bucket, CONFIGURATION_PREFIX + name))
                if stored and not self._is_enabled:
                    self._label(bucket, stored, UNSAVED)
                elif stored and not self._sides.pairing.covers(stored.modified):
                    body = configuration_document(self._sides.store, bucket, name)
                    if md5_of([body]).hex() != stored.headers.get(DIGEST):
                        self._label(bucket, stored, GONE)
            self._checked.add(bucket)

    def _label(self, bucket: str, stored: ObjectInfo, label: str) -> None:
        """Store a risky setting again with a label, unless it is labeled or corrupted."""
        is_risky = stored.key.removeprefix(CONFIGURATION_PREFIX) in RISKY_NAMES
        if is_risky and OUT_OF_ORDER not in stored.headers:
            body = b"".join(self._target.download(bucket, stored))
            if md5_of([body]).hex() == stored.headers.get(DIGEST):
                self._put(bucket, stored.key, body, label)

    def _put(self, bucket: str, key: str, body: bytes, label: str) -> None:
        headers = {DIGEST: md5_of([body]).hex()} | ({OUT_OF_ORDER: label} if label else {})
        self._target.client.request("PUT", bucket, key, headers=headers, body=body)

    def _save(self, turn: Turn, key: str, body: bytes) -> Outcome:
        """Store a document. Only a client's change replaces one that may be the only copy."""
        bucket = turn.place[0]
        pairing = self._sides.pairing
        stored = object_of(self._target.current(bucket, key))
        label = stored.headers.get(OUT_OF_ORDER) if stored else None
        is_same = stored is not None and stored.headers.get(DIGEST) == md5_of([body]).hex()
        if is_same and not label:
            return Outcome.UNCHANGED
        is_wanted = any(
            each.began and not pairing.is_from_backup(each.queued) for each in turn.changes
        )
        if stored and not (is_same or is_wanted or self._sides.overwrites):
            if label == GONE or not pairing.covers(stored.modified):
                return Outcome.DIFFERENT
            if may_be_loss(self._target, bucket, stored, body):
                self._label(bucket, stored, GONE)
                return Outcome.DIFFERENT
        is_early = not turn.may_delete and may_grant(key, body, stored)
        if not (is_same and is_early):
            self._put(bucket, key, body, "true" if is_early else "")
        return Outcome.HELD if is_early else Outcome.UNCHANGED
