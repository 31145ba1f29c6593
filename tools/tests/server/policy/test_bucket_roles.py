"""Roles that are limited to some buckets: what they permit, and that other buckets stay hidden."""

import contextlib
import functools
import re
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import zs3
from support.client import Answer, Client, complete_document
from support.forms import post_form, signed_form
from support.samples import MIN_PART
from support.servers import Server, single_server, without_tracebacks
from support.signatures import ADMIN, presign, presign_v2
from zs3_tools.program.arguments import parse_arguments

Credential = tuple[str, str, str]
OWN_ADMIN = ("admin@photos+fresh", "AKIAOWN", "own:secret")
WRITER = ("writer@photos+videos", "AKIATWO", "writer@photos:secret")
READER = ("reader@photos", "AKIAONE", "reader-secret")
EVERY = ("writer", "AKIAEVERY", "every-secret")
KEYS = (ADMIN, EVERY, OWN_ADMIN, WRITER, READER)
FLAGS = ("--acl=" + ",".join(map(":".join, KEYS)), f"--min-part-size={MIN_PART}")
BUCKETS = ("open", "photos", "secret", "videos")


@pytest.fixture(scope="module", params=["folder", "cluster"])
def server(request: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    data = tmp_path_factory.mktemp("keys") / "data"
    with single_server(request.param, *FLAGS, data=data) as running:
        s3 = running.client()
        for bucket in BUCKETS:
            acl = {"x-amz-acl": "public-read" if bucket == "open" else "private"}
            location = "<LocationConstraint>eu-north-1</LocationConstraint>"
            document = f"<CreateBucketConfiguration>{location}</CreateBucketConfiguration>"
            s3.on_bucket("PUT", "", document.encode(), acl, bucket).ok()
            s3.request("PUT", f"/{bucket}/cat", body=b"meow", headers=acl).ok()
        status = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
        s3.on_bucket("PUT", "versioning", status.encode(), bucket="secret")  # not in a cluster
        s3.close()
        yield running


@pytest.fixture
def use(server: Server) -> Iterator[Callable[[Credential], Client]]:
    """A function that returns a client with an access key."""
    with contextlib.ExitStack() as stack:
        stack.enter_context(without_tracebacks(server))

        def client(credential: Credential) -> Client:
            return stack.enter_context(contextlib.closing(server.client("photos", credential)))

        yield client


COPY = {"x-amz-copy-source": "photos/cat"}
# Operation -> method, path and query in a bucket, headers, and the permission that it needs
OPERATIONS: dict[str, tuple[str, str, dict[str, str], str]] = {
    "HeadBucket": ("HEAD", "", {}, "read"),
    "ListObjects": ("GET", "", {}, "read"),
    "ListUploads": ("GET", "?uploads", {}, "read"),
    "GetBucketAcl": ("GET", "?acl", {}, "read"),
    "GetBucketLocation": ("GET", "?location", {}, "read"),
    "GetObject": ("GET", "/cat", {}, "read"),
    "HeadObject": ("HEAD", "/cat", {}, "read"),
    "PutObject": ("PUT", "/new", {}, "write"),
    "CopyObject": ("PUT", "/copy", COPY, "write"),
    "CreateUpload": ("POST", "/new?uploads", {}, "write"),
    "DeleteObject": ("DELETE", "/new", {}, "write"),
    "PutBucketAcl": ("PUT", "?acl", {"x-amz-acl": "private"}, "admin"),
}  # fmt: skip
PERMISSIONS = {"reader": "read", "writer": "read write", "admin": "read write admin"}


def send(s3: Client, method: str, target: str, headers: dict[str, str]) -> Answer:
    path, _, query = target.partition("?")
    query += "=" if query and "=" not in query else ""
    return s3.request(method, path, query, headers=headers)


@pytest.mark.parametrize("credential", KEYS, ids=lambda credential: credential[0])
def test_a_user_has_the_permissions_of_the_role_only_in_the_listed_buckets(
    use: Callable[[Credential], Client], credential: Credential
) -> None:
    s3 = use(credential)
    role, _, names = credential[0].partition("@")
    own = names.split("+") if names else BUCKETS
    assert s3.service().ok().texts("Buckets/Bucket/Name") == sorted({*own} & {*BUCKETS})
    for bucket in ("photos", "videos", "secret"):
        for name, (method, path, headers, permission) in OPERATIONS.items():
            status = send(s3, method, f"/{bucket}{path}", headers).status
            is_allowed = bucket in own and permission in PERMISSIONS[role]
            assert status in ((200, 204) if is_allowed else (403,)), (bucket, name)


def comparable(answer: Answer, bucket: str) -> tuple[int, dict[str, str], str]:
    """A response without its date and request id, and with BUCKET for the name of the bucket."""
    varying = ("date", "x-amz-request-id")
    headers = {name: value for name, value in answer.headers.items() if name not in varying}
    body = re.sub("<RequestId>.*?</RequestId>", "", answer.body.decode())
    return answer.status, headers, body.replace(bucket, "BUCKET")


MORE = {
    "CreateBucket": ("PUT", "", {}, ""),
    "DeleteBucket": ("DELETE", "", {}, ""),
    "DeleteObjects": ("POST", "?delete", {}, ""),
    "GetBucketPolicy": ("GET", "?policy", {}, ""),
    "GetObject of a missing key": ("GET", "/none", {}, ""),
    "GetObject of a version": ("GET", f"/cat?versionId={'0' * 24}", {}, ""),
    "DeleteObject of a malformed version": ("DELETE", "/cat?versionId=x", {}, ""),
    "ListParts": ("GET", f"/cat?uploadId={'0' * 32}", {}, ""),
    "an unknown operation": ("GET", "?something", {}, ""),
}


@pytest.mark.parametrize("operation", [*OPERATIONS, *MORE])
def test_a_restricted_user_cannot_tell_a_private_bucket_from_a_missing_bucket(
    server: Server, use: Callable[[Credential], Client], operation: str
) -> None:
    """Unsigned requests cannot, either. The names `absent` and `secret` have the same length."""
    method, path, headers, _ = (OPERATIONS | MORE)[operation]
    for credential in (OWN_ADMIN, WRITER, READER):
        s3 = use(credential)
        for request in (functools.partial(send, s3), s3.unsigned):
            private, missing = (
                comparable(request(method, f"/{name}{path}", headers), name)
                for name in ("secret", "absent")
            )
            assert private == missing
    assert use(ADMIN).service().texts("Buckets/Bucket/Name") == list(BUCKETS)


def test_copies_and_presigned_requests_do_not_reveal_whether_a_bucket_exists(
    use: Callable[[Credential], Client],
) -> None:
    s3 = use(WRITER)
    for bucket in ("secret", "absent"):
        source = {"x-amz-copy-source": f"{bucket}/cat"}
        assert s3.put("copy", **source).error == "AccessDenied"
        upload = s3.create_upload("large")
        part = s3.on_key("PUT", "large", {"partNumber": 1, "uploadId": upload}, headers=source)
        assert part.error == "AccessDenied"
        s3.host = f"{bucket}.example.com"  # the host can name a server or a bucket
        s3.get("cat").ok()
        assert s3.unsigned("GET", "/", {"accept": "text/html"}).status == 200
        s3.host = f"127.0.0.1:{s3.ports[0]}"
        for link in (
            presign("GET", s3.host, f"/{bucket}/cat", credential=WRITER),
            presign_v2("GET", f"/{bucket}/cat", credential=WRITER),
        ):
            assert s3.unsigned("GET", link).error == "AccessDenied"
        form = signed_form(bucket, {"key": "cat"}, credential=WRITER)
        s3.bucket = bucket
        assert post_form(s3, form).error == "AccessDenied"
        s3.bucket = "photos"
    assert use(ADMIN).request("GET", "/secret/cat").body == b"meow"


def test_copies_and_presigned_requests_work_in_the_users_own_buckets(
    use: Callable[[Credential], Client],
) -> None:
    s3 = use(WRITER)
    post_form(s3, signed_form("photos", {"key": "form"}, credential=WRITER)).ok()
    s3.unsigned("GET", presign("GET", s3.host, "/photos/form", credential=READER)).ok()
    s3.copy("form", "copied").ok()
    assert s3.on_bucket("PUT", bucket="photos").error == "AccessDenied"
    upload = s3.create_upload("large")
    etag = s3.put_part("large", upload, 1, b"x").ok().etag
    document = complete_document([(1, etag)])
    s3.on_key("POST", "large", {"uploadId": upload}, document).ok()


def test_a_restricted_admin_can_create_and_delete_the_listed_buckets(
    use: Callable[[Credential], Client],
) -> None:
    s3 = use(OWN_ADMIN)
    assert s3.on_bucket("GET", bucket="fresh").error == "NoSuchBucket"
    s3.on_bucket("PUT", bucket="fresh").ok()
    assert s3.service().texts("Buckets/Bucket/Name") == ["fresh", "photos"]
    s3.on_bucket("DELETE", bucket="fresh").ok()


def test_a_restricted_user_can_read_any_public_bucket(use: Callable[[Credential], Client]) -> None:
    s3 = use(WRITER)
    assert s3.request("GET", "/open/cat").ok().body == b"meow"
    s3.put("from-open", **{"x-amz-copy-source": "open/cat"}).ok()
    assert s3.request("PUT", "/open/cat").error == "AccessDenied"
    assert s3.request("GET", "/open", "uploads=").error == "AccessDenied"


ROLES = {
    "writer@photos": True, "reader@a.b+photos-2": True, "writer": True,
    "writer@": False, "writer@+": False, "writer@Photos": False, "writer@photos+": False,
    "nobody@photos": False, "@photos": False, "writer@photos@videos": False,
}  # fmt: skip


@pytest.mark.parametrize("role", ROLES)
def test_acl_accepts_valid_roles_only(role: str) -> None:
    if ROLES[role]:
        found = zs3.parse_acl(f"{role}:ACCESS:a:b@c+d")
        assert found == {"ACCESS": (role, "ACCESS", "a:b@c+d")}
    else:
        with pytest.raises(zs3.argparse.ArgumentTypeError, match="role"):
            zs3.parse_acl(f"{role}:ACCESS:secret")


def test_credentials_are_read_from_ZS3_ACL_FILE(
    tmp_path: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "keys"
    path.write_text('# keys\nadmin:A:one\n"writer@photos+videos:B:two"\n')
    monkeypatch.setenv("ZS3_ACL_FILE", str(path))
    found = parse_arguments([]).credentials
    assert [credential.role for credential in found.values()] == ["admin", "writer@photos+videos"]


@pytest.mark.parametrize("bucket", ["photo", "hotos", "photos-2"])
def test_a_role_does_not_cover_a_bucket_with_a_similar_name(use, bucket):
    assert use(OWN_ADMIN).on_bucket("PUT", bucket=bucket).error == "AccessDenied"
