"""Reads, lists and prunes the versions of a cluster's objects."""

import functools
import itertools
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any, NamedTuple, cast

import zs3
from zs3 import Condition, ObjectInfo, S3Error, VersionName
from zs3_dist import DistributedStore, Row, StoredContent, Value, info_of, revision, shown

from ...server.storage.version_names import as_version
from ...server.storage.versions import Version, is_the_object, missing_version


def version_of(row: Row, newer: str) -> Version:
    """Return a row as an entry of a listing. `newer` names the version that replaced it, if any."""
    since = VersionName(newer).time / 1e9 if newer else math.inf
    info = replace(info_of(row), parts=())
    version = row.name.id
    return Version(row.key, info, version, row.name, not newer, row.is_marker, since)


class OneVersion(NamedTuple):
    """A view of the store in which a key refers to its version with a given ID."""

    store: DistributedStore
    version: str

    def __getattr__(self, name: str) -> Any:
        return getattr(self.store, name)

    def _read(self, bucket: str, key: str) -> tuple[ObjectInfo, Value]:
        """Return the version's metadata and stored value.

        Both come from one lookup, because the null version can be replaced. Raises NoSuchVersion,
        or MethodNotAllowed for a delete marker."""
        with self.store.cluster.current() as log:
            row = log.find(bucket, key, self.version, is_read=True)
        if row is None:
            raise missing_version(self.store, bucket, key, self.version)
        if not shown(row):
            text = {"Method": "GET", "ResourceType": "DeleteMarker"}
            raise S3Error("MethodNotAllowed", AllowedMethods="DELETE", **text)
        info = info_of(row)
        info.headers = as_version(info.headers) | {zs3.VERSION_ID: self.version}
        return info, row.value

    def stat_object(self, bucket: str, key: str) -> ObjectInfo:
        return self._read(bucket, key)[0]

    def open_object(self, bucket: str, key: str) -> tuple[ObjectInfo, StoredContent]:
        info, value = self._read(bucket, key)
        return info, StoredContent(self.store.cluster, value)

    def change(self, bucket: str, key: str, name: str, value: Any) -> None:
        self.stat_object(bucket, key)
        self.store.change(bucket, key, name, value, self.version)

    def delete_object(
        self, bucket: str, key: str, condition: Condition
    ) -> Mapping[str, str] | None:
        headers = self.store.delete_object(bucket, key, condition, self.version)
        state = functools.partial(self.store.cluster.log.versioning, bucket)
        return None if is_the_object(self.version, state) else headers


class StoredVersions:
    """The `zs3.Versions` of a cluster."""

    def __init__(self, store: DistributedStore) -> None:
        self.store = store
        self.cluster = store.cluster

    def state(self, bucket: str) -> str:
        if bucket.startswith("_"):  # an endpoint such as /_zs3/ping, which must not wait
            return ""
        return self.store.stat_bucket(bucket).settings.get(zs3.VERSIONING, "")

    def set_state(self, bucket: str, state: zs3.NewValue) -> None:
        self.store.change(bucket, "", zs3.VERSIONING, state)

    def select(self, bucket: str, key: str, version: str) -> zs3.Store:
        return cast(zs3.Store, OneVersion(self.store, version))

    def find(self, bucket: str, key: str, version: str) -> Version | None:
        with self.cluster.current() as log, log.lock:
            row = log.find(bucket, key, version, is_read=True)
            return row and version_of(row, log.newer_name(bucket, key, row.name))

    def _shown(self, rows: Iterable[Row]) -> Iterator[Version]:
        """Convert rows, with the newest of each key first, to the entries of a listing."""
        before = Row("", zs3.VersionName(), {})
        for row in rows:
            yield version_of(row, before.name if before.key == row.key else "")
            before = row

    def scan(
        self, bucket: str, prefix: str, start: str, mark: str, delimiter: str
    ) -> Iterator[Version]:
        with self.cluster.current() as log:
            if mark == "null":  # a version ID, which has to be turned into a name
                row = log.find(bucket, start, "null")
                mark = row.name if row else ""
            rows = log.scan(bucket, prefix, start, delimiter, mark, every=True)
            for version in self._shown(rows):
                is_latest = version.is_latest and not (mark and version.key == start)
                yield version._replace(is_latest=is_latest)

    def prune(self, bucket: str, choose: Callable[[list[Version]], Collection[str]]) -> None:
        """Permanently delete the versions that `choose` selects, key by key.

        No lock keeps clients from changing a key between the choice and the deletion. So each
        command names the state that the choice was based on: the key's latest version, and the
        revision of the version to delete. If either has changed, the command has no effect.
        """
        rows = self.cluster.log.scan(bucket, every=True)
        for key, group in itertools.groupby(rows, lambda row: row.key):
            found = list(group)
            versions = list(self._shown(found))
            marks = choose(versions) if len(versions) > 1 or versions[0].is_marker else ()
            # The oldest goes first. Deleting the latest first would make an older version current.
            for _, name, head in reversed(found):
                # A scan returns only the head of each value, but a revision covers all of it. So
                # read the row again, and check that it is still what `choose` has seen.
                row = self.cluster.log.find(bucket, key, name.id) if name in marks else None
                if row and row.name == name and row.value["info"] == head["info"]:
                    self.cluster.change(  # it has no effect if the key has changed since
                        "erase",
                        bucket=bucket,
                        key=key,
                        version=name.id,
                        latest=found[0].name,
                        seen=revision(row),
                    )
