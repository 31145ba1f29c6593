"""Copy buckets from an S3 server, such as the mirror's target, into a data directory.

Objects keep their metadata, tags, dates and multipart ETags, and versioned buckets keep their
versions and delete markers. Each object is checked against its ETag or checksum. The S3 server is
only read. After an interruption, run the same command again: it copies only what is missing.

Bucket policies, lifecycle rules and other bucket configuration are not copied.

Exit status: 0 if everything was copied, 1 if not, 2 for invalid arguments."""

from __future__ import annotations

import argparse
import contextlib
import errno
import itertools
import os
import queue
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, cast
from urllib.parse import quote, urlencode

import zs3

from ..extensions._mirror.target import has_same_metadata, tags_of
from ..extensions._shared.remote_server import FAILURES, RemoteError, RemoteServer, describe_error
from ._restore.download import Downloader
from ._restore.history import ORIGIN, make_plan, origin_of, stored_origin, with_distinct_dates
from ._shared.formatting import plural

DEFAULT_JOBS = 16
MAX_JOBS = 256
TERMINAL_PROGRESS_SECONDS = 0.5
LOG_PROGRESS_SECONDS = 10.0
DISK_ERRORS = (errno.ENOSPC, errno.EROFS, getattr(errno, "EDQUOT", errno.ENOSPC))


class StoppedError(Exception):
    """The restore cannot go on. The message says why."""


class Progress:
    """Counts and prints what the restore does. Thread-safe."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self._is_terminal = sys.stderr.isatty()
        self._interval = TERMINAL_PROGRESS_SECONDS if self._is_terminal else LOG_PROGRESS_SECONDS
        self._began = time.monotonic()
        self._shown = self._began
        self._line_chars = 0
        self._lock = threading.Lock()  # guards the counts and the terminal

    def add(self, name: str, number: int = 1) -> None:
        """Add to a count, and show the progress if that is due."""
        with self._lock:
            self.counts[name] += number
            now = time.monotonic()
            if now >= self._shown + self._interval:
                self._shown = now
                mebibytes = self.counts["bytes"] / 2**20
                copied = plural(self.counts["objects"], "object")
                line = (
                    f"{copied} copied, {self.counts['present']:,} already present,"
                    f" {mebibytes:.1f} MiB at {mebibytes / (now - self._began):.1f} MiB/s"
                )
                if self._is_terminal:
                    print(f"\r{line:{self._line_chars}}", end="", file=sys.stderr, flush=True)
                    self._line_chars = len(line)
                else:
                    print(line, file=sys.stderr, flush=True)

    def say(self, text: str) -> None:
        """Print a line of the result."""
        with self._lock:
            if self._line_chars:
                print("\r" + " " * self._line_chars, end="\r", file=sys.stderr, flush=True)
                self._line_chars = 0
            print(text, flush=True)

    def fail(self, name: str, reason: str) -> None:
        """Report something that was not copied."""
        self.add("failed")
        self.say(f"not restored: {name!r}: {reason}")

    def summary(self) -> str:
        """Return the totals."""
        counts = self.counts
        objects = plural(counts["objects"], "object")
        versions = "or version" if counts["objects"] == 1 else "and versions"
        markers = plural(counts["markers"], "delete marker")
        lines = [
            f"Restored {objects} {versions} ({counts['bytes'] / 2**20:.1f} MiB)"
            f" and {markers} in {plural(counts['buckets'], 'bucket')}."
        ]
        if present := counts["present"]:
            verb = "was" if present == 1 else "were"
            lines.append(f"{plural(present, 'key')} {verb} already present.")
        if unverified := counts["unverified"]:
            lines.append(f"{plural(unverified, 'object')} could only be checked by size.")
        if failed := counts["failed"]:
            verb = "was" if failed == 1 else "were"
            lines.append(f"{failed:,} {verb} NOT restored; see above.")
        return "\n".join(lines)


class Restore:
    """Copies buckets into a store, several keys at a time."""

    def __init__(
        self, client: RemoteServer, store: zs3.FileStore, options: argparse.Namespace
    ) -> None:
        self.client = client
        self.store = store
        self.options = options
        self.progress = Progress()
        self.versions = cast(zs3.Versions, store.versions)
        self._files = cast(Any, store.files)
        self._has_tags = not options.no_tags
        self._stop_reason = ""
        # The store takes its dates from now(), so each thread sets the date of what it writes.
        self._clock = threading.local()
        self._files.now = lambda: getattr(self._clock, "nanoseconds", 0) or time.time_ns()
        self._keys: queue.Queue[tuple[str, list[zs3.Version]]] = queue.Queue(options.jobs * 4)
        for _ in range(options.jobs):
            threading.Thread(target=self._work, daemon=True).start()

    # --- Buckets ---

    def restore_bucket(self, bucket: str) -> None:
        """Restore one bucket, and report what fails. Raises StoppedError."""
        try:
            if not zs3.is_bucket_name(bucket):
                raise ValueError("this is not a valid bucket name in zs3")
            state = self.client.versioning(bucket)
            keys = self._list_keys(bucket, has_versions=bool(state))
            first = list(itertools.islice(keys, 1))  # fails before anything is created
            self.store.create_bucket(bucket)
            if state and self.versions.state(bucket) != zs3.ENABLED:
                self.versions.set_state(bucket, zs3.ENABLED)
            self._restore_keys(bucket, itertools.chain(first, keys))
            if state == zs3.SUSPENDED:
                self.versions.set_state(bucket, state)
            self.progress.add("buckets")
        except FAILURES as error:
            self._report(bucket, bucket, error)
        if self._stop_reason:
            raise StoppedError(self._stop_reason)

    def _list_keys(self, bucket: str, has_versions: bool) -> Iterator[list[zs3.Version]]:
        """Yield the versions of each key, oldest first."""
        listing = self.client.scan(bucket, versions=has_versions)
        for _, group in itertools.groupby(listing, lambda version: version.key):
            yield with_distinct_dates(list(group)[::-1])

    def _restore_keys(self, bucket: str, keys: Iterator[list[zs3.Version]]) -> None:
        """Hand keys to the threads, and wait until they are done."""
        try:
            for versions in keys:
                if self._stop_reason:
                    break
                self._keys.put((bucket, versions))
        except FAILURES:
            self._keys.join()
            raise
        self._keys.join()

    def _report(self, bucket: str, name: str, error: Exception) -> None:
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
        self.progress.fail(name, describe_error(error))

    # --- Keys ---

    def _work(self) -> None:
        while True:
            bucket, versions = self._keys.get()
            key = versions[0].key
            try:
                if not self._stop_reason and not self._restore_key(bucket, key, versions):
                    self.progress.add("present")
            except Exception as error:  # a thread that died would leave keys out silently
                self._report(bucket, f"{bucket}/{key}", error)
            finally:
                self._keys.task_done()

    def _local_versions(self, bucket: str, key: str) -> list[zs3.Version]:
        """Return the versions that the data directory has of a key, oldest first."""
        if not self.versions.state(bucket):
            info = zs3.existing(self.store.stat_object, bucket, key)
            return [zs3.Version(key, info)] if info else []
        if self.versions.find(bucket, key, "") is None:
            return []
        listing = self.versions.scan(bucket, key, "", "", "")
        return list(itertools.takewhile(lambda version: version.key == key, listing))[::-1]

    def _restore_key(self, bucket: str, key: str, remote: list[zs3.Version]) -> bool:
        """Copy the versions of a key that are missing. Return False if there are none."""
        zs3.check_key(key)
        local = self._local_versions(bucket, key)
        plan = make_plan(local, remote)
        if (
            self.options.overwrite
            and not plan.newer
            and self._differs(bucket, local[-1], remote[-1])
        ):
            plan = plan._replace(newer=remote[-1:])
        if plan.is_conflict and not self.options.overwrite:
            raise ValueError("the data directory has a different object; --overwrite replaces it")
        for version in plan.older + plan.newer:
            try:
                if version.is_marker:
                    self._add_marker(bucket, version)
                else:
                    self._copy(bucket, version, is_current=version not in plan.older)
            except FAILURES as error:
                # The other versions are still worth having. The next run tries this one again.
                suffix = f" (version {version.id})" if version.id else ""
                self._report(bucket, f"{bucket}/{key}{suffix}", error)
                if self._stop_reason:
                    break
        return bool(plan.older or plan.newer)

    def _differs(self, bucket: str, local: zs3.Version, remote: zs3.Version) -> bool:
        """Return whether two latest versions differ in their content, metadata or tags."""
        if local.is_marker or remote.is_marker:
            return local.is_marker != remote.is_marker
        is_our_copy = stored_origin(local) == origin_of(remote)
        if not is_our_copy and local.info.etag != remote.info.etag:
            return True
        found = self.client.head(bucket, remote.key, remote.id)
        if found is None or not has_same_metadata(local.info, found):
            return True
        tags = self.client.get_tags(bucket, remote.key, remote.id) if self._has_tags else None
        return tags is not None and tags != tags_of(local.info)

    @contextlib.contextmanager
    def _dated(self, version: zs3.Version) -> Iterator[None]:
        """Give what this thread writes the date of a remote version."""
        self._clock.nanoseconds = round(version.info.modified * 1e6) * 1000
        try:
            yield
        finally:
            self._clock.nanoseconds = 0

    def _add_marker(self, bucket: str, marker: zs3.Version) -> None:
        with self._dated(marker):
            self.store.delete_object(bucket, marker.key, zs3.NO_CONDITION)
        self.progress.add("markers")

    def _stored_headers(
        self, bucket: str, version: zs3.Version, remote: zs3.ObjectInfo
    ) -> dict[str, str]:
        """Return the metadata and tags of a remote version, as zs3 stores them."""
        headers = {
            name: value
            for name, value in remote.headers.items()
            if name.startswith("x-amz-meta-") or (value and name in zs3.STORED_HEADERS)
        }
        # The header x-amz-tagging-count is no shortcut: S3 omits it if we may not read tags.
        if self._has_tags:
            try:
                tags = self.client.get_tags(bucket, version.key, version.id)
            except RemoteError as error:
                if error.status != 403:
                    raise
                text = f"cannot read its tags ({error}); --no-tags restores objects without them"
                raise ValueError(text) from None
            if tags is None and self._has_tags:
                self._has_tags = False
                self.progress.say("The server does not support tags, so none are restored.")
            if tags:
                headers[zs3.TAGS] = urlencode(tags, quote_via=quote)
        return headers | {ORIGIN: origin_of(version)}

    def _copy(self, bucket: str, version: zs3.Version, is_current: bool) -> None:
        """Download a version. It becomes the key's current object, or a noncurrent version."""
        key = version.key
        before = zs3.existing(self.store.stat_object, bucket, key)
        remote = self.client.head(bucket, key, version.id)
        if remote is None:
            raise ValueError("it is in the server's listing, but the server cannot find it")
        if version.info.etag and remote.etag != version.info.etag:
            raise ValueError(
                "the server returned another object than it listed; it may have changed"
            )
        headers = self._stored_headers(bucket, version, remote)
        place = bucket, key
        if not is_current:
            name = zs3.new_name(round(version.info.modified * 1e6) * 1000)
            self._files.make_place(bucket)
            place = self._files.saved_place(bucket, key, name)
            headers |= zs3.name_header(name, key)
        unverified = []

        def fill(file: int) -> zs3.ObjectInfo:
            download = Downloader(self.client, bucket, remote, version.id).write_to(
                file, lambda size: self.progress.add("bytes", size), self.options.keep_mismatched
            )
            if not download.is_verified:
                unverified.append(version)
            parts = tuple(map(zs3.PartInfo, download.part_sizes))
            info = zs3.ObjectInfo(place[1], remote.size, download.etag, 0.0, headers, parts=parts)
            if download.crc32:
                return replace(
                    info, checksums={"CRC32": download.crc32}, checksum_type="FULL_OBJECT"
                )
            return info

        def check_unchanged(current: zs3.ObjectInfo | None) -> None:
            if is_current and current != before:  # a server is running on the data directory
                raise ValueError("a client wrote this key during the restore")

        with self._dated(version):
            self.store.write(*place, zs3.Condition(guards=(check_unchanged,)), fill)
        self.progress.add("objects")
        self.progress.add("unverified", len(unverified))


# --- The command line ---


def make_parser() -> argparse.ArgumentParser:
    """Return the parser of the command's arguments."""
    parser = argparse.ArgumentParser(
        prog="zs3 restore",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.add_argument(
        "url",
        nargs="?",
        help="https://ACCESS_KEY:SECRET_KEY@HOST[:PORT][/BUCKET_PREFIX], as for --mirror"
        " (default: ZS3_MIRROR or ZS3_MIRROR_FILE)",
    )
    parser.add_argument("--mirror", metavar="URL", help="another way to give the URL")
    parser.add_argument(
        "--data-dir",
        metavar="DIR",
        help="created if it is missing (default: ZS3_DATA_DIR, or data)",
    )
    parser.add_argument(
        "--bucket",
        action="append",
        default=[],
        metavar="NAME,...",
        help="restore only these buckets, named without the URL's prefix",
    )
    parser.add_argument(
        "--jobs",
        type=int,
        default=DEFAULT_JOBS,
        metavar="N",
        help=f"objects to download at once (default: {DEFAULT_JOBS})",
    )
    flags = {
        "--overwrite": "replace objects in the data directory that differ from the server's",
        "--no-tags": "don't read tags, for credentials that may not",
        "--keep-mismatched": "also restore objects that do not match their ETag or checksum",
        "--fsync": "flush each object to the disk, instead of everything at the end",
    }
    for flag, text in flags.items():
        parser.add_argument(flag, action="store_true", help=text)
    return parser


def parse_arguments(parser: argparse.ArgumentParser, arguments: list[str]) -> argparse.Namespace:
    """Parse the arguments. Raises ValueError, whose message never repeats a URL with its secret."""
    options, unknown = parser.parse_known_args(arguments)
    if unknown:
        name = unknown[0].partition("=")[0]
        is_option = name.startswith("-") and "@" not in name
        raise ValueError(f"unknown option {name}" if is_option else "too many arguments")
    if options.url and options.mirror:
        raise ValueError("give the URL only once")
    options.url = options.url or options.mirror or zs3.environment("ZS3_MIRROR")
    if not options.url:
        raise ValueError("give the S3 server's URL, or set ZS3_MIRROR_FILE")
    if not 1 <= options.jobs <= MAX_JOBS:
        raise ValueError(f"--jobs must be between 1 and {MAX_JOBS}")
    options.data_dir = options.data_dir or zs3.environment("ZS3_DATA_DIR") or "data"
    options.bucket = [name for names in options.bucket for name in names.split(",") if name]
    if not all(map(zs3.is_bucket_name, options.bucket)):
        raise ValueError("--bucket has an invalid bucket name")
    return options


def open_store(directory: str, fsync: bool) -> zs3.FileStore:
    """Open a standalone data directory, or create it as the server would. Raises OSError."""
    os.makedirs(directory, exist_ok=True)
    zs3.check_owner(directory, distributed=False)
    if not os.path.exists(f"{directory}/.meta"):
        os.makedirs(f"{directory}/{zs3.AS_S3}")
    return zs3.FileStore(directory, fsync)


def main(arguments: list[str]) -> int:
    """Run the command, and return its exit status."""
    parser = make_parser()
    try:
        options = parse_arguments(parser, arguments)
        client = RemoteServer(options.url)
    except ValueError as error:
        parser.error(str(error))
    if hasattr(sys.stdout, "reconfigure"):
        sys.stdout.reconfigure(errors="backslashreplace")  # keys can have any characters

    with contextlib.closing(client):
        try:
            buckets = options.bucket or client.list_buckets()
            if not buckets:
                raise ValueError("there are no buckets to restore")
        except FAILURES as error:
            is_denied = isinstance(error, RemoteError) and error.code == "AccessDenied"
            hint = ". If you may not list buckets, name them with --bucket" if is_denied else ""
            print(f"zs3 restore: {client.endpoint}: {describe_error(error)}{hint}", file=sys.stderr)
            return 1
        try:
            store = open_store(options.data_dir, options.fsync)
        except OSError as error:
            parser.error(f"cannot use the data directory {options.data_dir}: {error.strerror}")
        with contextlib.closing(store):
            return run(Restore(client, store, options), buckets)


def run(restore: Restore, buckets: list[str]) -> int:
    """Restore some buckets, print the result, and return the exit status."""
    reason = ""
    try:
        for bucket in buckets:
            restore.restore_bucket(bucket)
    except StoppedError as error:
        reason = str(error)
    except KeyboardInterrupt:
        reason = "interrupted"
    if hasattr(os, "sync") and not restore.options.fsync:  # Windows has none
        os.sync()
    restore.progress.say(restore.progress.summary())
    if restore.client.server_name.startswith("MinIO"):
        restore.progress.say(
            "MinIO does not list a key such as a/b while it has an object a, so any such keys"
            " were not found."
        )
    if reason:
        print(f"zs3 restore: {reason}. Run the same command again to continue.", file=sys.stderr)
    return 1 if reason or restore.progress.counts["failed"] else 0
