"""Restore buckets: create each bucket, hand its keys to threads, and then configure it.

A bucket that a restore has created has a journal, so that a later run can finish or update it. The
settings of any other bucket are never changed."""

import errno
import functools
import itertools
import queue
import time
from collections.abc import Iterator, Mapping

import zs3

from ..._remote.listings import join
from ..._remote.remote_errors import FAILURES, describe_error
from ..._remote.remote_server import RemoteServer
from ..._remote.reserved_keys import CONFIGURATION_NAMES, CONFIGURATION_PREFIX, LOCK_NAME
from ...server.features.public_access import BLOCK, public_grants
from ...server.serving.jobs import start_thread
from ...server.storage.versions import SUSPENDED, Version
from .configuration import Configuration, block_document, unconfirmed_settings
from .destination import JOURNAL, Destination, Journal
from .keys import BucketJob, KeyJob
from .options import Options
from .protections import Protections
from .report import Count, Report
from .source import CANNOT_LIST_VERSIONS, SourceBucket

DISK_ERRORS = (errno.ENOSPC, errno.EROFS, getattr(errno, "EDQUOT", errno.ENOSPC))
IGNORES_ACLS = (
    "MinIO ignores public ACLs, so the new buckets do too. To let ACLs publish objects, delete a"
    " bucket's Block Public Access setting."
)
NO_DEFAULT_ENCRYPTION = (
    "The default encryption of {} was left out, because zs3 encrypts nothing. Encrypt the disk"
    " instead."
)


class Restore:
    """Copies buckets into a data directory, several keys at a time."""

    def __init__(
        self, client: RemoteServer, destination: Destination, options: Options, report: Report
    ) -> None:
        self.client = client
        self.destination = destination
        self.options = options
        self.report = report
        self._stop_reason = ""
        self._keys: queue.Queue[KeyJob | None] = queue.Queue(options.jobs * 4)
        for _ in range(options.jobs):
            start_thread(self._work)

    def close(self) -> None:
        """Let the idle threads exit, without waiting for the others."""
        self._stop_reason = self._stop_reason or "interrupted"
        for _ in range(min(self.options.jobs, self._keys.maxsize - self._keys.qsize())):
            self._keys.put_nowait(None)

    def restore_buckets(self, buckets: list[str]) -> str:
        """Restore buckets, and report what fails. Return why the restore had to stop, or ""."""
        for bucket in itertools.takewhile(lambda _: not self._stop_reason, buckets):
            try:
                self._restore_bucket(bucket)
            except FAILURES as error:
                self._report_error(bucket, bucket, error)
        return self._stop_reason

    def _restore_bucket(self, bucket: str) -> None:
        if not zs3.is_bucket_name(bucket):
            raise ValueError("this is not a valid bucket name in zs3")
        began = time.time()
        source = SourceBucket(self.client, bucket, self.options, self.report)
        keys = source.keys()
        first = list(itertools.islice(keys, 1))  # fails before anything is created
        configuration = self._configuration(source)
        versioning = self._wanted_versioning(source, configuration)
        settings = self.destination.settings(bucket)
        is_new = settings is None
        changes_before = self.report.changes()
        enables_versioning = bool(versioning) and self._may_enable_versioning(bucket)
        if self.options.writes:
            self._prepare(bucket, enables_versioning, began + self.client.clock_offset)
        self._configure(configuration, bucket, [LOCK_NAME])  # before any version gets a lock
        job = self._describe(source, configuration, enables_versioning)
        # An empty bucket on the server is more likely an accident than a reason to remove it all.
        job.may_remove = bool(first) and not is_new and self._may_remove(job)
        self._restore_keys(job, itertools.chain(first, keys), has_local_keys=not is_new)
        if self._stop_reason:
            return
        lacks_versions = source.may_hide_versions and source.has_shown_version_id
        if lacks_versions:  # the journal stays unfinished, so a later run can enable versioning
            self.report.fail(bucket, CANNOT_LIST_VERSIONS)
        self._configure(configuration, bucket, list(CONFIGURATION_NAMES[1:]))
        if not self.options.check:
            self._report_encryption(source)
        if settings is not None:
            self._check_own_settings(job, settings, self.report.changes() > changes_before)
        journal = self.destination.journal(bucket)
        if self.options.writes and journal and not (journal.is_finished or lacks_versions):
            if versioning == SUSPENDED:
                self.destination.versions.set_state(bucket, versioning)
            self.destination.update_journal(bucket, is_finished=True)
        self.report.add(Count.BUCKETS)

    def _configuration(self, source: SourceBucket) -> Configuration | None:
        """Return what is to be copied besides the objects."""
        if self.options.configuration:
            return Configuration(source)
        if self.options.check:
            return None
        journal = self.destination.journal(source.name)
        if journal:
            may_configure = not journal.is_finished or self.destination.is_unused(source.name)
            return Protections(source, may_configure)
        return Protections(source, may_configure=self.destination.settings(source.name) is None)

    def _report_encryption(self, source: SourceBucket) -> None:
        try:
            if source.has_default_encryption():
                self.report.note(NO_DEFAULT_ENCRYPTION.format(source.name))
        except FAILURES as error:
            self._report_error(source.name, f"{source.name}?encryption", error)

    def _check_own_settings(
        self, job: BucketJob, settings: Mapping[str, str], has_changed: bool
    ) -> None:
        """Report the settings of an existing bucket that may be older than its new objects."""
        names = [] if self.options.configuration else unconfirmed_settings(job.source, settings)
        if job.configuration:
            names = [name for name in names if name not in job.configuration.settled]
        if job.has_public_acl:
            names.append("ACL")
        if names:
            self.report.add(Count.DOUBTS, has_changed)
            self.report.note(
                f"The bucket {job.source.name} keeps its own settings ({', '.join(names)}). If they"
                " are from an old backup, they may expose or expire the restored objects."
            )

    def _wanted_versioning(self, source: SourceBucket, configuration: Configuration | None) -> str:
        """Return the versioning state that the bucket would get if it were new."""
        saved = configuration.versioning() if configuration else None
        if saved is not None and not self.options.check:
            return saved
        return "" if self.options.current_only else source.versioning

    def _may_enable_versioning(self, bucket: str) -> bool:
        """Return whether this run may enable versioning, which cannot be undone."""
        journal = self.destination.journal(bucket)
        if journal is None:
            return self.destination.settings(bucket) is None
        if not journal.is_finished:
            return True
        if self.destination.versions.state(bucket):
            return False
        # The server's bucket has got versioning since. A bucket in use follows only on request.
        return self.options.configuration or self.destination.is_unused(bucket)

    def _prepare(self, bucket: str, enables_versioning: bool, now: float) -> None:
        """Create a bucket, or continue with a bucket that an earlier run has created."""
        server = str(self.client.endpoint)
        settings = {JOURNAL: Journal(server, now).text()}
        if self._has_ignored_acls(bucket):
            settings[BLOCK] = block_document(["IgnorePublicAcls"]).decode()
            self.report.note(IGNORES_ACLS)
        self.destination.store.create_bucket(bucket, settings)
        journal = self.destination.journal(bucket)
        if journal is None:
            return
        if journal.source not in ("", server):
            self.destination.update_journal(bucket, source="")
        if enables_versioning:
            self.destination.update_journal(bucket, is_finished=False)  # it may be suspended later
            self.destination.versions.set_state(bucket, zs3.ENABLED)

    def _has_ignored_acls(self, bucket: str) -> bool:
        """Return whether a new bucket's clients may send public ACLs that MinIO has ignored."""
        is_new = self.destination.settings(bucket) is None
        is_minio = self.client.server_name.startswith("MinIO")
        if self.options.is_from_target or not (is_new and is_minio):
            return False
        return self.client.head(bucket, CONFIGURATION_PREFIX + BLOCK) is None  # no mirror's

    def _describe(
        self, source: SourceBucket, configuration: Configuration | None, enables_versioning: bool
    ) -> BucketJob:
        """Return what the keys need to know about a bucket, which a rehearsal has not created."""
        settings = self.destination.settings(source.name)
        journal = self.destination.journal(source.name)
        if settings is None or enables_versioning:
            state = zs3.ENABLED if enables_versioning else ""
        else:
            state = self.destination.versions.state(source.name)
        return BucketJob(
            source,
            self.destination,
            configuration,
            on_error=functools.partial(self._report_error, source.name),
            versioning=state,
            exists=settings is not None,
            has_locks=settings is None or LOCK_NAME in settings,
            has_public_acl=bool(public_grants(settings or {}, {})),
            may_remove=False,
            began=journal.began if journal else 0.0,
        )

    def _may_remove(self, job: BucketJob) -> bool:
        """Return whether a bucket is nothing but an earlier restore from the same server."""
        journal = self.destination.journal(job.source.name)
        if not journal or journal.source != str(self.client.endpoint):
            return False
        needs_history = job.versioning or self.options.as_of is not None
        if needs_history and not job.source.versioning:  # the listing lacks noncurrent versions
            return False
        return self.destination.is_unused(job.source.name)

    def _configure(
        self, configuration: Configuration | None, bucket: str, names: list[str]
    ) -> None:
        if configuration is None or self.options.check:
            return
        for name in names:
            try:
                configuration.apply(self.destination, name, self.options.writes)
            except FAILURES as error:
                self._report_error(bucket, f"{bucket}?{name}", error)

    def _report_error(self, bucket: str, name: str, error: Exception) -> None:
        """Report a failure, and stop the restore if everything else would fail too."""
        if self._stop_reason:
            return
        if isinstance(error, OSError) and error.errno in DISK_ERRORS:
            self._stop_reason = f"cannot write to the data directory: {error.strerror}"
            return
        try:
            self.client.check(bucket)
        except FAILURES as outage:
            self._stop_reason = f"{self.client.endpoint}: {describe_error(outage)}"
            return
        self.report.fail(name, describe_error(error))

    # --- Keys ---

    def _restore_keys(
        self, job: BucketJob, keys: Iterator[list[Version]], has_local_keys: bool
    ) -> None:
        """Hand the keys of both sides to the threads, and wait until they are done."""
        local = self.destination.scan(job.source.name) if has_local_keys else iter(())
        only_local: dict[str, None] = {}  # they come last: the server's keys may be unsorted
        try:
            for key, _, remote in join(local, itertools.chain.from_iterable(keys)):
                if self._stop_reason:
                    break
                if remote:
                    only_local.pop(key, None)
                    self._keys.put(KeyJob(job, key, remote))
                else:
                    only_local[key] = None
            for key in only_local:
                self._keys.put(KeyJob(job, key, []))
        except FAILURES:
            self._keys.join()
            raise
        self._keys.join()

    def _work(self) -> None:
        while job := self._keys.get():
            try:
                if not self._stop_reason:
                    job.run()
            except Exception as error:  # a thread that died would leave keys out silently
                self._report_error(job.bucket, job.name, error)
            finally:
                self._keys.task_done()
