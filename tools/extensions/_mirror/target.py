"""The mirror's target: which buckets, keys and objects it has, and which keys it can store.

It decides nothing about what to send."""

import contextlib
import itertools
import math
import string
import time
import unicodedata
from collections.abc import Callable, Generator, Iterator
from dataclasses import replace
from typing import NamedTuple

from zs3 import ENABLED, VERSION_ID, Content, ObjectInfo, multipart_etag

from ..._remote.listings import HISTORY_PAGE_ITEMS
from ..._remote.origins import object_of, stored_origin
from ..._remote.part_sizes import TooLargeError, equal_parts
from ..._remote.remote_errors import ARCHIVED, RemoteError, tolerating
from ..._remote.remote_responses import is_encrypted, is_gzip, object_info, version_query
from ..._remote.remote_server import RemoteServer, md5_of
from ..._remote.reserved_keys import is_reserved
from ..._remote.uploader import Uploader, hashed_parts
from ...server.storage.versions import Version
from .window import MIN_WINDOW_BYTES, Window

LARGE_BYTES = 8 * 2**20
FIRST_WINDOW_BYTES = 8 * 2**20  # of the smaller objects, until an upload has shown the line's pace
BUCKET_CHECK_SECONDS = 60.0  # a bucket is checked again after this time: it may have been replaced
OFFSET_ERROR_SECONDS = 2.0  # the target's clock is read from Date headers, which have whole seconds
NULL_IDS = ("null", "00000000-0000-0000-0000-000000000000")  # the latter in older RustFS releases
OTHER_CASE = str.maketrans(string.ascii_letters, string.ascii_letters.swapcase())
DIGEST_ERRORS = {"BadDigest", "InvalidDigest"}
NO_VERSION_LISTING = (
    "the target's access key may not list versions, so noncurrent versions keep the tags that they"
    " were sent with, and `zs3 restore` needs another key to get them"
)
CANNOT_LIST_VERSIONS = "the target cannot list versions, so `zs3 restore` gets only current objects"
NO_VERSIONING = (
    "the target's access key may neither read nor enable versioning, and the bucket shows none, so"
    " it gets only current objects"
)
KEY_ERRORS = {
    "DirectoryObjectContainsData",  # versitygw
    "ExistingObjectIsDirectory",  # versitygw and SeaweedFS
    "ExistingObjectIsFile",  # SeaweedFS
    "InvalidKey",  # Supabase
    "InvalidObjectName",
    "InvalidURI",
    "KeyTooLong",
    "KeyTooLongError",
    "ObjectParentIsFile",  # versitygw
    "XMinioInvalidObjectName",
    "XMinioInvalidResourceName",
    "XMinioObjectExistsAsDirectory",
    "XMinioParentIsObject",
}


class UnsafeKeyError(ValueError):
    """The target would take a key for another key."""


class FileChangedError(ValueError):
    """Another application has written to a file during its upload. A database may never stop."""


class ArrivedError(Exception):
    """A version is not sent again, because an attempt without a response may have stored it."""


def state_name(top: Version | None) -> str:
    """Return a text that changes whenever current() finds a new version."""
    return f"{top.info.headers.get(VERSION_ID)} {top.info.etag}" if top else ""


def is_impossible_key(error: Exception) -> bool:
    """Return whether an error says that the target cannot have a key, and so has no copy."""
    if isinstance(error, RemoteError):
        return error.code in KEY_ERRORS
    return isinstance(error, UnsafeKeyError)


def is_about_key(error: Exception) -> bool:
    """Return whether an error says that the target cannot store one particular key or object."""
    if isinstance(error, TooLargeError):
        return error.is_permanent
    if isinstance(error, RemoteError) and (error.status == 414 or error.code == "MetadataTooLarge"):
        return True
    return is_impossible_key(error) or isinstance(error, FileChangedError)


def is_large(info: ObjectInfo) -> bool:
    """Return whether an object is sent apart from the others, so that it holds none of them up."""
    return info.size >= LARGE_BYTES


class KeyQuirk(NamedTuple):
    """A kind of key that some servers rewrite. `probe` and `alias` are formats for a test."""

    description: str
    applies: Callable[[str], bool]
    probe: str
    alias: str


KEY_QUIRKS = (
    KeyQuirk("a leading slash", lambda key: key.startswith("/"), "/{}", "{}"),
    KeyQuirk("two slashes in a row", lambda key: "//" in key, "{}//x", "{}/x"),
    KeyQuirk("a backslash", lambda key: "\\" in key, "{}\\x", "{}/x"),
    KeyQuirk("a trailing slash", lambda key: key.endswith("/"), "{}/", "{}"),
    KeyQuirk("a leading or trailing space", lambda key: key != key.strip(), " {} ", "{}"),
    KeyQuirk(
        "decomposed Unicode characters",
        lambda key: not unicodedata.is_normalized("NFC", key),
        "{}e\u0301",
        "{}\u00e9",
    ),
)


class Target(Uploader):
    """The server that receives the changes. Thread-safe. Methods raise one of FAILURES."""

    resumes_uploads = True

    def __init__(
        self, client: RemoteServer, probe_name: str, max_rate: int, after_break: bool = False
    ) -> None:
        """`after_break` is the last run's `expects_breaks`."""
        super().__init__(client, max_rate)
        self._small_window = Window(FIRST_WINDOW_BYTES, after_break)
        self._large_window = Window(math.inf, after_break)
        self.doubts = 0  # counts the outages and lost buckets, after which objects may be missing
        self.versioned: dict[str, bool] = {}  # by bucket, as it was last seen
        self._probe_name = probe_name
        self._known_buckets: set[str] = set()  # that the target has had while we ran
        self._new_archives: set[str] = set()  # that we have created, and that need versioning
        self._probed_versioning: set[str] = set()  # see _shows_versioning
        self._listing_versions: set[str] = set()  # buckets whose versions the target has listed
        self._tops: dict[tuple[str, str], str] = {}  # by bucket and key: see adding_version
        self._case_sensitive: set[str] = set()  # buckets that are known to be
        self._quirks: dict[tuple[str, str], str] = {}  # by bucket and probe: the problem, or ""
        self._prepared: dict[tuple[str, bool], tuple[float, bool]] = {}  # see prepare

    # --- Sharing the line ---

    def _admitting(
        self, bucket: str, info: ObjectInfo, size: int
    ) -> contextlib.AbstractContextManager[None]:
        if size < MIN_WINDOW_BYTES:
            return contextlib.nullcontext()
        window = self._large_window if is_large(info) else self._small_window
        return window.admitting(bucket, size)

    def note_outage(self) -> None:
        """Learn that the target is unavailable, after which it may lack buckets and objects."""
        self.forget_buckets()
        self.doubts += 1
        if self._has_broken():
            self._small_window.note_outage()
            self._large_window.note_outage()

    def _has_broken(self) -> bool:
        windows = self._small_window, self._large_window
        return max(each.broken_at for each in windows) > max(each.stable_at for each in windows)

    @property
    def expects_breaks(self) -> bool:
        """Whether the next start should send one upload at a time, if the power fails now.

        Several uploads would then break off, or the line has not been stable since some did."""
        return self._has_broken() or self._small_window.is_crowded or self._large_window.is_crowded

    # --- Buckets ---

    def forget_buckets(self) -> None:
        """Look at each bucket again, because another server may have taken the target's place."""
        self._prepared.clear()
        self._understood.clear()

    def prepare(self, bucket: str, wants_versions: bool, is_archive: bool = False) -> bool:
        """Create a bucket if it is missing. Return whether it keeps versions, if that is wanted."""
        with self._locking(bucket):
            expiry, has_versions = self._prepared.get((bucket, wants_versions), (0.0, False))
            if time.monotonic() >= expiry:
                self._create_if_missing(bucket, is_archive)
                has_versions = wants_versions and self._provide_versioning(bucket)
                self.has_versioning(bucket)  # for the status
                expiry = time.monotonic() + BUCKET_CHECK_SECONDS
                self._prepared[bucket, wants_versions] = expiry, has_versions
            return has_versions

    def _create_if_missing(self, bucket: str, is_archive: bool) -> None:
        if not self.client.has_bucket(bucket):
            if bucket in self._known_buckets:  # first, because an outage may hide the response
                self._known_buckets.remove(bucket)
                self._probed_versioning.discard(bucket)
                self.doubts += 1
            if is_archive:
                self._new_archives.add(bucket)
            self._put_bucket(bucket)
        self._known_buckets.add(bucket)
        if bucket in self._new_archives:  # an outage may have interrupted the last attempt
            with tolerating():  # then the status warns
                self.enable_versioning(bucket)
            self._new_archives.remove(bucket)

    # --- Versioning ---

    def _ask_versioning(self, bucket: str) -> bool | None:
        """Return whether versioning is enabled for all keys, or None if we may not ask."""
        is_enabled = None
        with tolerating():
            is_enabled = self.client.versioning(bucket, of_all_keys=True) == ENABLED
        was_probed = is_enabled is None and bucket in self._probed_versioning
        self.versioned[bucket] = bool(is_enabled) or was_probed
        return is_enabled

    def has_versioning(self, bucket: str) -> bool:
        """Return whether a bucket is known to have versioning enabled for all keys right now."""
        return bool(self._ask_versioning(bucket))

    def keeps(self, bucket: str, remote: ObjectInfo) -> bool:
        """Return whether an object that current() has returned would stay as a version.

        Its version ID alone proves nothing: OVHcloud and Storj send one without versioning."""
        if (is_enabled := self._ask_versioning(bucket)) is not None:
            return is_enabled
        if remote.headers.get(VERSION_ID, "null") in NULL_IDS:
            return False
        with self._locking(bucket):
            return self._shows_versioning(bucket)

    def _shows_versioning(self, bucket: str) -> bool:
        """Return whether deleting a test object leaves a delete marker, as only versioning does."""
        if bucket not in self._probed_versioning:
            key = f"{self._probe_name}f"
            with tolerating():
                written = self.client.request("PUT", bucket, key).headers
                deleted = self.client.request("DELETE", bucket, key).headers
                if deleted.get("x-amz-delete-marker") == "true":
                    ids = [each.get(VERSION_ID, "null") for each in (written, deleted)]
                    if set(ids).isdisjoint(NULL_IDS):
                        self._probed_versioning.add(bucket)
                    for version in ids:
                        self.client.request("DELETE", bucket, key, version_query(version))
        return bucket in self._probed_versioning

    def _provide_versioning(self, bucket: str) -> bool:
        """Enable versioning, also with credentials that may not ask. Return whether it is on."""
        try:
            return self.enable_versioning(bucket)
        except RemoteError as error:
            if error.status != 403 or self._ask_versioning(bucket) is not None:
                raise
        if not self._shows_versioning(bucket):
            with tolerating(403):
                self.put_versioning(bucket)
        if self._shows_versioning(bucket):
            return True
        self.note_limitation(f"versions of {bucket}", f"{bucket}: {NO_VERSIONING}")
        return False

    @contextlib.contextmanager
    def adding_version(self, bucket: str, key: str, top: Version | None) -> Iterator[None]:
        """Repeat a key's failed write only while `top` is its current version."""
        self._tops[bucket, key] = state_name(top)
        try:
            yield
        finally:
            del self._tops[bucket, key]

    def check_top(self, bucket: str, key: str) -> None:
        """Raise ArrivedError if a key has got a new version during adding_version()."""
        name = self._tops.get((bucket, key))
        if name is not None and name != state_name(self.current(bucket, key)):
            raise ArrivedError

    # --- Keys that the target may rewrite ---

    def check_key(self, bucket: str, key: str) -> None:
        """Raise UnsafeKeyError unless the target is known to keep this key apart from others."""
        if is_reserved(key):  # otherwise, a client could choose the policy that a restore applies
            raise UnsafeKeyError("the mirror reserves this key for its own data")
        for quirk in KEY_QUIRKS:
            if quirk.applies(key):
                with self._locking(bucket):
                    if (bucket, quirk.probe) not in self._quirks:
                        is_safe = self._is_stored_apart(bucket, key)
                        problem = "" if is_safe else self._probe(bucket, quirk)
                        self._quirks[bucket, quirk.probe] = problem
                if problem := self._quirks[bucket, quirk.probe]:
                    raise UnsafeKeyError(problem)

    def check_case(self, bucket: str, key: str) -> None:
        """Raise UnsafeKeyError if the object that current() has found belongs to another key."""
        if bucket in self._case_sensitive or key == key.translate(OTHER_CASE):
            return
        with tolerating():  # then the target has not shown that it ignores case
            if self.client.head(bucket, key.translate(OTHER_CASE)) is None:
                self._case_sensitive.add(bucket)
            elif not any(self.scan(bucket, False, key)):
                raise UnsafeKeyError("the target ignores letter case, and has another such key")

    def _is_stored_apart(self, bucket: str, key: str) -> bool:
        """Return whether the target already has this very key, which saves a probe."""
        # Without a prefix, the listing cannot echo the key: MinIO answers the prefix /a with /a,
        # although its object is named a.
        if key not in self._first_keys(bucket, after=key[:-1]):
            return False
        # Cloudflare R2 lists a key as it was written, but finds it under its other forms too.
        composed = unicodedata.normalize("NFC", key)
        if composed == key or self.client.head(bucket, composed) is None:
            return True
        return composed in self._first_keys(bucket, prefix=composed)

    def _first_keys(self, bucket: str, prefix: str = "", after: str = "") -> list[str]:
        listing = self.client.scan(bucket, prefix, page_items=HISTORY_PAGE_ITEMS, after=after)
        with tolerating(400):  # the server does not accept such a key
            return [version.key for version in itertools.islice(listing, HISTORY_PAGE_ITEMS)]
        return []

    def _probe(self, bucket: str, quirk: KeyQuirk) -> str:
        """Write and delete an empty test object. Return the problem with such keys, or ""."""
        name = f"{self._probe_name}{KEY_QUIRKS.index(quirk)}"
        key = quirk.probe.format(name)
        try:
            # A locked bucket may still have the probe that an earlier run could not delete.
            left_over = self.client.head(bucket, key)
            headers = (left_over or self.client.request("PUT", bucket, key)).headers
        except RemoteError as error:
            if error.status != 400 or error.is_temporary or error.is_about_credentials:
                raise
            return f"the target rejects keys with {quirk.description} ({error})"
        try:
            is_alias = self.client.head(bucket, quirk.alias.format(name)) is not None
            is_kept = not is_alias and key in self._first_keys(bucket, prefix=key)
        finally:
            self._delete_probe(bucket, key, headers.get("x-amz-version-id", ""))
        if is_kept:
            return ""
        return (
            f"the target rewrites keys with {quirk.description}, so this key could replace another"
        )

    # --- Second looks, where a mistake would be final ---

    def _accept_opaque_etag(
        self, bucket: str, info: ObjectInfo, content: Content, etag: str
    ) -> None:
        """Look whether the upload has arrived, until the bucket is known to have such ETags.

        An archive's object is evicted on the strength of its upload, so it always gets the look."""
        if self.client.endpoint.keeps_evicted or bucket not in self._opaque_buckets:
            copy = object_of(self.current(bucket, info.key))
            is_named = copy and (copy.etag, copy.size) == (etag, info.size)
            if not (copy and (is_named or self.has_content(bucket, info, content, copy))):
                raise ConnectionError("the target lacks the object whose upload was acknowledged")
        super()._accept_opaque_etag(bucket, info, content, etag)

    def confirm_current(self, bucket: str, remote: ObjectInfo) -> None:
        """Raise an error if a listing contradicts what current() has returned.

        The response to HEAD doesn't name its key, so it may describe a page that a bucket hosts."""
        with tolerating():  # the credentials may not list, or the target rejects the prefix
            listed = self.client.listed(bucket, remote.key)
            if listed and listed.etag != remote.etag and listed.size != remote.size:
                raise ConnectionError("the target's listing and its response to HEAD disagree")

    # --- Reading ---

    def _with_our_clock(self, info: ObjectInfo) -> ObjectInfo:
        return replace(info, modified=info.modified - self.client.clock_offset)

    def current(self, bucket: str, key: str) -> Version | None:
        """Return the target's object or delete marker for a key. A marker's date is unknown."""
        try:
            info = object_info(key, self.client.request_head(bucket, key, {}))
        except RemoteError as error:
            if error.code == "ObjectCorrupted":  # a client's change must still replace it
                for listed in itertools.islice(self.scan(bucket, False, key), 1):
                    return listed._replace(info=replace(listed.info, etag=error.code))
            if error.status != 404:
                raise
            if error.code == "DeleteMarker":
                marker = ObjectInfo(key, 0, "", 0.0, {VERSION_ID: error.version_id})
                return Version(key, marker, id="", is_marker=True)
            return None
        if is_encrypted(info.headers):
            self._opaque_buckets.add(bucket)
        return Version(key, self._with_our_clock(info), id="")

    def scan(self, bucket: str, versions: bool, key: str = "") -> Iterator[Version]:
        """Yield the objects or versions of a bucket, or of one key, with our dates."""
        client = self.client
        listing = (
            client.scan_key(bucket, key, versions) if key else client.scan(bucket, "", versions)
        )
        for version in listing:
            yield version._replace(info=self._with_our_clock(version.info))

    def may_list_versions(self, bucket: str) -> bool:
        """Return whether the target lists a bucket's versions.

        A denial is an error, unless the credentials may not read the bucket's versioning either."""
        denials = (403,) if bucket in self._probed_versioning else ()
        if bucket in self._listing_versions and not denials:
            return True
        try:
            if next(self.client.scan(bucket, versions=True, page_items=1), None):
                self._listing_versions.add(bucket)  # an empty listing shows nothing
        except RemoteError as error:
            if error.is_about_credentials or not (error.is_unsupported or error.status in denials):
                raise
            text = CANNOT_LIST_VERSIONS if error.is_unsupported else NO_VERSION_LISTING
            self.note_limitation("listing versions", text)
            return False
        return True

    def can_compare_etags(self, bucket: str, local: ObjectInfo, remote: ObjectInfo) -> bool:
        """Return whether the two ETags would be equal if the contents were."""
        has_same_part_count = local.etag.partition("-")[2] == remote.etag.partition("-")[2]
        return has_same_part_count and bucket not in self._opaque_buckets

    def is_copy(self, bucket: str, local: Version, remote: Version) -> bool:
        """Return whether a version on the target has the content of a local version.

        Where the ETags cannot tell, a version of the same size that was written later counts."""
        if local.is_marker or remote.is_marker:
            return local.is_marker == remote.is_marker
        if local.info.etag == remote.info.etag:
            return True
        if self.can_compare_etags(bucket, local.info, remote.info):
            return False
        written = float(int(local.info.modified))
        if self.client.clock_offset > 0 and stored_origin(local):  # it has the target's date
            written -= self.client.clock_offset + OFFSET_ERROR_SECONDS
        return local.info.size == remote.info.size and written <= remote.info.modified

    def has_md5_etag(self, bucket: str, remote: ObjectInfo) -> bool:
        """Return whether an object's ETag is the MD5 of its content."""
        return "-" not in remote.etag and bucket not in self._opaque_buckets

    def has_content(
        self,
        bucket: str,
        local: ObjectInfo,
        content: Content,
        remote: ObjectInfo,
        version: str = "",
    ) -> bool:
        """Return whether the target's object has this content. May download it to find out."""
        if local.size != remote.size:
            return False
        if self.has_md5_etag(bucket, remote):
            return "-" in local.etag and md5_of(content.chunks(0, local.size)).hex() == remote.etag
        if not local.is_foreign and self.can_compare_etags(bucket, local, remote):
            return False
        sizes = equal_parts(local.size)  # as the mirror sends a large file
        if remote.etag.endswith(f"-{len(sizes)}"):
            digests = [digest.hex() for _, _, digest in hashed_parts(content, sizes)]
            if multipart_etag(digests) == remote.etag:
                return True
        start = 0
        blocks = self.download(bucket, remote, version)
        with tolerating(ARCHIVED, "ObjectCorrupted"), contextlib.closing(blocks):
            for block in blocks:
                if block != b"".join(content.chunks(start, len(block))):
                    return False
                start += len(block)
            return start == local.size
        return False

    def download(self, bucket: str, remote: ObjectInfo, version: str = "") -> Generator[bytes]:
        """Yield the content of an object that current() or scan() has returned."""
        yield from self.client.download(bucket, remote.key, remote.etag, version, is_gzip(remote))
