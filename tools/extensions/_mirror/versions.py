"""Send the versions of one key that the target lacks. No version is ever deleted on the target."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterable

from zs3 import S3Error, Version, Versions, existing, verify_source

from .._shared.remote_server import RemoteError
from .._shared.uploader import tags_of
from .changes import RESYNC, Outcome
from .gate import Cause
from .sync import KeyJob, labeled

HISTORY_SECONDS = 10.0  # how far before a change its key's versions are compared; dates are coarse
CONTEXT_VERSIONS = 10  # older versions that are matched too, to tell equal versions apart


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


class VersionsJob:
    """Extends a KeyJob to a bucket that has versioning on both sides."""

    def __init__(self, job: KeyJob, versions: Versions) -> None:
        self.job = job
        self.versions = versions
        self.target = job.target
        self.bucket, self.key = job.turn.place
        self.changes = job.turn.changes

    def send(self, latest: Version) -> Outcome:
        """Send the versions that the target lacks, oldest first."""
        if self._must_wait(latest):
            return Outcome.HELD
        is_edited = not latest.is_marker and latest.info.is_foreign
        if is_edited and self.job.remote and not self.job.requests:
            info, content = self.job.sides.store.open_object(self.bucket, self.key)
            with contextlib.closing(content):
                if self.job.is_truncated(info, content):
                    return Outcome.DIFFERENT
        if self._is_only_new_version(latest):
            self._send_version(latest)
            return Outcome.SENT

        began = min(change.began for change in self.changes)
        after = began - HISTORY_SECONDS - self.job.sides.settings.skipped()
        listed = self.versions.scan(self.bucket, self.key, "", "", "")
        local = history(listed, self.key, after, CONTEXT_VERSIONS)
        listed = self.target.scan(self.bucket, True, self.key)
        remote = history(listed, self.key, after - HISTORY_SECONDS, 3 * CONTEXT_VERSIONS)
        if not local:
            return Outcome.UNCHANGED  # the versions have just been deleted
        if self._must_wait(local[-1]):
            return Outcome.HELD
        if self.job.remote and not remote:  # the target's listing hides the key
            return self._send_latest(local[-1])

        missing, copies = self._match(local, remote)
        missing = [each for each in missing if each.info.modified > after or each is local[-1]]
        for version, copy in copies:
            if version.id in self.job.tagged and not version.is_marker:
                self.target.set_tags(self.bucket, self.key, tags_of(version.info), copy.id)
        if remote and not self.job.requests:
            is_current = self._is_copy(local[-1], remote[-1])
            if is_current and all(version.is_marker for version in missing):
                return self._send_latest(local[-1])
            is_known = any(copy is remote[-1] for _, copy in copies)
            if not self._may_extend(local[-1], remote[-1], is_known, bool(missing)):
                return Outcome.DIFFERENT
            self.job.cause = Cause.CLIENT  # the versions are the record of what clients did
        if not missing:
            return self._send_latest(local[-1])
        overtaken = local[: local.index(copies[-1][0])] if copies else []
        self._send_missing(missing, local[-1], {each.id for each in overtaken})
        return Outcome.SENT

    def _must_wait(self, latest: Version) -> bool:
        """Return whether the latest version is a delete marker that may not be sent yet."""
        is_history = not self.job.remote and all(change.kind == RESYNC for change in self.changes)
        return latest.is_marker and not (self.job.turn.may_delete or is_history)

    def _is_only_new_version(self, latest: Version) -> bool:
        """Return whether the target lacks just the latest version, which needs no listing."""
        if not self.job.requests or len(self.changes) > 1 or self.changes[0].version != latest.id:
            return False
        newest = itertools.islice(self.versions.scan(self.bucket, self.key, "", "", ""), 2)
        found = [version for version in newest if version.key == self.key]
        if not found or found[0].id != latest.id:
            return False
        if len(found) == 1:
            return self.job.current is None and not latest.is_marker
        if self.job.remote is None or found[1].is_marker:
            return False
        return found[1].info.etag == self.job.remote.etag != latest.info.etag

    def _is_copy(self, local: Version, remote: Version) -> bool:
        """Like Target.is_copy, but the date of a file without a record says nothing."""
        if local.is_marker or remote.is_marker or not local.info.is_foreign:
            return self.target.is_copy(self.bucket, local, remote)
        view = self.versions.select(self.bucket, self.key, local.id)
        info, content = view.open_object(self.bucket, self.key)
        with contextlib.closing(content):
            return self.target.has_content(self.bucket, info, content, remote.info, remote.id)

    def _match(
        self, local: list[Version], remote: list[Version]
    ) -> tuple[list[Version], list[tuple[Version, Version]]]:
        """Return the local versions that have no copy, and the others with their copies."""
        missing: list[Version] = []
        copies: list[tuple[Version, Version]] = []
        unmatched = dict(enumerate(remote))
        previous = -1  # the position of the last copy
        for version in local:
            matches = [at for at, each in unmatched.items() if self._is_copy(version, each)]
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
        evidence = self.job.evidence
        if evidence.overrules(latest.info, top.info):
            return True
        is_later = evidence.changed(latest.info) > top.info.modified or not top.is_marker
        is_successor = is_later and evidence.is_successor(latest.info)
        if is_successor and not latest.is_marker:
            return True
        if not is_known or (top.is_marker and not has_missing):
            return False
        # We were interrupted, or the key has changed while the extension was not loaded.
        return is_successor or self.job.sides.pairing.covers(top.info.modified)

    def _send_latest(self, latest: Version) -> Outcome:
        """Make the latest version the target's current object, as far as the changes allow."""
        if not latest.is_marker:
            return self.job.send_current(self.versions.select(self.bucket, self.key, latest.id))
        if self.job.remote is None:
            return Outcome.UNCHANGED
        if self.job.cause is Cause.RESYNC:
            return Outcome.DIFFERENT
        self._send_version(latest)
        return Outcome.SENT

    def _send_missing(self, missing: list[Version], latest: Version, overtaken: set[str]) -> None:
        """Send versions in order, with the latest on top. A rejected version stops no other.

        `overtaken` has the IDs of the versions that are older than a version on the target."""
        if not latest.is_marker and (missing[-1] is not latest or missing[0].id in overtaken):
            # An old version is about to become current, so it must be possible to send the latest.
            view = self.versions.select(self.bucket, self.key, latest.id)
            info, content = view.open_object(self.bucket, self.key)
            try:
                with contextlib.closing(content):
                    verify_source(info, content)
            except S3Error:
                if self.job.remote and missing[-1] is not latest:
                    raise
                missing = [each for each in missing if each.id not in overtaken] or [latest]
        rejection: Exception | None = None
        has_sent = False
        for version in missing:
            if version is not latest:
                try:
                    self._send_version(version, version.id in overtaken)
                    has_sent = True
                except (RemoteError, S3Error, ValueError) as error:
                    if isinstance(error, RemoteError) and error.is_temporary:
                        raise
                    rejection = error
        if has_sent or missing[-1] is latest:
            self._send_version(latest)
        if rejection:
            raise rejection

    def _send_version(self, version: Version, is_late: bool = False) -> None:
        if version.is_marker:
            self.job.delete()
            return
        store = self.versions.select(self.bucket, self.key, version.id)
        if found := existing(store.open_object, self.bucket, self.key):
            with contextlib.closing(found[1]) as content:
                self.job.upload(labeled(found[0], is_late), content)
