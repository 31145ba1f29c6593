"""What a restore copies without an option: Object Lock, Block Public Access and Deny statements.

They grant nothing and expire nothing, so they are taken both from the server's own configuration
and from what a mirror has saved there. They are only added, and never removed."""

import json

import zs3

from ..._remote.denials import denials_of, statements_of
from ..._remote.remote_errors import FAILURES, describe_error, may_pass, tolerating
from ..._remote.reserved_keys import CONFIGURATION_PREFIX, LOCK_NAME, PROTECTION_NAMES, protects
from ..._remote.saved_locks import is_stronger
from ...server.features.public_access import BLOCK, POLICY
from ...server.policy.parser import validate_policy
from ...server.storage.versions import Version
from .configuration import Configuration, Local, Lock, block_document, blocks_in, server_settings
from .destination import Destination
from .report import Count
from .source import SourceBucket

NOT_READ = (
    "The server did not allow reading {}, so a bucket that has this setting there did not get it."
)
LOCK_NOT_READ = "cannot read its lock. Grant s3:GetObjectRetention and s3:GetObjectLegalHold"
NOT_ADDED = "The bucket {} was in use, so it did not get the server's ?{}."
UNSUPPORTED_DENIAL = "a Deny statement was left out, so set the bucket's policy yourself. {}"
FROM_OBJECTS = (
    "Some protections come from objects under .zs3-mirror/. If no mirror writes to the server, a"
    " client has put them there, so check them before you start a server."
)


class Protections(Configuration):
    """The protective part of a bucket's configuration. Methods raise one of FAILURES."""

    def __init__(self, source: SourceBucket, may_configure: bool) -> None:
        """`may_configure` says that the local bucket is new, or has nothing but a restore."""
        self._may_configure = may_configure
        self._own: dict[str, bytes] = {}  # the documents that protect something, by name
        self._saved: dict[str, bytes] = {}
        self._unsupported: list[str] = []  # why zs3 rejects each Deny statement that is left out
        super().__init__(source)

    def _names(self) -> tuple[str, ...]:
        return PROTECTION_NAMES

    def _read_document(self, name: str) -> bytes:
        saved = self._read_saved_if_usable(name)
        # A replication target's own settings protect the backup, and were never the source's.
        own = b"" if self._source.options.is_from_target else self._read_own_if_allowed(name)
        for documents, body in (self._own, own), (self._saved, saved):
            if protects(name, body):
                documents[name] = body
        if self._saved and not self._source.options.is_from_target:
            self._report.note(FROM_OBJECTS)
        found = [each[name] for each in (self._own, self._saved) if name in each]
        if name == POLICY:
            return self._supported(denials_of(found))
        if name == BLOCK and len(found) > 1:
            return block_document(blocks_in(b"".join(found)))
        return next(iter(found), b"")

    def _read_saved_if_usable(self, name: str) -> bytes:
        """Return a saved document. An invalid document must not cost the server's own setting."""
        key = CONFIGURATION_PREFIX + name
        try:
            with tolerating(403):  # the credentials may read only other keys, or it is archived
                body = self._read_saved(key) or b""
                if name == POLICY and protects(name, body):
                    statements_of(body)
                return body
            self._report.note(NOT_READ.format(key))
        except ValueError as error:
            self._report.fail(f"{self._source.name}/{key}", describe_error(error))
        return b""

    def _supported(self, policy: bytes) -> bytes:
        """Return a policy without the statements that zs3 rejects, such as those about VPCs."""
        if not policy:
            return b""
        document = json.loads(policy)
        kept = []
        for statement in statements_of(policy):
            text = json.dumps(document | {"Statement": [statement]})
            try:
                validate_policy(text, self._source.name, server_settings())
                kept.append(statement)
            except zs3.S3Error as error:
                self._unsupported.append(describe_error(error))
        if not self._unsupported:
            return policy
        return json.dumps(document | {"Statement": kept}).encode() if kept else b""

    def _read_own_if_allowed(self, name: str) -> bytes:
        with tolerating(403):
            with tolerating(400, 404):  # the server does not know the setting
                return self._read_own(name)
            return b""
        self._report.note(NOT_READ.format(f"?{name}"))
        return b""

    def locks(self, versions: list[Version]) -> dict[str, Lock]:
        """Report a lock that cannot be read, and go on: a later run can add it to the copy."""
        objects = [version for version in versions if not version.is_marker]
        locks: dict[str, Lock] = {}
        try:
            if objects and LOCK_NAME in self._saved:
                locks = self._saved_locks(objects)
            for version in objects if LOCK_NAME in self._own else ():
                lock = locks.setdefault(version.id, {})
                for name, value in self._required_lock(version).items():
                    if is_stronger(name, value, lock.get(name, "")):
                        lock[name] = value
        except FAILURES as error:
            if may_pass(error):
                raise
            name = f"{self._source.name}/{objects[0].key}?retention"
            self._report.fail(name, describe_error(error))
        return locks

    def _report_unsaved_lock(self, key: str, has_document: bool) -> None:
        if has_document:
            super()._report_unsaved_lock(key, has_document)
        else:  # it was sent, and perhaps deleted, before the mirror saved this bucket's locks
            self._report.add(Count.NO_SAVED_LOCK)

    def _required_lock(self, version: Version) -> Lock:
        with tolerating(403):
            return self._own_lock(version)
        raise ValueError(LOCK_NOT_READ)

    def apply(self, destination: Destination, name: str, writes: bool) -> None:
        """Add a setting that the bucket lacks, or update the Deny statements of an earlier run."""
        body = self.documents.get(name)
        unsupported = self._unsupported if name == POLICY else []
        if body is None or not (body or unsupported):
            return
        settings = destination.settings(self._source.name)
        stored = (settings or {}).get(name, "").encode()
        local = self._compare(destination, name, stored, is_new=settings is None)
        for reason in unsupported if self._may_configure and local is not Local.OWN else ():
            self._report.fail(f"{self._source.name}?{name}", UNSUPPORTED_DENIAL.format(reason))
        is_partial = name == POLICY and stored and denials_of([stored]) == stored
        if body and local is Local.RESTORED and self._may_configure and (is_partial or not stored):
            self._store(destination, name, body, writes)
        elif local is not Local.CURRENT or not body:
            if not stored and (body or not self._may_configure):
                self._report.note(NOT_ADDED.format(self._source.name, name))
            return
        self.settled.add(name)
