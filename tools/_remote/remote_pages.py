"""Follow the pages of another S3 server's listing, so that no key is skipped or repeated.

A server that encodes its keys may leave its markers unencoded, as Ceph 16 and SeaweedFS do, and a
marker that is read the wrong way skips keys. So the page's own entries say what a marker means."""

import heapq
from collections.abc import Callable, Iterator
from urllib.parse import unquote, unquote_plus
from xml.etree.ElementTree import Element

from ..server.storage.versions import Version
from .remote_errors import RemoteError
from .remote_responses import ENTRIES, page_text, parse_page

type Query = dict[str, str]
MINIO_SUFFIX = "[minio_cache:"  # follows the key in its markers, and must be sent back
BEFORE_SLASH = " !\"#$%&'()*+,-."  # the printable characters that sort before a slash


def readings(marker: str) -> set[str]:
    """Return what a marker can mean."""
    return {marker, unquote(marker), unquote_plus(marker)}


def continuation(page: Element, key: str, version: str, earlier_key: str) -> tuple[str, str]:
    """Return the key and the version ID after which a listing goes on, given a page's markers."""
    entries = [
        (
            page_text(page, node, "Key"),
            node.findtext("VersionId") or node.findtext("Generation", ""),
        )
        for node in page
        if node.tag in ENTRIES
    ]
    markers = {each.partition(MINIO_SUFFIX)[0]: each for each in readings(key)}
    for entry_key, entry_version in reversed(entries):
        if entry_key in markers and (not version or entry_version in readings(version)):
            return markers[entry_key], entry_version if version else ""
    if len(readings(key)) == 1:
        return key, version
    if entries:  # the marker has another suffix, or names an entry of the next page
        return entries[-1]
    return min((each for each in readings(key) if each >= earlier_key), default=key), version


def next_objects_page(page: Element, position: Query) -> Query | None:
    """Return the query for the page after a truncated page of objects."""
    if token := page.findtext("NextContinuationToken"):
        return {"list-type": "2", "continuation-token": token}
    if marker := page.findtext("NextMarker"):
        return {"marker": continuation(page, marker, "", position.get("marker", ""))[0]}
    keys = [page_text(page, node, "Key") for node in page.iter("Contents")]
    return {"marker": keys[-1]} if keys else None


def next_versions_page(page: Element, position: Query) -> Query | None:
    """Return the query for the page after a truncated page of versions."""
    if version := page.findtext("NextGenerationMarker"):  # Google
        key = page.findtext("NextMarker", "")
        key_name, version_name = "marker", "generation-marker"
    else:
        key = page.findtext("NextKeyMarker", "")
        version = page.findtext("NextVersionIdMarker", "")
        key_name, version_name = "key-marker", "version-id-marker"
    if not key:
        return None
    key, version = continuation(page, key, version, position.get(key_name, ""))
    return {"versions": "", key_name: key} | ({version_name: version} if version else {})


def marked_key(position: Query) -> str:
    """Return the key at which a page of versions begins, or ""."""
    return position.get("key-marker", "").partition(MINIO_SUFFIX)[0]


def passed_prefixes(marker: str, earlier_marker: str) -> list[str]:
    """Return the prefixes that sort just before the directories that a listing has newly entered.

    SeaweedFS collects the versions in `a/` before those of `a.txt`, and then sorts the page. So
    once a page ends in `a/`, no later page has `a.txt`."""
    directories = (marker[:end] for end, char in enumerate(marker) if char == "/")
    entered = [each for each in directories if not earlier_marker.startswith(f"{each}/")]
    return [directory + char for directory in entered for char in BEFORE_SLASH]


class Pages:
    """The state of one listing. Send `position`, and give the response to read()."""

    def __init__(
        self, prefix: str, versions: bool, after: str, scan: Callable[[str], Iterator[Version]]
    ) -> None:
        """scan(prefix) lists a longer prefix, in the same way."""
        self._prefix = prefix
        self._versions = versions
        self._scan = scan
        first = {"versions": ""} if versions else {"list-type": "2"}
        if after:
            first["key-marker" if versions else "start-after"] = after
        self.position: Query | None = first  # None after the last page
        self.is_sorted = True  # so far. Storj's encrypted keys are not, nor SeaweedFS's directories
        self._last_keys: dict[str, str] = {}  # by tag, because delete markers may be listed apart
        self._visited: set[int] = set()  # a hash of each position
        self._previous: set[tuple[str, str]] = set()  # the keys and version IDs of the last page

    def read(self, page: Element) -> Iterator[Version]:
        """Return a page's new entries, and advance. Raises ValueError or RemoteError.

        They are sorted, except that the versions of a key that spans two pages stay together."""
        if self._versions and page.find("Contents") is not None:  # Supabase ignores `?versions`
            raise RemoteError(501, "NotImplemented", "the server lists objects instead of versions")
        position = self.position or {}
        self._check_order(page)
        self.position = self._following(page, position)
        entries = parse_page(page)
        new = [each for each in entries if (each.key, each.id) not in self._previous]
        self._previous = {(each.key, each.id) for each in entries} or self._previous
        first = marked_key(position)
        last = marked_key(self.position or {})
        # A proxy can hide the name of SeaweedFS, but not that its version listings are unencoded.
        if self.is_sorted and page.find("EncodingType") is None:
            return self._with_passed_keys(new, first, last)
        return iter(sorted(new, key=lambda each: (each.key != first, each.key == last)))

    def _with_passed_keys(self, entries: list[Version], first: str, last: str) -> Iterator[Version]:
        """Add what the server may have passed over between two key markers."""
        passed = tuple(
            each for each in passed_prefixes(last, first) if each.startswith(self._prefix)
        )
        kept = (each for each in entries if each.key == first or not each.key.startswith(passed))
        added = (each for prefix in passed for each in self._scan(prefix) if each.key > first)
        return heapq.merge(kept, added, key=lambda each: each.key)

    def _check_order(self, page: Element) -> None:
        for node in page:
            if node.tag in ENTRIES:
                key = page_text(page, node, "Key")
                self.is_sorted &= key >= self._last_keys.get(node.tag, "")
                self._last_keys[node.tag] = key

    def _following(self, page: Element, position: Query) -> Query | None:
        if page.findtext("IsTruncated") != "true":
            return None
        self._visited.add(hash(str(position)))
        following = (next_versions_page if self._versions else next_objects_page)(page, position)
        if not following or hash(str(following)) in self._visited:
            raise ValueError("the server's listing is truncated, but has no next page")
        return following
