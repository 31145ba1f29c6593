"""Send seeded requests to a server, and keep a model up to date."""

from __future__ import annotations

import copy
import json
import os
import random
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from nas_check.inside import LOCKING, VERSIONING, Reply, Site
from nas_check.model import (
    BUCKETS,
    FILES,
    LOCKED,
    PATHS,
    PLAIN,
    USER,
    VERSIONED,
    Model,
    Version,
    View,
    completion,
    md5,
    multipart_etag,
)

SIZES_BYTES = (0, 20, 20, 20, 5000, 70_000)
LARGE_PART_BYTES = 5 * 2**20  # from this size, zs3 writes parts in place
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


class Step(NamedTuple):
    """A request, and what clients may see after a power cut before its response."""

    name: str
    before: View
    halfway: list[View]  # for the requests that make two changes


def headers_of(version: Version) -> dict[str, str]:
    """Return the headers that create a version."""
    headers = {"x-amz-acl": ACLS[version.is_public], "x-amz-meta-note": version.note}
    if version.is_held:
        headers["x-amz-object-lock-legal-hold"] = "ON"
    return headers | RETENTION if version.is_retained else headers


class Workload:
    """Each operation sends its requests one by one, and changes the model after each response."""

    def __init__(self, site: Site, seed: str, mark: Callable[[], object]) -> None:
        self.site = site
        self.random = random.Random(seed)
        self.mark = mark
        self.model = Model()
        self.steps: list[Step] = []

    def run(self) -> list[Step]:
        """Run every operation, in a random order. Call mark() before each step.

        The last step has no request, and holds the final state.
        """
        for bucket in BUCKETS:  # an object that loses its metadata inherits this ACL
            self.site.request("PUT", f"/{bucket}", "", {"x-amz-acl": "public-read"})
        self.site.request("PUT", "/locked?versioning", VERSIONING)
        self.site.request("PUT", "/locked?object-lock", LOCKING)
        operations: list[Callable[[], object]] = [
            *(self.overwrite_at_once, self.overwrite_private_file, self.copy, self.delete_batch),
            *(self.upload_in_parts, self.abort_upload, self.switch_acl, self.set_tags),
            *(self.add_and_revoke_key, self.switch_hold),
            *(self.add_version, self.delete, self.delete_version) * 2,
            *(self.switch_bucket, self.switch_policy, self.switch_versioning) * 2,
        ]
        self.random.shuffle(operations)
        for operation in operations:
            operation()
        self.upload_in_parts(LARGE_PART_BYTES)  # last, because it slows down every later restart
        self.begin("the end")
        return self.steps

    def begin(self, name: str) -> None:
        self.mark()
        self.steps.append(Step(name, self.model.view(), []))

    def request(
        self, method: str, target: str, text: str = "", headers: Mapping[str, str] = {}
    ) -> Reply:
        self.begin(f"{method} {target}")
        return self.site.request(method, target, text, headers)

    # --- Choices ---

    def text(self, size: int) -> str:
        """Return new content. Each kilobyte differs, but it compresses well enough for a chip."""
        pieces = (self.random.randbytes(4).hex().ljust(1000, ".") for _ in range(0, size, 1000))
        return "".join(pieces)[:size]

    def new_version(self, path: str, digest: str = "") -> Version:
        return Version(
            md5=digest,
            etag=digest,
            note=self.text(self.random.choice((8, 1900))),  # the longer note fits into no inode
            is_public=self.random.random() < 0.3,
            is_held=path in LOCKED and self.random.random() < 0.4,
            is_retained=path in LOCKED and self.random.random() < 0.2,
        )

    def existing(self, paths: Sequence[str]) -> str:
        """Return one of these objects that exists. Upload it first if there is none."""
        path = self.random.choice([*filter(self.model.current, paths)] or paths)
        if not self.model.current(path):
            self.upload(path, self.random.choice(SIZES_BYTES))
        return path

    # --- Objects ---

    def add(self, path: str, version: Version, reply: Reply) -> None:
        if not self.model.current(path):
            self.model.private_files.discard(path)
        self.model.add(path, version._replace(id=reply.headers.get("x-amz-version-id", "null")))

    def upload(self, path: str, size: int, is_public: bool = False) -> None:
        text = self.text(size)
        version = self.new_version(path, md5(text))._replace(is_public=is_public)
        self.add(path, version, self.request("PUT", path, text, headers_of(version)))

    def add_version(self) -> None:
        self.upload(self.existing(VERSIONED), self.random.choice(SIZES_BYTES))

    def overwrite_at_once(self) -> None:
        """On a disk with whole seconds, both files usually get the same size and date."""
        path = self.random.choice(PATHS)
        self.upload(path, 30, is_public=True)
        self.upload(path, 30)

    def overwrite_private_file(self) -> None:
        path = self.existing(FILES)
        self.begin(f"chmod 600 {path}")
        with open(self.site.data_dir + path, "rb") as file:
            os.fchmod(file.fileno(), 0o600)
            os.fsync(file)
        self.model.private_files.add(path)
        self.upload(path, self.random.choice(SIZES_BYTES))

    def copy(self) -> None:
        source = self.existing(PATHS)
        original = self.model.versions[source][0]
        path = self.random.choice(PATHS)
        version = self.new_version(path, original.md5)._replace(tags=original.tags)
        headers = {"x-amz-copy-source": source, "x-amz-metadata-directive": "REPLACE"}
        reply = self.request("PUT", path, "", headers_of(version) | headers)
        self.add(path, version, reply)

    def delete(self) -> None:
        path = self.existing(PATHS)
        reply = self.request("DELETE", path)
        if path in LOCKED or (path in VERSIONED and self.model.versioning):
            self.add(path, Version(), reply)
        else:
            self.model.remove(path)

    def delete_version(self) -> None:
        unlocked = [
            (path, version.id)
            for path in VERSIONED
            for version in self.model.versions[path]
            if not version.is_locked
        ]
        if unlocked:
            path, version_id = self.random.choice(unlocked)
            self.request("DELETE", f"{path}?versionId={version_id}")
            self.model.remove(path, version_id)

    def delete_batch(self) -> None:
        """Delete two objects. Either deletion can survive without the other."""
        paths = [self.existing([path]) for path in self.random.sample(PLAIN, 2)]
        keys = (path.removeprefix("/plain/") for path in paths)
        objects = "".join(f"<Object><Key>{key}</Key></Object>" for key in keys)
        self.request("POST", "/plain?delete", f"<Delete>{objects}</Delete>")
        for path in paths:
            halfway = copy.deepcopy(self.model)
            halfway.remove(path)
            self.steps[-1].halfway.append(halfway.view())
        for path in paths:
            self.model.remove(path)

    # --- Multipart uploads ---

    def start_upload(self, path: str, version: Version, sizes: Sequence[int]) -> str:
        """Upload parts, and return the target for the upload's further requests."""
        reply = self.request("POST", f"{path}?uploads", "", headers_of(version))
        self.model.uploads[path] = []
        target = f"{path}?uploadId={reply.all('UploadId')[0]}"
        for number, part in enumerate(map(self.text, sizes), 1):
            self.request("PUT", f"{target}&partNumber={number}", part)
            self.model.uploads[path].append(part)
        return target

    def upload_in_parts(self, part_bytes: int = 5000) -> None:
        path = self.random.choice(PATHS)
        version = self.new_version(path)
        target = self.start_upload(path, version, (part_bytes, 20))
        parts = self.model.uploads[path]
        etags = [*map(md5, parts)]
        version = version._replace(md5=md5("".join(parts)), etag=multipart_etag(etags))
        self.add(path, version, self.request("POST", target, completion(etags)))
        self.steps[-1].halfway.append(self.model.view())  # the upload ends after the object appears
        del self.model.uploads[path]

    def abort_upload(self) -> None:
        path = self.random.choice(PATHS)
        self.request("DELETE", self.start_upload(path, self.new_version(path), [20]))
        del self.model.uploads[path]

    # --- Metadata ---

    def switch_acl(self) -> None:
        path = self.existing(PATHS)
        old = self.model.versions[path][0]
        self.request("PUT", f"{path}?acl", "", {"x-amz-acl": ACLS[not old.is_public]})
        self.model.add(path, old._replace(is_public=not old.is_public))

    def set_tags(self) -> None:
        """With a long note, ten tags need a sidecar file on most file systems."""
        path = self.existing(PATHS)
        values = tuple(self.text(256) for _ in range(self.random.choice((1, 10))))
        tags = "".join(
            f"<Tag><Key>{number}</Key><Value>{value}</Value></Tag>"
            for number, value in enumerate(values)
        )
        self.request("PUT", f"{path}?tagging", f"<Tagging><TagSet>{tags}</TagSet></Tagging>")
        self.model.add(path, self.model.versions[path][0]._replace(tags=values))

    def switch_hold(self) -> None:
        path = self.existing(LOCKED)
        versions = self.model.versions[path]
        old = self.random.choice([version for version in versions if version.etag])
        hold = f"<LegalHold><Status>{HOLDS[not old.is_held]}</Status></LegalHold>"
        self.request("PUT", f"{path}?legal-hold&versionId={old.id}", hold)
        versions[versions.index(old)] = old._replace(is_held=not old.is_held)

    # --- Buckets and access keys ---

    def switch_bucket(self) -> None:
        self.request("DELETE" if "spare" in self.model.buckets else "PUT", "/spare")
        self.model.buckets ^= {"spare"}

    def switch_versioning(self) -> None:
        status = "Suspended" if self.model.versioning == "Enabled" else "Enabled"
        self.request("PUT", "/history?versioning", VERSIONING.replace("Enabled", status))
        self.model.versioning = status

    def switch_policy(self) -> None:
        if self.model.has_policy:
            self.request("DELETE", "/history?policy")
        else:
            policy = {"Version": "2012-10-17", "Statement": [DENY_LISTING]}
            self.request("PUT", "/history?policy", json.dumps(policy))
        self.model.has_policy = not self.model.has_policy

    def add_and_revoke_key(self) -> None:
        access, secret = USER
        scope = {"preset": "read-only", "buckets": ["plain"]}
        key = {"access_key": access, "secret_key": secret, **scope}
        self.request("POST", "/_zs3/users", json.dumps(key))
        self.model.user_has_access = True
        method, query = self.random.choice([("DELETE", ""), ("PUT", "&status=disabled")])
        self.request(method, f"/_zs3/users?accessKey={access}{query}")
        self.model.user_has_access = False
