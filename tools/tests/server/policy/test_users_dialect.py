"""A user's policy means what it means in MinIO. The real MinIO is the judge.

By default, this tries a sample of the policies. Set ALL_POLICIES=1 to try them all."""

import json
import os
import shutil

import pytest

from support.checksums import md5_base64
from support.client import Client, delete_document, tagging
from support.real_minio import SECRET, running_minio
from support.servers import Server
from support.users import HOME_FOLDER, Admin, allow, deny, policy
from zs3_tools._minio.policy.policies import BUILT_IN_POLICIES, S3_ACTIONS

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("minio"), reason="no MinIO")]

ROOT = ("admin", "root", SECRET)
ALL = allow("*")
KEYS = ("a", "A", "%C3%A9", "alice/a", "bob/a", "%5Ba%5D", "tagged", "dir/")
VERSIONING = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
TAGS = tagging([("a", "b")])
SETTINGS = ("lifecycle", "notification", "policy", "tagging", "versioning")
READS = (
    *SETTINGS, "accelerate", "acl", "cors", "encryption", "location", "logging", "object-lock",
    "policyStatus", "replication", "requestPayment", "uploads", "versions", "website", "prefix=",
    "prefix=alice%2F", "prefix=bob%2F", "delimiter=%2F&prefix=", "max-keys=5", "max-keys=50",
    "list-type=2", "prefix=alice%2F&versions", "prefix=alice%2F&uploads",
)  # fmt: skip
# None of these changes what a later request gets. A malformed body is rejected after the decision.
REQUESTS = [
    *((f"GET /photos/{key}",) for key in (*KEYS, "alice/missing")),
    *((f"GET /photos?{query}",) for query in READS),
    *((f"PUT /photos?{name}", b"malformed") for name in SETTINGS),
    *((f"DELETE /photos?{name}",) for name in ("encryption", "lifecycle", "policy", "tagging")),
    *((f"GET /photos/tagged?{name}",) for name in ("acl", "tagging", "retention", "legal-hold")),
    *((f"{method} /photos",) for method in ("GET", "HEAD", "PUT", "DELETE")),
    *((f"{method} /photos/alice/new",) for method in ("PUT", "DELETE")),
    ("GET /",),
    ("GET /public/a",),
    ("GET /public/a?versionId=VERSION",),
    ("GET /public/a?tagging&versionId=VERSION",),
    ("DELETE /public/gone?versionId=null",),
    ("HEAD /photos/tagged",),
    ("GET /photos/a?referred=1", b"", {"referer": "https://a.test/"}),
    ("GET /photos/a?attributes", b"", {"x-amz-object-attributes": "ETag"}),
    ("PUT /photos/a?acl", b"", {"x-amz-acl": "private"}),
    ("PUT /photos/with-acl", b"", {"x-amz-acl": "public-read"}),
    ("PUT /photos/with-tags", b"", {"x-amz-tagging": "a=b"}),
    ("PUT /photos/copy", b"", {"x-amz-copy-source": "photos/tagged"}),
    ("PUT /photos/tagged?tagging", TAGS),
    ("DELETE /photos/a?tagging",),
    ("POST /photos/parts?uploads",),
    ("POST /photos?delete", delete_document(["alice/new"])),
]
RESOURCES = (
    "photos", "photos/", "photos/*", "photos*", "photo?", "*os", "*/*", "Photos/*", "photos/a",
    "photos/?", "photos/??", "photos/[a]", "photos/dir", "*/a", "photos/${aws:userid}/*",
    "photos/${jwt:sub}/*", "photos/a?",
)  # fmt: skip
CONDITIONS = [
    {"StringEquals": {"s3:prefix": ""}},
    {"StringLike": {"s3:prefix": "*"}},
    {"StringNotLike": {"s3:prefix": "${aws:username}/*"}},
    {"StringEquals": {"s3:delimiter": "/"}},
    {"Null": {"s3:prefix": True}},
    {"NumericLessThan": {"s3:max-keys": "10"}},
    {"NumericNotEquals": {"s3:max-keys": "5"}},
    {"Bool": {"aws:SecureTransport": "true"}},
    {"StringLike": {"aws:Referer": "*"}},
    {"StringNotLike": {"aws:Referer": "https://a.test/*"}},
    {"Null": {"aws:Referer": True}},
    {"StringEqualsIgnoreCase": {"aws:username": "ALICE"}},
    {"IpAddress": {"aws:SourceIp": "127.0.0.0/8"}},
    {"DateLessThan": {"aws:CurrentTime": "2020-01-01T00:00:00Z"}},
    {"StringEquals": {"s3:ExistingObjectTag/a": "b"}},
    {"StringEquals": {"s3:RequestObjectTag/a": "b"}},
    {"StringNotEquals": {"s3:RequestObjectTag/a": "b"}},
]
ACTIONS = [*sorted(S3_ACTIONS), "Get*", "*Object", "*l*", "!GetObject", "!List*"]
STEP = 1 if os.environ.get("ALL_POLICIES") else 9
# Under the policies in COMMON and SAME, zs3 allows the same as MinIO.
COMMON = [
    *(document["Statement"] for document in BUILT_IN_POLICIES.values()),
    HOME_FOLDER,
    [allow("ListBucket", "photos"), allow("GetObject PutObject DeleteObject", "photos/*")],
]
SAME = [
    *([allow("*", name)] for name in RESOURCES),
    *([ALL, deny("*", name)] for name in RESOURCES),
    *([allow(name)] for name in ACTIONS),
]
# Under these policies, zs3 may allow less.
NO_MORE = [
    *([ALL, deny(name)] for name in ACTIONS),
    *([allow("*", **condition)] for condition in CONDITIONS),
    *([ALL, deny("*", **condition)] for condition in CONDITIONS),
]


class Subject:
    """A server with some objects, the user alice and her service account."""

    def __init__(self, port: int) -> None:
        root = Client([port], "photos", ROOT)
        public = policy(allow("GetObject", "public/*") | {"Principal": "*"})
        for bucket in ("photos", "public"):
            root.request("PUT", f"/{bucket}").ok()
        root.request("PUT", "/public", "versioning", VERSIONING).ok()
        root.request("PUT", "/public", "policy", json.dumps(public).encode()).ok()
        self.version = root.request("PUT", "/public/a").ok().headers["x-amz-version-id"]
        for key in KEYS:
            root.request("PUT", f"/photos/{key}").ok()
        root.on_key("PUT", "tagged", "tagging", TAGS).ok()
        self.admin = Admin(root)
        self.admin.add_user("alice", ALL)
        self.client = self.admin.add_service_account("job", "alice")

    def outcomes(self, line: str, body: bytes = b"", headers: dict | None = None) -> list[str]:
        method, _, target = line.replace("VERSION", self.version).partition(" ")
        path, _, query = target.partition("?")
        checksum = {"content-md5": md5_base64(body)} if body else {}
        answer = self.client.request(method, path, query, body, checksum | (headers or {}))
        if answer.status == 403 or b"<Code>AccessDenied" in answer.body:
            assert not answer.body or b"AccessDenied" in answer.body, answer
            return []
        return [line, *(answer.texts(".//Name") if path == "/" else ())]

    def allowed(self, statements: list[dict]) -> set[str]:
        """Return the requests that a policy allows, and the buckets that it shows."""
        self.admin.call("add-canned-policy", policy(*statements), name="alice").ok()
        return {outcome for request in REQUESTS for outcome in self.outcomes(*request)}


@pytest.fixture(scope="module")
def subjects(tmp_path_factory):
    folder = tmp_path_factory.mktemp("dialect")
    flags = f"--acl={':'.join(ROOT)}", "--extension=users,object-lock", "--host=127.0.0.1"
    with (
        running_minio(folder / "minio") as minio,
        Server(*flags, "--quiet", data=folder / "zs3") as server,
    ):
        yield Subject(minio.port), Subject(server.port)


@pytest.mark.heavy_after_first
@pytest.mark.parametrize("statements", [*COMMON, *(SAME + NO_MORE)[::STEP]])
def test_zs3_allows_no_more_than_minio(subjects, statements):
    by_minio, by_zs3 = (subject.allowed(statements) for subject in subjects)
    assert by_zs3 - by_minio == set(), statements
    if statements not in NO_MORE:
        assert by_minio - by_zs3 == set(), statements
