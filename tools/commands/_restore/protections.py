"""What a restore copies without an option: Object Lock, Block Public Access and Deny statements.

They grant nothing and expire nothing, so they are taken both from the server's own configuration
and from what a mirror has saved there. They are only added, and never removed."""

from __future__ import annotations

import json
from typing import Any

import zs3

from ..._shared.remote_errors import tolerating
from ..._shared.reserved_keys import CONFIGURATION_PREFIX, LOCK_NAME, PROTECTION_NAMES, protects
from ..._shared.saved_locks import is_stronger
from .configuration import Configuration, Local, Lock
from .destination import Destination
from .source import SourceBucket

NOT_READ = (
    "The server did not allow reading ?{}, so a bucket that has this setting there did not get it."
)
LOCK_NOT_READ = "cannot read its lock. Grant s3:GetObjectRetention and s3:GetObjectLegalHold"
NOT_ADDED = "The bucket {} was in use, so it did not get the server's ?{}."


def statements_of(policy: bytes) -> list[Any]:
    """Return the statements of a policy, as JSON. Raises ValueError."""
    match json.loads(policy):
        case {"Statement": dict(statement)}:
            return [statement]
        case {"Statement": list(statements)} if all(isinstance(each, dict) for each in statements):
            return statements
    raise ValueError("the policy has no valid statements")


def denials_of(policies: list[bytes]) -> bytes:
    """Return one policy with only the Deny statements of some policies, or nothing."""
    denials = []
    for policy in policies:
        new = [each for each in statements_of(policy) if each not in denials]
        denials += [each for each in new if each.get("Effect") == "Deny"]
    if not denials:
        return b""
    if denials == statements_of(policies[0]):
        return policies[0]
    return json.dumps(json.loads(policies[0]) | {"Statement": denials}).encode()


class Protections(Configuration):
    """The protective part of a bucket's configuration. Methods raise one of FAILURES."""

    def __init__(self, source: SourceBucket, may_configure: bool) -> None:
        """`may_configure` says that the local bucket is new, or has nothing but a restore."""
        self._may_configure = may_configure
        self._own: dict[str, bytes] = {}  # the documents that protect something, by name
        self._saved: dict[str, bytes] = {}
        super().__init__(source)

    def _names(self) -> tuple[str, ...]:
        return PROTECTION_NAMES

    def _read_document(self, name: str) -> bytes:
        saved = None
        with tolerating(403):  # the credentials may read only other keys
            saved = self._read_saved(CONFIGURATION_PREFIX + name)
        # A replication target's own settings protect the backup, and were never the source's.
        own = b"" if self._source.options.is_from_target else self._read_own_if_allowed(name)
        for documents, body in (self._own, own), (self._saved, saved or b""):
            if protects(name, body):
                documents[name] = body
        found = [each[name] for each in (self._own, self._saved) if name in each]
        return denials_of(found) if name == zs3.POLICY else next(iter(found), b"")

    def _read_own_if_allowed(self, name: str) -> bytes:
        with tolerating(403):
            with tolerating(400, 404):  # the server does not know the setting
                return self._read_own(name)
            return b""
        self._report.note(NOT_READ.format(name))
        return b""

    def locks(self, versions: list[zs3.Version]) -> dict[str, Lock]:
        objects = [version for version in versions if not version.is_marker]
        locks = self._saved_locks(objects) if objects and LOCK_NAME in self._saved else {}
        for version in objects if LOCK_NAME in self._own else ():
            lock = locks.setdefault(version.id, {})
            for name, value in self._required_lock(version).items():
                if is_stronger(name, value, lock.get(name, "")):
                    lock[name] = value
        return locks

    def _required_lock(self, version: zs3.Version) -> Lock:
        with tolerating(403):
            return self._own_lock(version)
        raise ValueError(LOCK_NOT_READ)

    def apply(self, destination: Destination, name: str, writes: bool) -> None:
        """Add a setting that the bucket lacks, or update the Deny statements of an earlier run."""
        body = self.documents.get(name)
        if not body:
            return
        settings = destination.settings(self._source.name)
        stored = (settings or {}).get(name, "").encode()
        local = self._compare(destination, name, stored, is_new=settings is None)
        is_partial = name == zs3.POLICY and stored and denials_of([stored]) == stored
        if local is Local.RESTORED and self._may_configure and (is_partial or not stored):
            self._store(destination, name, body, writes)
        elif local is not Local.CURRENT:
            if not stored:
                self._report.note(NOT_ADDED.format(self._source.name, name))
            return
        self.settled.add(name)
