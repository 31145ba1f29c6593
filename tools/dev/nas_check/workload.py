"""The operations of one client. Each records its changes in a model that clients can share."""

import hashlib
import json
import random
import time
from collections.abc import Mapping, Sequence

from nas_check.inside import LOCKING, VERSIONING
from nas_check.model import (
    MARKER,
    NEVER,
    NULL,
    POLICY,
    Change,
    Edit,
    Model,
    Upload,
    Version,
    View,
    Write,
    bucket_of,
    existence_of,
    field_of,
    key_of,
    md5,
    parts_of,
    privacy_of,
    versioning_of,
)
from nas_check.observation import BUCKETS
from small_client import Client, Reply, RequestFailed

FILES = ("/plain/file", "/plain/a/b/c")  # these objects are stored at their own paths
PATHS = (*FILES, "/plain/odd//key", "/locked/file", "/locked/a/b", "/history/file")
VERSIONED_BUCKETS = ("history", "locked")
SIZES_BYTES = (0, 20, 20, 20, 5000, 70_000)
ACLS = {True: "public-read", False: "private"}
HOLDS = {True: "ON", False: "OFF"}
DENY_LISTING = {
    "Effect": "Deny",
    "Principal": "*",
    "Action": "s3:ListBucket",
    "Resource": "arn:aws:s3:::history",
    "Condition": {"StringEquals": {"s3:prefix": "secret"}},
}
RETENTION = {
    "x-amz-object-lock-mode": "COMPLIANCE",
    "x-amz-object-lock-retain-until-date": "2099-01-01T00:00:00Z",
}


def headers_of(version: Version) -> dict[str, str]:
    """Return the headers that create a version."""
    headers = {"x-amz-acl": ACLS[version.is_public], "x-amz-meta-note": version.note}
    if version.is_held:
        headers["x-amz-object-lock-legal-hold"] = "ON"
    return headers | RETENTION if version.is_retained else headers


class Workload:
    """Operations raise RequestFailed or one of NO_RESPONSE. After a race, a 4xx is normal."""

    def __init__(
        self,
        client: Client,
        model: Model,
        seed: str,
        paths: Sequence[str] = PATHS,
        is_plain: bool = False,
    ) -> None:
        self.client = client
        self.model = model
        self.random = random.Random(seed)
        self.paths = paths  # at least one in each bucket
        self.is_plain = is_plain  # whether to do without versions, locks and public objects

    def prepare(self) -> None:
        """Create the buckets."""
        for bucket in BUCKETS:
            if self.client.send("HEAD", f"/{bucket}").status == 404:
                self.client.request("PUT", f"/{bucket}")
        facts: dict[str, object] = {existence_of(name): True for name in BUCKETS}
        if not self.is_plain:
            for bucket in BUCKETS:
                self.client.request("PUT", f"/{bucket}?acl", "", {"x-amz-acl": "public-read"})
            self.client.request("PUT", "/locked?versioning", VERSIONING)
            self.client.request("PUT", "/locked?object-lock", LOCKING)
            facts[versioning_of("locked")] = "Enabled"
        for fact, value in facts.items():
            self.model.facts[fact].append(Change(fact, value, "the preparation", end=0.0))

    # --- Requests ---

    def begin(self, request: str, changes: Sequence[Change]) -> None:
        """Called before each request that changes something."""
        self.model.begin(request, changes)

    def acknowledge(self, changes: Sequence[Change], reply: Reply) -> None:
        """Called with the changes that a response has confirmed."""
        for change in changes:
            change.end = time.monotonic()
            if isinstance(change, Write):
                change.request_id = reply.headers["x-amz-request-id"]

    def attempt(
        self,
        changes: Sequence[Change],
        method: str,
        target: str,
        text: str = "",
        headers: Mapping[str, str] = {},
    ) -> Reply:
        """Send a request. Its changes stay open, unless the server rejects it."""
        self.begin(f"{method} {target}", changes)
        try:
            return self.client.request(method, target, text, headers)
        except RequestFailed as error:
            if 400 <= error.reply.status < 500:
                self.model.rejected.add(error.reply.headers["x-amz-request-id"])
                for change in changes:
                    self.model.withdraw(change)
            raise

    def request(
        self,
        changes: Sequence[Change],
        method: str,
        target: str,
        text: str = "",
        headers: Mapping[str, str] = {},
    ) -> Reply:
        """Send a request that makes all of its changes or none."""
        reply = self.attempt(changes, method, target, text, headers)
        for change in changes:
            if isinstance(change, Write) and not change.version_id:
                if change.value == MARKER and "x-amz-delete-marker" not in reply.headers:
                    change.value = None
                # A slow request sends its headers before it knows the ID.
                default = None if "transfer-encoding" in reply.headers else NULL
                change.version_id = reply.headers.get("x-amz-version-id", default)
        self.acknowledge(changes, reply)
        return reply

    # --- Choices ---

    def text(self, size: int) -> str:
        """Return new content. Each kilobyte differs, but it compresses well enough for a chip."""
        pieces = (self.random.randbytes(4).hex().ljust(1000, ".") for _ in range(0, size, 1000))
        return "".join(pieces)[:size]

    def content(self) -> str:
        """Some content returns, so that versions share an ETag, or a cluster's block."""
        size = self.random.choice(SIZES_BYTES)
        return "=" * size if self.random.random() < 0.25 else self.text(size)

    def new_version(self, path: str, digest: str = "") -> Version:
        is_lockable = bucket_of(path) == "locked" and not self.is_plain
        return Version(
            md5=digest,
            etag=digest,
            note=self.text(self.random.choice((8, 1900))),  # the longer note fits into no inode
            is_public=self.random.random() < 0.3 and not self.is_plain,
            is_held=is_lockable and self.random.random() < 0.4,
            is_retained=is_lockable and self.random.random() < 0.2,
        )

    def paths_in(self, *buckets: str) -> list[str]:
        return [path for path in self.paths if bucket_of(path) in buckets]

    def existing(self, paths: Sequence[str]) -> tuple[str, Version]:
        """Return one of these objects that exists. Upload it first if there is none."""
        for path in self.random.sample(paths, len(paths)):
            if version := self.model.current(path):
                return path, version
        return path, self.put(path, self.content())

    def unlocked_version(self, paths: Sequence[str]) -> tuple[str, str] | None:
        """Return a path and a version ID, mostly of a recent version."""
        unlocked = [
            (path, version.id)
            for path in paths
            for version in [each for each in self.model.versions(path) if not each.is_locked][:3]
        ]
        return self.random.choice(unlocked) if unlocked and not self.is_plain else None

    # --- Objects ---

    def put(
        self, path: str, text: str, headers: Mapping[str, str] = {}, is_public: bool = False
    ) -> Version:
        version = self.new_version(path, md5(text))._replace(is_public=is_public)
        write = Write(path, version)
        self.request([write], "PUT", path, text, {**headers_of(version), **headers})
        return version._replace(id=str(write.version_id))

    def upload(self) -> None:
        self.put(self.random.choice(self.paths), self.content())

    def upload_conditionally(self) -> None:
        path = self.random.choice(self.paths)
        current = self.model.current(path)
        condition = {"if-match": f'"{current.etag}"'} if current else {"if-none-match": "*"}
        self.put(path, self.content(), condition)

    def add_version(self) -> None:
        path, _ = self.existing(self.paths_in(*VERSIONED_BUCKETS))
        self.put(path, self.content())

    def overwrite_at_once(self) -> None:
        """On a disk with whole seconds, both files usually get the same size and date."""
        path = self.random.choice(self.paths)
        self.put(path, self.text(30), is_public=not self.is_plain)
        self.put(path, self.text(30))

    def copy(self) -> None:
        """The condition and the directives decide the result, whatever other clients do."""
        source, original = self.existing(self.paths)
        path = self.random.choice(self.paths)
        version = self.new_version(path, original.md5)
        headers = headers_of(version) | {
            "x-amz-copy-source": source,
            "x-amz-copy-source-if-match": f'"{original.etag}"',
            "x-amz-metadata-directive": "REPLACE",
            "x-amz-tagging-directive": "REPLACE",
        }
        self.request([Write(path, version)], "PUT", path, "", headers)

    def read(self) -> None:
        """Note it if a read returns a write that has not been acknowledged."""
        path = self.random.choice(self.paths)
        note = self.client.request("HEAD", path).headers.get("x-amz-meta-note")
        for write in self.model.writes[path]:
            is_shown = write.value and write.value.note == note
            if is_shown and write.end == NEVER and not write.ends_upload:  # it may be a repetition
                write.shown = min(write.shown, time.monotonic())

    def deletion(self, path: str) -> list[Change]:
        """Return the changes of DeleteObject."""
        if self.model.latest(privacy_of(path)):
            return [Write(path, MARKER), Change(privacy_of(path), None)]
        return [Write(path, MARKER)]

    def delete(self) -> None:
        path, _ = self.existing(self.paths)
        self.request(self.deletion(path), "DELETE", path)

    def delete_version(self) -> None:
        if chosen := self.unlocked_version(self.paths_in(*VERSIONED_BUCKETS)):
            path, version_id = chosen
            write = Write(path, None, version_id=version_id)
            self.request([write], "DELETE", f"{path}?versionId={version_id}")

    def delete_batch(self) -> None:
        """Delete a few objects or versions. Each deletion can survive without the others."""
        bucket = self.random.choice(("plain", *BUCKETS))
        paths = self.paths_in(bucket)
        changes: dict[str, list[Change]] = {}
        objects = ""
        for path in self.random.sample(paths, min(len(paths), 3)):
            names_version = bucket in VERSIONED_BUCKETS and self.random.random() < 0.4
            if names_version and (chosen := self.unlocked_version([path])):
                changes[key_of(path)] = [Write(path, None, version_id=chosen[1])]
                fields = f"<VersionId>{chosen[1]}</VersionId>"
            else:
                self.existing([path])
                changes[key_of(path)] = self.deletion(path)
                fields = ""
            objects += f"<Object><Key>{key_of(path)}</Key>{fields}</Object>"
        everything = [change for each in changes.values() for change in each]
        reply = self.attempt(everything, "POST", f"/{bucket}?delete", f"<Delete>{objects}</Delete>")
        for row in reply.rows("Deleted"):
            write = changes[row["Key"]][0]
            if isinstance(write, Write) and not write.version_id:
                write.value = MARKER if "DeleteMarker" in row else None
                write.version_id = row.get("DeleteMarkerVersionId", NULL)
            self.acknowledge(changes[row["Key"]], reply)
        for row in reply.rows("Error"):
            if row["Code"] == "AccessDenied":  # another client has just locked the version
                self.model.withdraw(changes[row["Key"]][0])
            elif row["Code"] != "SlowDown":
                raise RequestFailed(f"POST /{bucket}?delete", reply._replace(status=500))

    # --- Multipart uploads ---

    def start_upload(self, sizes: Sequence[int]) -> tuple[str, str] | None:
        """Upload parts, and return the path and the upload's ID, unless the path has an upload."""
        path = self.random.choice(self.paths)
        upload = Upload(self.new_version(path), [])
        if self.model.uploads.setdefault(path, upload) is not upload:
            return None
        change = Change(parts_of(path), ())
        reply = self.request([change], "POST", f"{path}?uploads", "", headers_of(upload.version))
        [upload_id] = reply.all("UploadId")
        for number, part in enumerate(map(self.text, sizes), 1):
            upload.parts.append(part)
            change = Change(parts_of(path), tuple(map(md5, upload.parts)))
            self.request([change], "PUT", f"{path}?uploadId={upload_id}&partNumber={number}", part)
        return path, upload_id

    def complete(self, path: str, upload_id: str, parts: Sequence[str]) -> None:
        etags = [*map(md5, parts)]
        etag = f"{hashlib.md5(bytes.fromhex(''.join(etags))).hexdigest()}-{len(etags)}"
        version = self.model.uploads[path].version._replace(md5=md5("".join(parts)), etag=etag)
        rows = "".join(
            f"<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"
            for number, etag in enumerate(etags, 1)
        )
        changes = [Write(path, version, ends_upload=True), Change(parts_of(path), None)]
        body = f"<CompleteMultipartUpload>{rows}</CompleteMultipartUpload>"
        self.request(changes, "POST", f"{path}?uploadId={upload_id}", body)
        del self.model.uploads[path]

    def abort(self, path: str, upload_id: str) -> None:
        self.request([Change(parts_of(path), None)], "DELETE", f"{path}?uploadId={upload_id}")
        del self.model.uploads[path]

    def upload_in_parts(self, part_bytes: int = 5000) -> None:
        if started := self.start_upload((part_bytes, 20)):
            path, upload_id = started
            self.complete(path, upload_id, self.model.uploads[path].parts)

    def abort_upload(self) -> None:
        if started := self.start_upload([20]):
            self.abort(*started)

    def finish_uploads(self, view: View) -> None:
        """Complete the uploads that a cut has left, which is the only way to read their parts."""
        for path, upload_id in view.uploads.items():
            parts = self.model.uploads[path].parts[: len(self.model.latest(parts_of(path)))]
            if not parts:
                self.abort(path, upload_id)
                continue
            self.complete(path, upload_id, parts)
            if self.client.request("GET", path).text != "".join(parts):
                raise RuntimeError(f"the parts of {path} have other content than was uploaded")

    # --- Metadata ---

    def edit(self, path: str, version: Version, name: str, value: object) -> tuple[Edit, str]:
        """Return the change of a version's field, and the start of its request's target."""
        query = f"versionId={version.id}&" if bucket_of(path) in VERSIONED_BUCKETS else ""
        return Edit(field_of(path, version.id, name), value, path=path), f"{path}?{query}"

    def switch_acl(self) -> None:
        path, old = self.existing(self.paths)
        edit, target = self.edit(path, old, "is_public", not old.is_public)
        self.request([edit], "PUT", f"{target}acl", "", {"x-amz-acl": ACLS[edit.value]})

    def set_tags(self) -> None:
        """With a long note, ten tags need a sidecar file on most file systems."""
        values = tuple(self.text(256) for _ in range(self.random.choice((1, 10))))
        edit, target = self.edit(*self.existing(self.paths), "tags", values)
        tags = "".join(
            f"<Tag><Key>{number}</Key><Value>{value}</Value></Tag>"
            for number, value in enumerate(values)
        )
        body = f"<Tagging><TagSet>{tags}</TagSet></Tagging>"
        self.request([edit], "PUT", f"{target}tagging", body)

    def switch_hold(self) -> None:
        path, current = self.existing(self.paths_in("locked"))
        versions = [each for each in self.model.versions(path) if not each.is_marker]
        old = self.random.choice(versions or [current])
        edit, target = self.edit(path, old, "is_held", not old.is_held)
        body = f"<LegalHold><Status>{HOLDS[edit.value]}</Status></LegalHold>"
        self.request([edit], "PUT", f"{target}legal-hold", body)

    # --- Buckets ---

    def switch_bucket(self) -> None:
        fact = existence_of("spare")
        if self.model.latest(fact):
            self.request([Change(fact, None)], "DELETE", "/spare")
        else:
            self.request([Change(fact, True)], "PUT", "/spare")

    def switch_versioning(self) -> None:
        fact = versioning_of("history")
        status = "Suspended" if self.model.latest(fact) == "Enabled" else "Enabled"
        body = VERSIONING.replace("Enabled", status)
        self.request([Change(fact, status)], "PUT", "/history?versioning", body)

    def switch_policy(self) -> None:
        if self.model.latest(POLICY):
            self.request([Change(POLICY, None)], "DELETE", "/history?policy")
        else:
            policy = json.dumps({"Version": "2012-10-17", "Statement": [DENY_LISTING]})
            self.request([Change(POLICY, True)], "PUT", "/history?policy", policy)
