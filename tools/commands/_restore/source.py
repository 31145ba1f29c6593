"""A bucket on the S3 server that `zs3 restore` reads. Nothing here changes the server."""

import math
from collections.abc import Iterator
from dataclasses import replace
from urllib.parse import quote, urlencode

import zs3

from ..._remote.listings import COMPLETE_LISTERS, join
from ..._remote.origins import latest_of
from ..._remote.remote_errors import UNSUPPORTED, RemoteError, tolerating
from ..._remote.remote_responses import GENERATION, object_info
from ..._remote.remote_server import RemoteServer
from ..._remote.reserved_keys import (
    CONFIGURATION_PREFIX,
    PROBE_KEY,
    PROBE_SIZES,
    PROTECTION_NAMES,
    SAVED_NAMES,
    UNLISTED_PREFIX,
    is_reserved,
    unlisted_key,
)
from ...server.storage.parts_in_place import EMPTY_MD5
from ...server.storage.versions import Version
from .history import with_distinct_dates
from .options import Options
from .report import Report

HAS_SAVED_CONFIGURATION = (
    "Settings that a mirror has saved under .zs3-mirror/ were left out."
    " --saved-configuration applies them."
)
OPTIONAL_KEYS = {
    CONFIGURATION_PREFIX + name for name in SAVED_NAMES if name not in PROTECTION_NAMES
}
CANNOT_LIST_VERSIONS = (
    "the server did not allow listing its versions, so only current objects were copied. Grant"
    " s3:ListBucketVersions and s3:GetObjectVersion, or use --current-only"
)
HAS_NO_VERSION_LISTING = (
    "The server cannot list the versions in {}, so any noncurrent versions were left out, and its"
    " versioning state was not copied. Only current objects can be restored."
)
CANNOT_LIST_KEY = (
    "the server does not list this key, so any noncurrent versions of it were left out;"
    " --current-only accepts that"
)
NO_HISTORY = (
    "--as-of needs a bucket with versioning, and permission to list that, to find the objects that"
    " were replaced or deleted later. Only the others are copied"
)
SCATTERED = "the server has listed some of its versions without the current version"
CORRUPTED_RECORD = "it should name a key that the server does not list, but it is corrupted"
CHANGED_WITHOUT_VERSIONING = (
    "it was changed after the time of --as-of while versioning was not enabled, so the object of"
    " that time may be lost"
)


def in_order(versions: list[Version], as_of: float | None) -> list[Version]:
    """Return the listed versions of a key, oldest first, and ending with its current state."""
    ordered = versions[::-1]
    # Google lists them oldest first, and a deleted key just has no latest version.
    if is_google := ordered[0].id.startswith(GENERATION):
        ordered.sort(key=lambda each: (each.is_latest, each.info.modified))
    last = ordered[-1]
    if not latest_of(ordered) and (is_google or as_of is None):  # others don't say when it went
        date = last.since if last.since < math.inf else last.info.modified
        info = zs3.ObjectInfo(last.key, 0, "", date)
        ordered.append(Version(last.key, info, id="deleted", is_marker=True))
    return ordered


class SourceBucket:
    """Lists and reads one bucket. Thread-safe. Methods raise one of FAILURES."""

    def __init__(self, client: RemoteServer, name: str, options: Options, report: Report) -> None:
        self.client = client
        self.name = name
        self.options = options
        self.report = report
        self.has_tags = not options.no_tags
        self.versioning = ""  # ENABLED, SUSPENDED, or "" if only current objects are listed
        self.may_hide_versions = False  # the server did not allow listing versions
        self.has_shown_version_id = False
        self.overwritten: set[str] = set()  # keys that changed without versioning after --as-of
        if options.as_of is not None or not options.current_only:
            self.versioning = self._find_versioning()
        if options.as_of is not None and not self.versioning:
            report.fail(name, NO_HISTORY)

    def _find_versioning(self) -> str:
        """Return the versioning state, as far as the credentials can find out and use it."""
        state = None
        with tolerating(403):
            state = self.client.versioning(self.name)
        if state == "":
            return ""
        listing = self.client.scan(self.name, versions=True, page_items=1 if state else 1000)
        with tolerating(403):
            with tolerating(*UNSUPPORTED):
                if state:
                    next(listing, None)
                    return state
                return zs3.ENABLED if any(each.id not in ("", "null") for each in listing) else ""
            self.report.note(HAS_NO_VERSION_LISTING.format(self.name))
            return ""
        self.may_hide_versions = True
        self.has_shown_version_id = bool(state)
        self.report.note(
            f"The server did not allow listing the versions in {self.name}, so any noncurrent"
            " versions were left out."
        )
        return ""

    def has_default_encryption(self) -> bool:
        """Return whether the bucket encrypts new objects, as far as the server tells."""
        with tolerating():
            reply = self.client.request("GET", self.name, query={"encryption": ""})
            return b"<SSEAlgorithm>" in reply.body
        return False

    def keys(self) -> Iterator[list[Version]]:
        """Yield the versions of each key, oldest first. With --as-of, later ones are left out."""
        listing = self.client.scan(self.name, "", bool(self.versioning))
        unlisted = (Version(key, zs3.ObjectInfo(key, 0, "", 0.0)) for key in self._unlisted())
        for key, listed, _ in join(listing, unlisted):
            if is_reserved(key):
                if self._is_left_out(key):
                    self.report.note(HAS_SAVED_CONFIGURATION)
                continue
            if listed and self._only_looks_deleted(listed):
                self.report.fail(f"{self.name}/{key}", SCATTERED)
                continue
            versions = in_order(listed, self.options.as_of) if listed else self._find_unlisted(key)
            if PROBE_KEY.fullmatch(key) and all(each.info.size in PROBE_SIZES for each in versions):
                continue
            past = self._until_as_of(versions)
            is_folder = key.endswith("/")  # MinIO gives no folder marker a version ID
            if any(each.id in ("", "null") for each in versions[len(past) :]) and not is_folder:
                self.overwritten.add(key)
                self.report.fail(f"{self.name}/{key}", CHANGED_WITHOUT_VERSIONING)
            if past:
                yield past

    def _is_left_out(self, reserved_key: str) -> bool:
        """Return whether the options leave out something that a mirror has saved."""
        if self.options.saved_configuration or reserved_key.startswith(UNLISTED_PREFIX):
            return False
        return self.options.configuration or reserved_key in OPTIONAL_KEYS

    def _only_looks_deleted(self, listed: list[Version]) -> bool:
        """Return whether a key has an object, although no listed version is the latest."""
        if latest_of(listed) or listed[0].id.startswith(GENERATION):  # Google's form of a deletion
            return False
        return self.client.head(self.name, listed[0].key) is not None

    def _until_as_of(self, versions: list[Version]) -> list[Version]:
        as_of = math.inf if self.options.as_of is None else self.options.as_of
        return with_distinct_dates([each for each in versions if each.info.modified <= as_of])

    def _unlisted(self) -> list[str]:
        """Return the keys that the mirror has recorded because listings left them out, sorted."""
        keys = []
        for record in self.client.scan(self.name, UNLISTED_PREFIX):
            if is_reserved(record.key):
                body = self.client.request("GET", self.name, record.key).body
                key = body.decode(errors="replace")  # which the next line would notice
                if unlisted_key(key) == record.key:
                    keys.append(key)
                else:
                    self.report.fail(f"{self.name}/{record.key}", CORRUPTED_RECORD)
        return sorted(keys)

    def _find_unlisted(self, key: str) -> list[Version]:
        """Return the current object of an unlisted key, and report what else it may have."""
        versions = []
        try:
            info = object_info(key, self.client.request_head(self.name, key, {}))
            version_id = info.headers.get(zs3.VERSION_ID, "null") if self.versioning else ""
            versions.append(Version(key, info, id=version_id))
        except RemoteError as error:
            if error.status != 404:  # the other keys are still worth having
                self.report.fail(f"{self.name}/{key}", str(error))
            if error.code != "DeleteMarker":
                return []
        # Without --as-of, `versioning` is set only if all versions are wanted.
        is_enough = self.options.as_of is not None and self._until_as_of(versions)
        if self.versioning and not is_enough:
            self.report.fail(f"{self.name}/{key}", CANNOT_LIST_KEY)
        return versions

    def find_hidden(self, key: str) -> list[Version]:
        """Ask by name for a key that an earlier run has copied, if a listing could hide it."""
        lists_all = self.client.server_name.startswith(COMPLETE_LISTERS)
        if lists_all or "/" not in key.strip("/") or self.options.as_of is not None:
            return []
        return self._find_unlisted(key)

    def versions_of(self, key: str) -> list[Version]:
        """List one key again. Raises ValueError if the server has it, but does not list it."""
        if listed := list(self.client.scan_key(self.name, key, bool(self.versioning))):
            return self._until_as_of(in_order(listed, self.options.as_of))
        if self.client.head(self.name, key):
            raise ValueError("the server has this key, but leaves it out of its listings")
        return []

    def head(self, version: Version) -> zs3.ObjectInfo:
        """Return the metadata of a listed version."""
        found = self.client.head(self.name, version.key, version.id)
        if found is None:
            raise ValueError("it is in the server's listing, but the server cannot find it")
        if found.headers.get(zs3.VERSION_ID, "null") != "null":
            self.has_shown_version_id = True
        if found.size == 0 and version.info.etag == EMPTY_MD5:
            return replace(found, etag=EMPTY_MD5)  # it needs no download, whatever its ETag
        is_empty = found.etag == EMPTY_MD5 and not version.info.size
        if version.info.etag and found.etag != version.info.etag and not is_empty:
            raise ValueError(
                "the server returned another object than it listed; it may have changed"
            )
        return found

    def tags(self, version: Version) -> str | None:
        """Return a version's tags as zs3 stores them, or None if tags are not restored."""
        # The header x-amz-tagging-count is no shortcut: S3 omits it if we may not read tags.
        if not self.has_tags:
            return None
        try:
            tags = self.client.get_tags(self.name, version.key, version.id)
        except RemoteError as error:
            if error.status != 403:
                raise
            text = f"cannot read its tags ({error}); --no-tags restores objects without them"
            raise ValueError(text) from None
        if tags is None:
            self.has_tags = False
            self.report.note("The server does not support tags, so none were restored.")
            return None
        return urlencode(tags, quote_via=quote)
