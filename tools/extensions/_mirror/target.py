"""The mirror's target: how objects are written to it, and what to do where it differs from S3.

This is a library for mirror.py, not an extension. It decides nothing about what to send."""

from __future__ import annotations

import contextlib
import itertools
import math
import secrets
import threading
import time
import unicodedata
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import NamedTuple
from urllib.parse import parse_qsl

from zs3 import (
    LOG,
    STORED_HEADERS,
    TAGS,
    Content,
    ObjectInfo,
    Version,
    encode_metadata,
    multipart_etag,
    object_headers,
    xml,
)

from .._shared.remote_server import (
    DEFAULT_REGION,
    FAILURES,
    RemoteError,
    RemoteServer,
    content_md5,
    is_encrypted,
    md5_of,
    object_info,
    parse_etag,
    version_query,
)

# S3 "Multipart upload limits" and "Working with object metadata"
MAX_PUT_BYTES = 5 * 2**30
MIN_PART_BYTES = 5 * 2**20
MAX_PARTS = 10_000
MAX_METADATA_BYTES = 2048
PART_BYTES = 64 * 2**20  # of an object that cannot be sent in one request or in its own parts
BUCKET_CHECK_SECONDS = 60.0  # a bucket is checked again after this time: it may have been replaced
MAX_PARENTS = 20  # objects that are checked for hiding other keys; more would flood the log
HISTORY_PAGE_ITEMS = 50  # the newest versions of a key are usually enough


class UnsafeKeyError(ValueError):
    """The target would take a key for another key."""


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


def tags_of(info: ObjectInfo) -> dict[str, str]:
    """Return the tags of a local object."""
    return dict(parse_qsl(info.headers.get(TAGS, ""), keep_blank_values=True))


def metadata_of(headers: Mapping[str, str], encodes: bool = True) -> dict[str, str]:
    """Return the metadata in an object's stored headers or response headers, as clients see it."""
    metadata = {"content-type": "binary/octet-stream"}
    for name, value in headers.items():
        is_user_defined = name.startswith("x-amz-meta-")
        if is_user_defined and encodes and not value.isascii():
            metadata[name] = encode_metadata(value).strip(" \t")
        elif is_user_defined or name in STORED_HEADERS:
            metadata[name] = value.strip(" \t")  # a presigned POST can store spaces around a value
    return metadata


def has_same_metadata(local: ObjectInfo, remote: ObjectInfo) -> bool:
    """Return whether an object on the target has the metadata of a local object."""
    return metadata_of(object_headers(local)) == metadata_of(remote.headers)


def upload_headers(info: ObjectInfo) -> dict[str, str]:
    """Return the headers that give an upload the metadata of a local object."""
    headers = metadata_of(object_headers(info))
    size = sum(
        len(name.removeprefix("x-amz-meta-")) + len(value)
        for name, value in headers.items()
        if name.startswith("x-amz-meta-")
    )
    if size > MAX_METADATA_BYTES:  # too large once encoded, so send it as its client did
        return metadata_of(object_headers(info), encodes=False)
    return headers


def equal_parts(size: int) -> list[int]:
    """Return the sizes of equal parts for an object of this size."""
    part = max(PART_BYTES, math.ceil(size / MAX_PARTS))
    return [min(part, size - start) for start in range(0, size, part)]


def has_equal_parts(sizes: list[int]) -> bool:
    """Return whether all parts have one size, except for a smaller last part."""
    return len(set(sizes[:-1])) <= 1 and sizes[-1] <= sizes[0]


def read_exactly(content: Content, start: int, size: int) -> Iterator[bytes | memoryview]:
    """Yield a range of an object. Raises ValueError if another program has truncated its file."""
    for block in content.chunks(start, size):
        size -= len(block)
        yield block
    if size:
        raise ValueError("the local file is shorter than its object")


class Target:
    """The server that receives the changes. Thread-safe. Methods raise one of FAILURES."""

    def __init__(self, client: RemoteServer, on_lost_bucket: Callable[[], None]) -> None:
        self.client = client
        self.on_lost_bucket = on_lost_bucket
        self._known_buckets: set[str] = set()  # that the target has had while we ran
        self.limitations: dict[str, str] = {}  # what the target lacks, by subject
        self._limitations_lock = threading.Lock()
        self._checked_parents: set[tuple[str, str]] = set()  # see check_listed
        self._opaque_buckets: set[str] = set()  # their ETags are not MD5s
        self._takes_tag_header: dict[str, bool] = {}  # by bucket, once it is known
        self._quirks: dict[tuple[str, str], str] = {}  # by bucket and probe: the problem, or ""
        self._prepared: dict[tuple[str, bool], tuple[float, bool]] = {}  # see prepare
        # By bucket. It keeps all threads from creating or probing the same bucket at once.
        self._bucket_locks: dict[str, threading.Lock] = defaultdict(threading.Lock)

    def _note_limitation(self, subject: str, text: str) -> None:
        """Log, once, that the target lacks something."""
        with self._limitations_lock:
            if subject in self.limitations:
                return
            self.limitations = self.limitations | {subject: text}  # readers need no lock
        LOG.warning("mirror: %s", text)

    # --- Buckets ---

    def forget_buckets(self) -> None:
        """Make prepare() look at each bucket again."""
        self._prepared.clear()

    def prepare(self, bucket: str, wants_versions: bool) -> bool:
        """Create a bucket if it is missing. Return whether it keeps versions, if that is wanted."""
        with self._bucket_locks[bucket]:
            expiry, has_versions = self._prepared.get((bucket, wants_versions), (0.0, False))
            if time.monotonic() >= expiry:
                if self.create_bucket(bucket) and bucket in self._known_buckets:
                    self.on_lost_bucket()
                self._known_buckets.add(bucket)
                has_versions = wants_versions and self.enable_versioning(bucket)
                expiry = time.monotonic() + BUCKET_CHECK_SECONDS
                self._prepared[bucket, wants_versions] = expiry, has_versions
            return has_versions

    def create_bucket(self, bucket: str) -> bool:
        """Create a bucket unless it exists, and return whether it is new."""
        try:
            self.client.request_head(bucket, "", {})
            return False
        except RemoteError as error:
            if error.status != 404:
                raise
        region = self.client.region(bucket)
        location = xml(CreateBucketConfiguration=xml(LocationConstraint=region)).encode()
        try:
            self.client.request("PUT", bucket, body=b"" if region == DEFAULT_REGION else location)
        except RemoteError as error:
            if error.code != "BucketAlreadyOwnedByYou":  # by an earlier attempt, or another node
                raise
        return True

    def enable_versioning(self, bucket: str) -> bool:
        """Enable versioning. Return False if the target does not support it."""
        if self.client.versioning(bucket) == "Enabled":
            return True
        body = xml(VersioningConfiguration=xml(Status="Enabled")).encode()
        try:
            self.client.request("PUT", bucket, query={"versioning": ""}, body=body)
        except RemoteError as error:
            if not error.is_unsupported:
                raise
            text = f"the target does not keep versions, so it gets only current objects ({error})"
            self._note_limitation("versions", text)
            return False
        return True

    # --- Keys that the target may rewrite ---

    def check_key(self, bucket: str, key: str) -> None:
        """Raise UnsafeKeyError unless the target is known to keep this key apart from others."""
        for quirk in KEY_QUIRKS:
            if quirk.applies(key):
                with self._bucket_locks[bucket]:
                    if (bucket, quirk.probe) not in self._quirks:
                        is_safe = self._is_stored_apart(bucket, key)
                        problem = "" if is_safe else self._probe(bucket, quirk)
                        self._quirks[bucket, quirk.probe] = problem
                if problem := self._quirks[bucket, quirk.probe]:
                    raise UnsafeKeyError(problem)

    def check_listed(self, bucket: str, key: str, parent: str) -> None:
        """Warn if the object `parent` hides a key below it from listings, as it does in MinIO."""
        if (bucket, parent) in self._checked_parents or len(self._checked_parents) >= MAX_PARENTS:
            return
        if not (self.client.head(bucket, key) and self.client.head(bucket, parent)):
            return  # one of them is still on its way, and will be checked then
        self._checked_parents.add((bucket, parent))
        if not self._is_listed(bucket, key):
            self._note_limitation(
                f"{bucket}/{parent}",
                f"the target does not list the keys below the object {f'{bucket}/{parent}'!r},"
                f" such as {key!r}, so `zs3 restore` will not find them",
            )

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
        return self._is_listed(bucket, composed)

    def _first_keys(self, bucket: str, prefix: str = "", after: str = "") -> list[str]:
        listing = self.client.scan(bucket, prefix, page_items=HISTORY_PAGE_ITEMS, after=after)
        try:
            return [version.key for version in itertools.islice(listing, HISTORY_PAGE_ITEMS)]
        except RemoteError as error:
            if error.status != 400:  # the server does not accept such a key
                raise
            return []

    def _is_listed(self, bucket: str, key: str) -> bool:
        return key in self._first_keys(bucket, prefix=key)

    def _probe(self, bucket: str, quirk: KeyQuirk) -> str:
        """Write and delete an empty test object. Return the problem with such keys, or ""."""
        name = f"zs3-probe-{secrets.token_hex(8)}"
        key = quirk.probe.format(name)
        try:
            reply = self.client.request("PUT", bucket, key)
        except RemoteError as error:
            if error.status != 400 or error.is_temporary or error.is_about_credentials:
                raise
            return f"the target rejects keys with {quirk.description} ({error})"
        try:
            is_alias = self.client.head(bucket, quirk.alias.format(name)) is not None
            is_kept = not is_alias and self._is_listed(bucket, key)
        finally:
            self._delete_probe(bucket, key, reply.headers.get("x-amz-version-id", ""))
        if is_kept:
            return ""
        return (
            f"the target rewrites keys with {quirk.description}, so this key could replace another"
        )

    def _delete_probe(self, bucket: str, key: str, version: str) -> None:
        try:
            self.client.request("DELETE", bucket, key, version_query(version))
        except RemoteError:
            if not version:
                raise
            self.client.request("DELETE", bucket, key)  # we may not delete versions

    # --- Reading ---

    def _with_our_clock(self, info: ObjectInfo) -> ObjectInfo:
        return replace(info, modified=info.modified - self.client.clock_offset)

    def current(self, bucket: str, key: str) -> Version | None:
        """Return the target's object or delete marker for a key. A marker's date is unknown."""
        try:
            info = object_info(key, self.client.request_head(bucket, key, {}))
        except RemoteError as error:
            if error.status != 404:
                raise
            if error.code == "DeleteMarker":
                return Version(key, ObjectInfo(key, 0, "", 0.0), id="", is_marker=True)
            return None
        if is_encrypted(info.headers):
            self._opaque_buckets.add(bucket)
        return Version(key, self._with_our_clock(info), id="")

    def scan(self, bucket: str, versions: bool, key: str = "") -> Iterator[Version]:
        """Yield the objects or versions of a bucket, or those from one key on, with our dates."""
        if key:
            found = self.client.scan(bucket, key, versions, HISTORY_PAGE_ITEMS)
        else:
            found = self.client.scan(bucket, "", versions)
        for version in found:
            yield version._replace(info=self._with_our_clock(version.info))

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
        is_later = int(local.info.modified) <= remote.info.modified
        return local.info.size == remote.info.size and is_later

    def has_content(
        self, bucket: str, local: ObjectInfo, content: Content, remote: ObjectInfo
    ) -> bool:
        """Return whether the target's object has this content. May download it to find out."""
        if local.etag == remote.etag:
            return True
        if local.size != remote.size or self.can_compare_etags(bucket, local, remote):
            return False
        digest = md5_of(content.chunks(0, local.size))
        if "-" not in remote.etag and bucket not in self._opaque_buckets:
            return digest.hex() == remote.etag
        return digest == md5_of(self.client.download(bucket, remote.key, remote.etag))

    # --- Tags ---

    def get_tags(self, bucket: str, key: str, version: str = "") -> dict[str, str] | None:
        """Return the tags of an object, or None if the target does not support tags."""
        tags = self.client.get_tags(bucket, key, version)
        if tags is None:
            self._note_limitation("tags", "the target does not store tags, so it gets none")
        return tags

    def put_tags(self, bucket: str, key: str, tags: Mapping[str, str], version: str = "") -> bool:
        """Replace the tags of an object. Return False if the target cannot store them."""
        query = {"tagging": ""} | version_query(version)
        rows = [xml(Key=name, Value=value) for name, value in tags.items()]
        try:
            if tags:
                body = xml(Tagging=xml(TagSet=xml(Tag=rows))).encode()
                self.client.request("PUT", bucket, key, query, body=body)
            else:
                self.client.request("DELETE", bucket, key, query)
        except RemoteError as error:
            is_invalid = error.code in ("InvalidTag", "InvalidArgument", "InvalidRequest")
            if not (error.is_unsupported or is_invalid):
                raise
            text = f"the target rejects some tags, first those of {f'{bucket}/{key}'!r} ({error})"
            self._note_limitation("tags", f"{text}; such objects are sent without their tags")
            return False
        return True

    def set_tags(self, bucket: str, key: str, tags: Mapping[str, str], version: str = "") -> None:
        """Give an object exactly these tags, unless it has them or the target cannot store them."""
        # Reading first also protects the object on a server that ignores `?tagging`.
        stored = self.get_tags(bucket, key, version)
        if stored is not None and stored != tags:
            self.put_tags(bucket, key, tags, version)

    # --- Writing ---

    def delete(self, bucket: str, key: str) -> None:
        """Delete an object. In a versioned bucket, this adds a delete marker."""
        try:
            self.client.request("DELETE", bucket, key)
        except RemoteError as error:
            if error.code != "NoSuchKey":  # unlike S3, some servers report a missing key
                raise

    def upload(self, bucket: str, info: ObjectInfo, content: Content, replaces: bool) -> None:
        """Upload an object with its metadata and tags. `replaces` says if the key has an object."""
        headers = upload_headers(info)
        tags = tags_of(info)
        if tags and self._takes_tag_header.get(bucket, True):
            try:
                tagged = headers | {TAGS: info.headers[TAGS]}
                self._upload_content(bucket, info, content, tagged, replaces)
            except RemoteError as error:
                may_be_tags = error.code in ("AccessDenied", "InvalidArgument", "InvalidRequest")
                if not (may_be_tags or error.is_unsupported or "tag" in str(error).lower()):
                    raise
                self._upload_content(bucket, info, content, headers, replaces)
                if error.is_unsupported or "nsupported" in error.message:
                    self._takes_tag_header[bucket] = False
            else:
                if bucket in self._takes_tag_header:
                    return
                # Check the first tagged object of a bucket: Garage silently drops the header.
                with contextlib.suppress(RemoteError):  # we may not read tags
                    self._takes_tag_header[bucket] = self.get_tags(bucket, info.key) != {}
                if self._takes_tag_header.setdefault(bucket, True):
                    return
        else:
            self._upload_content(bucket, info, content, headers, replaces)
        if tags:
            self.set_tags(bucket, info.key, tags)

    def _upload_content(
        self,
        bucket: str,
        info: ObjectInfo,
        content: Content,
        headers: dict[str, str],
        replaces: bool,
    ) -> None:
        """Upload an object in its original parts if the target allows it, which keeps its ETag."""
        sizes = [part.size for part in info.parts]
        if sizes and min(sizes[:-1], default=MIN_PART_BYTES) >= MIN_PART_BYTES:
            # An imported object can have an ETag that is no digest, so a mismatch only stops an
            # upload that would destroy a copy.
            etag = info.etag if replaces else ""
            if has_equal_parts(sizes) or "parts" not in self.limitations:
                try:
                    self._upload_parts(bucket, info.key, content, headers, sizes, etag)
                    return
                except RemoteError as error:
                    is_about_parts = error.code in ("InvalidPart", "EntityTooSmall")
                    if has_equal_parts(sizes) or not is_about_parts:
                        raise
                    text = (
                        "the target rejects parts of unequal size, so such objects get a new ETag"
                    )
                    self._note_limitation("parts", f"{text} ({error})")
        if info.size <= MAX_PUT_BYTES:
            # With the stored MD5, the target rejects a file that has been corrupted since.
            known = None if "-" in info.etag else bytes.fromhex(info.etag)
            try:
                digest = known or md5_of(content.chunks(0, info.size))
                self._put(bucket, info.key, {}, headers, content, 0, info.size, digest)
                return
            except RemoteError as error:
                is_too_large = error.status == 413 or error.code == "EntityTooLarge"
                if not is_too_large or info.size <= PART_BYTES:
                    raise
        self._upload_parts(bucket, info.key, content, headers, equal_parts(info.size), "")

    def _put(
        self,
        bucket: str,
        key: str,
        query: dict[str, str],
        headers: dict[str, str],
        content: Content,
        start: int,
        size: int,
        digest: bytes,
    ) -> str:
        """Send a range of a local object as an object or part. Return its ETag."""
        headers = headers | content_md5(digest) | {"content-length": str(size)}
        reply = self.client.request(
            "PUT", bucket, key, query, headers, lambda: read_exactly(content, start, size)
        )
        if parse_etag(reply.headers.get("etag", "")) != digest.hex():
            self._opaque_buckets.add(bucket)
        return reply.headers.get("etag", "")

    def _upload_parts(
        self,
        bucket: str,
        key: str,
        content: Content,
        headers: dict[str, str],
        sizes: list[int],
        etag: str,
    ) -> None:
        """Send a multipart upload. If `etag` is given, the parts must match it."""
        reply = self.client.request("POST", bucket, key, {"uploads": ""}, headers)
        upload_id = reply.document("InitiateMultipartUploadResult").findtext("UploadId", "")
        upload = {"uploadId": upload_id}
        try:
            parts = []
            digests = []
            start = 0
            for number, size in enumerate(sizes, 1):
                digest = md5_of(content.chunks(start, size))
                query = {"partNumber": str(number)} | upload
                part_etag = self._put(bucket, key, query, {}, content, start, size, digest)
                parts.append(xml(PartNumber=number, ETag=part_etag))
                digests.append(digest.hex())
                start += size
            if etag and multipart_etag(digests) != etag:
                raise ValueError("the local file is corrupted: it does not match its ETag")
            body = xml(CompleteMultipartUpload=xml(Part=parts)).encode()
            reply = self.client.request("POST", bucket, key, upload, body=body)
            result = reply.document("CompleteMultipartUploadResult")  # 200 alone proves nothing
            if parse_etag(result.findtext("ETag", "")) != multipart_etag(digests):
                self._opaque_buckets.add(bucket)
        except FAILURES:
            with contextlib.suppress(*FAILURES):  # the first error is the one to report
                self.client.request("DELETE", bucket, key, upload, attempts=1)
            raise
