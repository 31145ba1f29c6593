"""One request for each way in which a standalone server changes its disk."""

import functools
import json
from collections.abc import Callable

from support.checksums import md5_base64
from support.client import Answer, Client, tagging
from support.versions import delete, id_of, set_versioning

type Write = Callable[[], Answer]

LARGE_PART = bytes(5 << 20)  # the smallest part that is written in place
LOCKABLE = {"x-amz-bucket-object-lock-enabled": "true"}
LOCKING = (
    b"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled>"
    b"</ObjectLockConfiguration>"
)
VERSIONING = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"

# Source for a server's prelude. Without extended attributes, all metadata is in sidecar files.
NO_ATTRIBUTES = "vars(os).pop('setxattr', None)"
NO_FLUSHES = "os.fsync = lambda file: None"  # shows that a test can notice a missing flush


def configure(s3: Client, name: str, document: bytes) -> Answer:
    return s3.on_bucket("PUT", name, document, {"content-md5": md5_base64(document)})


def deny_reading(s3: Client, key: str) -> Answer:
    statement = {"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject"}
    statement["Resource"] = f"arn:aws:s3:::{s3.bucket}/{key}"
    return configure(s3, "policy", json.dumps({"Statement": [statement]}).encode())


def set_legal_hold(s3: Client, key: str, version: str, state: str = "ON") -> Answer:
    document = f"<LegalHold><Status>{state}</Status></LegalHold>".encode()
    query = {"legal-hold": "", "versionId": version}
    return s3.on_key("PUT", key, query, document, {"content-md5": md5_base64(document)})


def in_bucket(write: Callable[[Client], Answer], *keys: str) -> Callable[[Client], Write]:
    def prepare(s3: Client) -> Write:
        s3.on_bucket("PUT").ok()
        for key in keys:
            s3.put(key, b"old").ok()
        return functools.partial(write, s3)

    return prepare


def with_versions(write: Callable[..., Answer], state: str = "") -> Callable[[Client], Write]:
    def prepare(s3: Client) -> Write:
        s3.on_bucket("PUT", headers={} if state else LOCKABLE).ok()
        set_versioning(s3, "Enabled")
        ids = [id_of(s3.put("k", body)) for body in (b"1", b"2", b"3")]
        if state:
            set_versioning(s3, state)
        return functools.partial(write, s3, ids)

    return prepare


def in_upload(write: Callable[..., Answer], *parts: bytes) -> Callable[[Client], Write]:
    def prepare(s3: Client) -> Write:
        s3.on_bucket("PUT").ok()
        s3.put("source", b"old").ok()
        upload = s3.create_upload("k")
        etags = [s3.put_part("k", upload, n, part).ok().etag for n, part in enumerate(parts, 1)]
        return functools.partial(write, s3, upload, *etags)

    return prepare


def complete(s3: Client, upload: str, *etags: str) -> Answer:
    return s3.complete("k", upload, enumerate(etags, 1))


# Each function takes a client whose bucket does not exist yet, prepares a request, and returns a
# function that sends the request. The server needs the extension object-lock.
WRITES: dict[str, Callable[[Client], Write]] = {
    "create a bucket": lambda s3: functools.partial(s3.on_bucket, "PUT"),
    "create a bucket with Object Lock": lambda s3: lambda: s3.on_bucket("PUT", headers=LOCKABLE),
    "delete a bucket": in_bucket(lambda s3: s3.on_bucket("DELETE")),
    "put a policy": in_bucket(lambda s3: deny_reading(s3, "secret")),
    "enable versioning": in_bucket(lambda s3: configure(s3, "versioning", VERSIONING)),
    "put": in_bucket(lambda s3: s3.put("k", b"new")),
    "put into new directories": in_bucket(lambda s3: s3.put("a/b/k", b"new")),
    "put an encoded key": in_bucket(lambda s3: s3.put("a//k", b"new")),
    "overwrite": in_bucket(lambda s3: s3.put("k", b"new"), "k"),
    "copy": in_bucket(lambda s3: s3.copy("k", "copy"), "k"),
    "tag": in_bucket(lambda s3: s3.on_key("PUT", "k", "tagging", tagging([("a", "b")])), "k"),
    "delete": in_bucket(lambda s3: s3.delete("a/k"), "a/k"),
    "delete an encoded key": in_bucket(lambda s3: s3.delete("a//k"), "a//k"),
    "delete many": in_bucket(lambda s3: s3.delete_objects(["k", "a/k"]), "k", "a/k", "a/other"),
    "overwrite a version": with_versions(lambda s3, _: s3.put("k", b"new")),
    "put a large version": with_versions(lambda s3, _: s3.put("k", LARGE_PART)),
    "put a null version": with_versions(lambda s3, _: s3.put("k", b"new"), "Suspended"),
    "add a delete marker": with_versions(lambda s3, _: s3.delete("k")),
    "delete the current version": with_versions(lambda s3, ids: delete(s3, "k", ids[-1])),
    "delete a noncurrent version": with_versions(lambda s3, ids: delete(s3, "k", ids[0])),
    "put a legal hold": with_versions(lambda s3, ids: set_legal_hold(s3, "k", ids[0])),
    "create an upload": in_bucket(lambda s3: s3.on_key("POST", "k", "uploads")),
    "put a small part": in_upload(lambda s3, upload: s3.put_part("k", upload, 1, b"new")),
    "put a large part": in_upload(lambda s3, upload: s3.put_part("k", upload, 1, LARGE_PART)),
    "copy a part": in_upload(
        lambda s3, upload: s3.put_part("k", upload, 1, x_amz_copy_source=f"{s3.bucket}/source")
    ),
    "complete by copying": in_upload(complete, b"part"),
    "complete in place": in_upload(complete, LARGE_PART, b"end"),
    "abort": in_upload(lambda s3, upload, _: s3.on_key("DELETE", "k", {"uploadId": upload}), b"1"),
}
