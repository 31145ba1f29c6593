"""Write objects to another S3 server, with fallbacks for providers that differ from S3.

The mirror and S3Client share this. It decides nothing about what to send."""

import contextlib
import functools
import re
import secrets
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple
from urllib.parse import parse_qsl

from zs3 import (
    LOG,
    STORED_HEADERS,
    TAGS,
    VERSION_ID,
    Content,
    ObjectInfo,
    Xml,
    encode_metadata,
    multipart_etag,
    verify_source,
    xml,
)

from ..server.features.media_types import object_headers
from .connections import RateLimit
from .part_sizes import PartLimits, TooLargeError, is_about_size
from .remote_addresses import DEFAULT_REGION
from .remote_errors import FAILURES, RemoteError, may_pass, tolerating
from .remote_responses import parse_etag, version_query
from .remote_server import RemoteServer, content_md5, md5_of
from .reserved_keys import PROBE_PREFIX, PROBE_TAGGING

MAX_METADATA_BYTES = 2048  # S3 "Working with object metadata"
LOCK_POLL_SECONDS = 0.5
# A server that answers PutBucketVersioning with these has taken it for CreateBucket.
BUCKET_EXISTS = ("BucketAlreadyExists", "BucketAlreadyOwnedByYou")
NO_TAG_CHANGES = (
    "the target's access key may not change tags, so each copy keeps the tags that it was sent with"
)
NO_TAGGING = (
    "the target takes a change of tags for an upload, so it gets no such changes, and its copies"
    " may lack their tags"
)

type Probe = Callable[[str], bool]  # returns whether the target mistakes a request in this bucket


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


def read_exactly(content: Content, start: int, size: int) -> Iterator[bytes | memoryview]:
    """Yield a range of an object. Raises ValueError if another program has truncated its file."""
    for block in content.chunks(start, size):
        size -= len(block)
        yield block
    if size:
        raise ValueError("the local file is shorter than its object")


def hashed_parts(content: Content, sizes: list[int]) -> Iterator[tuple[int, int, bytes]]:
    """Yield the start, the size and the MD5 of each part of an object."""
    start = 0
    for size in sizes:
        yield start, size, md5_of(content.chunks(start, size))
        start += size


def new_probe_key() -> str:
    return PROBE_PREFIX + secrets.token_hex(8)


class Unfinished(NamedTuple):
    """A multipart upload on the target."""

    query: dict[str, str]
    headers: dict[str, str]
    parts: dict[int, tuple[bytes, str]]  # the MD5 and the ETag of those that have arrived


class Uploader:
    """Changes buckets and objects on a target. Thread-safe. Methods raise one of FAILURES."""

    resumes_uploads = False  # if so, the caller must try again, or call abort_upload()

    def __init__(self, client: RemoteServer, max_bytes_per_second: int = 0) -> None:
        self.client = client
        self.limitations: dict[str, str] = {}  # what the target lacks, by subject
        self._limitations_lock = threading.Lock()
        self._rate_limit = RateLimit(max_bytes_per_second)
        self._opaque_buckets: set[str] = set()  # their ETags are not MD5s
        self._part_limits = PartLimits()  # as far as the target has shown them
        # By bucket and whether an upload has parts, once it is known
        self._takes_tag_header: dict[tuple[str, bool], bool] = {}
        # A bucket and a probe, once the target has shown what it makes of the probe's request.
        # The mirror forgets only the first set, because a mistaken request can leave a version.
        self._understood: set[tuple[str, Probe]] = set()
        self._mistaken: set[tuple[str, Probe]] = set()
        self._left_probes: dict[str, str] = {}  # by bucket, the key of an undeleted empty probe
        self._unconfirmed_probes: dict[str, str] = {}  # likewise: a failed upload may have arrived
        # By bucket. It keeps all threads from creating or probing the same bucket at once.
        self._bucket_locks: dict[str, threading.Lock] = defaultdict(threading.Lock)
        self._unfinished: dict[tuple[str, str], Unfinished] = {}  # by bucket and key

    def note_limitation(self, subject: str, text: str) -> None:
        """Log, once, that the target lacks something."""
        with self._limitations_lock:
            if subject in self.limitations:
                return
            self.limitations = self.limitations | {subject: text}  # readers need no lock
        LOG.warning("mirror: %s", text)

    # --- Buckets ---

    @contextlib.contextmanager
    def _locking(self, bucket: str) -> Iterator[None]:
        """Hold a bucket's lock, but don't wait for a thread whose bucket never responds."""
        lock = self._bucket_locks[bucket]
        self.client.supervisor.admit(bucket)
        while not lock.acquire(timeout=LOCK_POLL_SECONDS):
            self.client.supervisor.admit(bucket)
        try:
            yield
        finally:
            lock.release()

    def create_bucket(self, bucket: str) -> bool:
        """Create a bucket unless it exists, and return whether it is new."""
        if self.client.has_bucket(bucket):
            return False
        self._put_bucket(bucket)
        return True

    def _put_bucket(self, bucket: str) -> None:
        region = self.client.region(bucket)
        location = xml(CreateBucketConfiguration=xml(LocationConstraint=region)).encode()
        try:
            self.client.request("PUT", bucket, body=b"" if region == DEFAULT_REGION else location)
        except RemoteError as error:
            if re.search("Location|Region", error.code):
                hint = f"zs3 asked for the region {region}; add ?region=NAME to the URL"
                raise RemoteError(error.status, error.code, f"{error.message} ({hint})") from None
            if error.code != "BucketAlreadyOwnedByYou":  # by an earlier attempt, or another node
                raise

    def enable_versioning(self, bucket: str) -> bool:
        """Enable versioning. Return False if the target does not support it."""
        return self.client.versioning(bucket) == "Enabled" or self.put_versioning(bucket)

    def put_versioning(self, bucket: str) -> bool:
        """Like enable_versioning, but without asking first."""
        body = xml(VersioningConfiguration=xml(Status="Enabled")).encode()
        try:
            self.client.request("PUT", bucket, query={"versioning": ""}, body=body)
        except RemoteError as error:
            if not (error.is_unsupported or error.code in BUCKET_EXISTS):
                raise
            text = f"the target does not keep versions, so it gets only current objects ({error})"
            self.note_limitation("versions", text)
            return False
        return True

    # --- Tags ---

    def get_tags(self, bucket: str, key: str, version: str = "") -> dict[str, str] | None:
        """Return the tags of an object, or None if the target does not support tags."""
        tags = self.client.get_tags(bucket, key, version)
        if tags is None:
            self.note_limitation("tags", "the target does not store tags, so it gets none")
        return tags

    def put_tags(self, bucket: str, key: str, tags: Mapping[str, str], version: str = "") -> bool:
        """Replace the tags of an object. Return False if the target cannot store them."""
        try:
            if not self._is_tagging_safe(bucket):
                self.note_limitation("tags", NO_TAGGING)
                return False
            self._send_tags(bucket, key, tags, version)
        except RemoteError as error:
            # An archive's key should be append-only, and such a key may not change tags.
            if error.code == "AccessDenied" and self.client.endpoint.keeps_evicted:
                self.note_limitation("tag changes", NO_TAG_CHANGES)
                return False
            is_invalid = error.code in ("InvalidTag", "InvalidArgument", "InvalidRequest")
            if not (error.is_unsupported or is_invalid):
                raise
            text = f"the target rejects some tags, first those of {f'{bucket}/{key}'!r} ({error})"
            self.note_limitation("tags", f"{text}; such objects are sent without their tags")
            return False
        return True

    def _send_tags(self, bucket: str, key: str, tags: Mapping[str, str], version: str) -> None:
        """Replace tags. Avoid DeleteObjectTagging, which some servers take for DeleteObject."""
        query = {"tagging": ""} | version_query(version)
        rows = [xml(Key=name, Value=value) for name, value in tags.items()]
        body = xml(Tagging=xml(TagSet=xml(Tag=rows))).encode()
        try:
            self.client.request("PUT", bucket, key, query, body=body)
        except RemoteError as error:  # moto responds to an empty TagSet with 500
            if tags or error.status != 500 or not self._is_untagging_safe(bucket):
                raise
            self.client.request("DELETE", bucket, key, query)

    def _is_untagging_safe(self, bucket: str) -> bool:
        """Return whether the target allows DeleteObjectTagging, and an empty probe survives it."""
        with tolerating():
            return self._understands(bucket, self._takes_untagging_for_deletion)
        return False

    def _is_tagging_safe(self, bucket: str) -> bool:
        """Return whether PutObjectTagging leaves an object's content alone.

        Supabase Storage before 1.98.6 can read tags, but stores this request as the object."""
        return self._understands(bucket, self._takes_tags_for_upload)

    def _understands(self, bucket: str, probe: Probe) -> bool:
        """Run a probe unless its result is known, and return whether it has found no mistake."""
        with self._locking(bucket):  # so that one thread probes for all
            if (bucket, probe) in self._understood:
                return True
            if (bucket, probe) in self._mistaken or probe(bucket):
                self._mistaken.add((bucket, probe))
                return False
            self._understood.add((bucket, probe))
            return True

    def _takes_untagging_for_deletion(self, bucket: str) -> bool:
        with self._empty_probe(bucket) as key:
            self.client.request("DELETE", bucket, key, {"tagging": ""})
            return self.client.head(bucket, key) is None

    def _takes_tags_for_upload(self, bucket: str) -> bool:
        """Tag a key that doesn't exist, which leaves nothing behind even in a locked bucket."""
        try:
            return self._stores_tags_as_object(bucket, new_probe_key(), attempts=1)
        except FAILURES as error:
            if isinstance(error, RemoteError) and error.code == "NoSuchKey":
                return False
            if isinstance(error, RemoteError) and not (error.is_temporary or error.status == 404):
                message = f"{error.message} (zs3 first tries tags on a key {PROBE_PREFIX}*)"
                raise RemoteError(error.status, error.code, message.strip()) from None
        # That error shows nothing, so tag an empty object. SeaweedFS responds with 500.
        with self._empty_probe(bucket) as key:
            return self._stores_tags_as_object(bucket, key)

    @contextlib.contextmanager
    def _empty_probe(self, bucket: str) -> Iterator[str]:
        """Yield the key of an empty object, and delete it afterwards.

        A probe that fails is repeated at each retry, so it reuses what it could not delete."""
        key = self._left_probes.get(bucket, "")
        if probe := key and self.client.head(bucket, key):
            version = probe.headers.get(VERSION_ID, "")
        else:
            key = self._unconfirmed_probes.setdefault(bucket, new_probe_key())
            version = self.client.request("PUT", bucket, key).headers.get(VERSION_ID, "")
            self._left_probes[bucket] = self._unconfirmed_probes.pop(bucket)
        may_hide = False  # after a failure, or each retry would add a version and a delete marker
        try:
            yield key
            may_hide = True
        finally:
            if self._delete_probe(bucket, key, version, may_hide):
                del self._left_probes[bucket]

    def _stores_tags_as_object(self, bucket: str, key: str, attempts: int = 0) -> bool:
        """Tag a probe. If that gives it content, delete the content, and return True."""
        reply = self.client.request(
            "PUT", bucket, key, {"tagging": ""}, body=PROBE_TAGGING, attempts=attempts
        )
        probe = self.client.head(bucket, key)
        is_stored = probe.size > 0 if probe else "etag" in reply.headers
        if is_stored:
            self._delete_probe(bucket, key, reply.headers.get(VERSION_ID, ""))
        return is_stored

    def is_append_only(self, bucket: str, key: str, stored: Mapping[str, str]) -> bool:
        """Return whether an archive rejects even the tags that an object already has."""
        return self.client.endpoint.keeps_evicted and not self.put_tags(bucket, key, stored)

    def set_tags(self, bucket: str, key: str, tags: Mapping[str, str], version: str = "") -> bool:
        """Give an object exactly these tags, and return whether it had other tags.

        If the target rejects them, the outdated tags still go: policies and rules act on them."""
        stored = self.get_tags(bucket, key, version)
        if stored is None or stored == tags:
            return False
        if not self.put_tags(bucket, key, tags, version):
            valid = {name: value for name, value in stored.items() if tags.get(name) == value}
            if valid != stored:
                self.put_tags(bucket, key, valid, version)
        return True

    # --- Writing ---

    def delete(self, bucket: str, key: str) -> None:
        """Delete an object. In a versioned bucket, this adds a delete marker."""
        with tolerating("NoSuchKey"):  # unlike S3, some servers report a missing key
            self.client.request("DELETE", bucket, key)

    def _delete_probe(self, bucket: str, key: str, version: str, may_hide: bool = True) -> bool:
        """Delete a probe or else hide it with a delete marker. Return False if it stays."""
        for query in [version_query(version), {}] if may_hide else [version_query(version)]:
            with tolerating():
                with tolerating("NoSuchKey"):  # it has gone already
                    self.client.request("DELETE", bucket, key, query)
                return True
        text = f"the target does not allow deleting the test object {f'{bucket}/{key}'!r}"
        self.note_limitation("probes", f"{text}; `zs3 restore` ignores it")
        return False

    def upload(self, bucket: str, info: ObjectInfo, content: Content) -> str:
        """Upload an object with its metadata and tags, unless it is corrupted. Return its ETag."""
        headers = upload_headers(info)
        tags = tags_of(info)
        kind = bucket, bool(self._part_limits.part_sizes(info))
        if tags and self._takes_tag_header.get(kind, True):
            try:
                tagged = headers | {TAGS: info.headers[TAGS]}
                etag = self._upload_content(bucket, info, content, tagged)
            except RemoteError as error:
                may_be_tags = error.code in ("AccessDenied", "InvalidArgument", "InvalidRequest")
                if not (may_be_tags or error.is_unsupported or "tag" in str(error).lower()):
                    raise
                etag = self._upload_content(bucket, info, content, headers)
                if error.is_unsupported or "nsupported" in error.message:
                    self._takes_tag_header[kind] = False
            else:
                if self._takes_tag_header.get(kind):
                    return etag
                # Check the first tagged object of its kind. Garage silently drops the header, and
                # Ceph 16 does so for multipart uploads.
                with contextlib.suppress(RemoteError):  # we may not read tags
                    self._takes_tag_header[kind] = self.get_tags(bucket, info.key) != {}
                if self._takes_tag_header.setdefault(kind, True):
                    return etag
        else:
            etag = self._upload_content(bucket, info, content, headers)
        if tags:
            self.set_tags(bucket, info.key, tags)
        return etag

    def _upload_content(
        self, bucket: str, info: ObjectInfo, content: Content, headers: dict[str, str]
    ) -> str:
        """Upload an object in its original parts if the target allows it, which keeps its ETag."""
        limits = self._part_limits
        refusal = None
        while (sizes := limits.part_sizes(info)) is not None:
            try:
                if sizes:
                    etag, expected = self._upload_parts(bucket, info, content, headers, sizes)
                else:
                    etag, expected = self._upload_whole(bucket, info, content, headers)
            except RemoteError as error:
                lesson = limits.learn(error, sizes or [info.size])
                if isinstance(error, TooLargeError) or not lesson:
                    raise
                limits, what = lesson
                refusal = error
                if limits.part_sizes(info) is not None:
                    self._part_limits = limits
                    text = f"the target rejects {what}, so such objects get a new ETag ({error})"
                    self.note_limitation(what, text)
            else:
                stored = etag or self._stored_etag(bucket, info.key)
                if stored != expected:
                    self._accept_opaque_etag(bucket, info, content, etag)
                return stored
        self._part_limits = PartLimits()  # the next attempt notices if the owner has raised a limit
        raise TooLargeError(refusal)

    def _stored_etag(self, bucket: str, key: str) -> str:
        """Ask for the ETag that Ceph 16 leaves out when it completes a multipart upload."""
        copy = None
        with tolerating():  # the credentials may only write
            copy = self.client.head(bucket, key)
        return copy.etag if copy else ""

    def _accept_opaque_etag(
        self, bucket: str, info: ObjectInfo, content: Content, etag: str
    ) -> None:
        """Handle an upload whose ETag is not the digest of what was sent, as with SSE-KMS."""
        self._opaque_buckets.add(bucket)

    def _upload_whole(
        self, bucket: str, info: ObjectInfo, content: Content, headers: dict[str, str]
    ) -> tuple[str, str]:
        """Send an object in one request. Return its ETag, and the ETag that its content has."""
        if "-" in info.etag:
            digest = md5_of(content.chunks(0, info.size))
            verify_source(info, content)  # the copy gets a new ETag, which would hide a fault
        else:
            digest = bytes.fromhex(info.etag)  # the target rejects content that differs
        etag = self._put(bucket, info, {}, headers, content, 0, info.size, digest)
        return parse_etag(etag), digest.hex()

    def _put(
        self,
        bucket: str,
        info: ObjectInfo,
        query: dict[str, str],
        headers: dict[str, str],
        content: Content,
        start: int,
        size: int,
        digest: bytes,
    ) -> str:
        """Send a range of a local object as an object or part. Return its ETag."""
        headers = headers | content_md5(digest) | {"content-length": str(size)}

        def body() -> Iterator[bytes | memoryview]:
            return self._rate_limit.paced(read_exactly(content, start, size))

        admitted = functools.partial(self._admitting, bucket, info, size)
        reply = self.client.request(
            "PUT", bucket, info.key, query, headers, body, admission=admitted
        )
        return reply.headers.get("etag", "")

    def _admitting(
        self, bucket: str, info: ObjectInfo, size: int
    ) -> contextlib.AbstractContextManager[None]:
        """Return the context for an attempt to send some bytes of an object."""
        return contextlib.nullcontext()

    def _upload_parts(
        self,
        bucket: str,
        info: ObjectInfo,
        content: Content,
        headers: dict[str, str],
        sizes: list[int],
    ) -> tuple[str, str]:
        """Send or continue a multipart upload, and complete it only if the content is intact.

        Return its ETag, and the ETag that its content has."""
        key = info.key
        unfinished = self._begin_upload(bucket, key, headers)
        upload, _, arrived = unfinished
        try:
            parts = []
            digests = []
            for number, (start, size, digest) in enumerate(hashed_parts(content, sizes), 1):
                sent_digest, part_etag = arrived.pop(number, (b"", ""))
                if sent_digest != digest:
                    query = {"partNumber": str(number)} | upload
                    part_etag = self._put(bucket, info, query, {}, content, start, size, digest)
                arrived[number] = digest, part_etag
                parts.append(xml(PartNumber=number, ETag=part_etag))
                digests.append(digest.hex())
            if multipart_etag(digests) != info.etag:  # or these are not the original parts
                verify_source(info, content)
                # Another application's file has no checksum, and can change between two parts.
                if [digest.hex() for _, _, digest in hashed_parts(content, sizes)] != digests:
                    raise ValueError("the local file changed while it was sent")
            etag = self._complete(bucket, key, upload, parts)
        except FAILURES as error:
            if self.resumes_uploads and may_pass(error):
                self._unfinished[bucket, key] = unfinished
            else:
                self._abort(bucket, key, unfinished)
            raise
        return etag, multipart_etag(digests)

    def _complete(self, bucket: str, key: str, upload: dict[str, str], parts: list[Xml]) -> str:
        """Complete a multipart upload, and return its ETag."""
        body = xml(CompleteMultipartUpload=xml(Part=parts)).encode()
        try:
            reply = self.client.request("POST", bucket, key, upload, body=body)
        except RemoteError as error:
            if is_about_size(error):  # it has taken each part, so other parts won't help
                raise TooLargeError(error) from None
            raise
        result = reply.result("CompleteMultipartUploadResult")  # 200 alone proves nothing
        return parse_etag(result.findtext("ETag", ""))

    def _begin_upload(self, bucket: str, key: str, headers: dict[str, str]) -> Unfinished:
        """Return the upload that an outage has interrupted, or else a new upload."""
        upload = self._unfinished.pop((bucket, key), None)
        if upload and upload.headers == headers:
            return upload
        self._abort(bucket, key, upload)
        reply = self.client.request("POST", bucket, key, {"uploads": ""}, headers)
        # The second root element is from `rclone serve s3`.
        result = reply.result("InitiateMultipartUploadResult", "InitiateMultipartUpload")
        upload_id = result.findtext("UploadId")
        if not upload_id:  # a part could then replace the object, and an abort could delete it
            raise ValueError("the server has begun a multipart upload without an upload ID")
        return Unfinished({"uploadId": upload_id}, headers, {})

    def abort_upload(self, bucket: str, key: str) -> None:
        """Abort a key's interrupted upload, if it has one."""
        self._abort(bucket, key, self._unfinished.pop((bucket, key), None))

    def _abort(self, bucket: str, key: str, upload: Unfinished | None) -> None:
        if upload:
            with contextlib.suppress(*FAILURES):  # it is left to the target's lifecycle rule
                self.client.request("DELETE", bucket, key, upload.query, attempts=1)
