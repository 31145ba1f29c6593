"""Send the versions of one key that follow the last version that the target has.

The target may have expired earlier versions, so they are never sent. No version is deleted."""

import contextlib
import itertools
from collections.abc import Iterable

from zs3 import S3Error, existing, verify_source

from ..._remote.origins import latest_of
from ..._remote.part_sizes import TooLargeError, is_about_quota
from ..._remote.remote_errors import RemoteError, describe_error
from ..._remote.uploader import tags_of
from ...server.storage.versions import Version, Versions
from .changes import Outcome
from .evidence import TICK_SECONDS
from .gate import Cause
from .progress import Position, Progress
from .sync import KeyJob, unlabeled
from .target import DIGEST_ERRORS

HISTORY_SECONDS = 10.0  # how far before a change its key's versions are compared; dates are coarse
CONTEXT_VERSIONS = 10  # older versions that are matched too, to tell equal versions apart
VERSION_ERRORS = {"ObjectCorrupted", "InvalidArgument", "MetadataTooLarge"}


def is_hopeless(error: RemoteError | S3Error) -> bool:
    """Return whether a version can never arrive. A quota or a proxy's limit can be raised."""
    if isinstance(error, TooLargeError):
        return error.is_permanent
    return error.code in VERSION_ERRORS and not is_about_quota(error)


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
        self.progress = Progress(job.sides, job.turn.place)

    def send(self, latest: Version) -> Outcome:
        """Send the versions that the target lacks, oldest first."""
        if wait := self._wait_for_marker(latest):
            return wait
        if self._is_only_new_version(latest):
            self._send_in_order([latest])
            return Outcome.SENT
        return self._send_since(min(change.began for change in self.changes))

    def _send_since(self, began: float) -> Outcome:
        """Compare the versions since about this time, and send what is missing."""
        after = began - HISTORY_SECONDS - self.job.sides.settings.skipped()
        listed = self.versions.scan(self.bucket, self.key, "", "", "")
        local = history(listed, self.key, after, CONTEXT_VERSIONS)
        remote = []
        if may_list := self.target.may_list_versions(self.bucket):
            listed = self.target.scan(self.bucket, True, self.key)
            remote = history(listed, self.key, after - HISTORY_SECONDS, 3 * CONTEXT_VERSIONS)
        if not (latest := latest_of(local)):
            return Outcome.UNCHANGED  # the versions have just been deleted
        if wait := self._wait_for_marker(latest):
            return wait
        is_absent = may_list and not (self.job.current or remote)  # the target may have lost it
        position = None if is_absent else self._position(local, remote)
        if self.job.remote and not (remote or position):  # the target's listing hides the key
            return self._send_latest(latest)

        missing, copies = self._match(local, remote)
        if position:  # a cluster's other nodes send too, so the listing may show more
            missing = min(missing, local[position.done :], key=len)
        if began and len(missing) == len(local) > CONTEXT_VERSIONS:  # the target is further behind
            return self._send_since(0.0)
        for version, copy in copies:
            if version.id in self.job.tagged and not version.is_marker:
                self.target.set_tags(self.bucket, self.key, tags_of(version.info), copy.id)
        is_interrupted = self.progress.stands_at_any(local[:-1])
        if is_interrupted and not missing:
            self.progress.forget()
        if is_interrupted and missing and position and position.is_certain:
            self._finish_tags(local[: position.done])
            if not self.job.requests:
                self.job.cause = Cause.CLIENT  # an earlier turn has begun to send these versions
        elif remote and not self.job.requests:
            # Where ETags cannot tell, all versions of one size look like the latest.
            own = latest.info
            is_exact = latest.is_marker or own.is_foreign or self.job.evidence.is_copy_of(own.etag)
            if (is_exact or not missing) and self._is_copy(latest, remote[-1]):
                return self._send_latest(latest)
            is_known = any(copy is remote[-1] for _, copy in copies)
            if not self._may_extend(latest, remote[-1], is_known, bool(missing)):
                return Outcome.DIFFERENT
            self.job.cause = Cause.CLIENT  # the versions are the record of what clients did
        if not missing:
            return self._send_latest(latest)
        self._send_in_order([*self._without_expired(missing[:-1]), latest])
        return Outcome.SENT

    def _position(self, local: list[Version], remote: list[Version]) -> Position | None:
        """Return how far the receipts say that the versions have been sent."""
        top = self.job.current

        def is_copy(version: Version) -> bool:
            is_receipted = self.job.evidence.is_copy_of(version.info.etag)
            return top is not None and (is_receipted or self._is_copy(version, top))

        position = self.progress.position(local, top, is_copy)
        receipt = self.job.evidence.receipt
        if position or remote or not receipt:
            return position
        count = sum(version.info.modified <= receipt.changed for version in local)
        return Position(count, is_certain=False)

    def _finish_tags(self, sent: list[Version]) -> None:
        """Tag the last copy if its upload has no receipt. Some targets get the tags afterward."""
        tags = tags_of(sent[-1].info) if sent else {}
        receipt = self.job.evidence.receipt
        if tags and self.job.remote and not (receipt and receipt.changed == sent[-1].info.modified):
            self.target.set_tags(self.bucket, self.key, tags)

    def _wait_for_marker(self, latest: Version) -> Outcome | None:
        """Return the turn's outcome if a delete marker must wait, or None if the turn can go on."""
        if not latest.is_marker:
            return None
        job = self.job
        return job.turn.wait_for_missing_key(is_sending=True, would_delete=bool(job.remote))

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
        """Return the local versions after the last that has a copy, and those with their copies."""
        missing: list[Version] = []
        copies: list[tuple[Version, Version]] = []
        start = 0  # the position after the last copy
        written = {change.version for change in self.job.requests}
        receipt = self.job.evidence.receipt
        for version in local:
            # Versions can look alike, so a copy cannot be older than a version that it skips.
            earliest = int(missing[-1].info.modified) if missing else 0
            # Nor can it be older than a client's upload. But the two clocks can differ by seconds,
            # so don't compare them if the receipt says that an earlier turn has sent the upload.
            was_sent = receipt and version.info.modified <= receipt.changed
            if version.id in written and not (version.is_marker or was_sent):
                earliest = int(version.info.modified)
            later = (at for at in range(start, len(remote)) if remote[at].info.modified >= earliest)
            found = next((at for at in later if self._is_copy(version, remote[at])), None)
            follows_marker = bool(copies) and copies[-1][0].is_marker and not missing
            if found is None:
                missing.append(version)
            elif found == start or not (version.is_marker and follows_marker):  # MinIO merges them
                copies.append((version, remote[found]))
                start = found + 1
                missing.clear()
        return missing, copies

    def _may_extend(self, latest: Version, top: Version, is_known: bool, has_missing: bool) -> bool:
        """Return whether a resync may add versions on top of the target's latest version.

        `is_known` says whether that version is a copy of a local version."""
        evidence = self.job.evidence
        if evidence.overrules(latest.info, top.info):
            return True
        is_later = latest.info.modified > top.info.modified or not top.is_marker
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
        self._send_in_order([latest])
        return Outcome.SENT

    def _without_expired(self, missing: list[Version]) -> list[Version]:
        """Leave out the versions that were sent long ago, which the target may have expired."""
        receipt = self.job.evidence.receipt
        queued = [change.began - TICK_SECONDS for change in self.job.requests]
        sent_until = min([receipt.changed if receipt else 0.0, *queued])
        return [version for version in missing if version.info.modified > sent_until]

    def _send_in_order(self, versions: list[Version]) -> None:
        """Send versions. Each waits for the earlier versions, unless they can never arrive."""
        top = self.job.current
        is_flushed = len(versions) > 1
        has_skipped = False
        for version in versions:
            if not has_skipped:  # a retry begins with a skipped version, until a later one arrives
                self.progress.begin(version, top, is_flushed)
            with self.target.adding_version(self.bucket, self.key, top):
                if version.is_latest:
                    self._send_version(version)
                elif not self._send_noncurrent(version):
                    has_skipped = True
                    continue
            if has_skipped:
                self.progress.begin(version, top, is_flushed)
                has_skipped = False
            if not version.is_latest:
                top = self.target.current(self.bucket, self.key)

    def _send_noncurrent(self, version: Version) -> bool:
        """Send a version. If it can never arrive, report it and return False."""
        left_out = self.job.sides.queues.left_out
        try:
            self._send_version(version)
        except (RemoteError, S3Error) as error:
            if not is_hopeless(error):
                raise
            left_out.add(self.job.turn.place, version.id, describe_error(error))
            return False
        left_out.remove(self.job.turn.place, version.id)
        return True

    def _send_version(self, version: Version) -> None:
        if version.is_marker:
            self.job.delete()
            return
        store = self.versions.select(self.bucket, self.key, version.id)
        if found := existing(store.open_object, self.bucket, self.key):
            with contextlib.closing(found[1]) as content:
                try:
                    self.job.upload(unlabeled(found[0]), content)
                except RemoteError as error:
                    if error.code in DIGEST_ERRORS:  # the file is corrupted, or else the line
                        verify_source(found[0], content)
                    raise
