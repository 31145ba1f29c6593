"""Authorization by roles, bucket policies, ACLs and Block Public Access, as S3 documents it in "How
Amazon S3 authorizes a request", "Bucket policy examples", "Access control list (ACL) overview" and
"Blocking public access"."""

import contextlib
import io
import json
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import boto3
import pytest
from botocore import UNSIGNED
from botocore.config import Config
from botocore.exceptions import ClientError

from support.checksums import md5_base64
from support.client import Client
from support.forms import post_form
from support.public_buckets import publish_as_1_21
from support.servers import ACL, BUCKET_NUMBERS, Server, distributed, without_tracebacks
from support.signatures import ADMIN, READER, WRITER, presign_v2
from support.stores import raises
from zs3_tools.server.policy.parser import parse_statement

BLOCKS = ("BlockPublicAcls", "IgnorePublicAcls", "BlockPublicPolicy", "RestrictPublicBuckets")
OTHER = ("writer@other", "AKIAOTHER", "other-secret")  # a user of another bucket


@pytest.fixture(scope="module", params=["folder", "cluster"])
def server(request: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    flags = distributed([]) if request.param == "cluster" else []
    keys = f"{ACL},{':'.join(OTHER)}"
    with Server(keys, *flags, data=tmp_path_factory.mktemp("access") / "data") as running:
        yield running


@pytest.fixture
def s3(server: Server) -> Iterator[Client]:
    """A bucket with the objects cat, open (public-read), own (private) and img/dog."""
    client = server.client(f"site-{next(BUCKET_NUMBERS)}")
    client.on_bucket("PUT").ok()
    for key, acl in (("cat", ""), ("open", "public-read"), ("own", "private"), ("img/dog", "")):
        client.put(key, b"x", **({"x-amz-acl": acl} if acl else {})).ok()
    with without_tracebacks(server):
        yield client
    client.close()


REQUESTS = {
    "list": ("GET", ""), "img": ("GET", "?prefix=img/"),  # the whole bucket, and one prefix
    "cat": ("GET", "/cat"), "open": ("HEAD", "/open"), "own": ("GET", "/own"),
    "dog": ("GET", "/img/dog"), "none": ("GET", "/none"),  # there is no such key
    "put": ("PUT", "/new"), "delete": ("DELETE", "/new"),
}  # fmt: skip


def allowed(s3: Client, credential: tuple[str, str, str] | None = None) -> str:
    """The REQUESTS that a client may send. All others must be AccessDenied."""
    found, client = [], s3.using(credential or ADMIN)
    for name, (method, target) in REQUESTS.items():
        path, _, query = f"/{s3.bucket}{target}".partition("?")
        if credential:
            status = client.request(method, path, query).status
        else:
            status = client.unsigned(method, f"/{s3.bucket}{target}").status
        assert status in ((404, 403) if name == "none" else (200, 204, 403)), (name, status)
        found += [name] * (status != 403)
    client.close()
    return " ".join(found)


def statement(text: str) -> dict[str, Any]:
    """A statement for the bucket B from words: effect, access key, actions, resources below the
    bucket, and the operator, key and values of a condition."""
    effect, who, actions, resources, *condition = text.split()
    made: dict[str, Any] = {
        "Effect": effect, "Principal": who if who == "*" else {"AWS": [who]},
        "Action": [f"s3:{name}" for name in actions.split(",")],
        "Resource": [f"arn:aws:s3:::B{name.strip('.')}" for name in resources.split(",")],
    }  # fmt: skip
    if condition:
        operator, key, values = condition
        made["Condition"] = {operator: {key: values.split(",")}}
    return made


def put_policy(s3: Client, *statements: Any) -> Any:
    policy = json.dumps({"Version": "2012-10-17", "Statement": statements})
    return s3.on_bucket("PUT", "policy", policy.replace(":::B", f":::{s3.bucket}").encode())


def block(s3: Client, *names: str) -> None:
    fields = "".join(f"<{name}>{str(name in names).lower()}</{name}>" for name in BLOCKS)
    document = f"<PublicAccessBlockConfiguration>{fields}</PublicAccessBlockConfiguration>"
    s3.on_bucket("PUT", "publicAccessBlock", document.encode()).ok()


def own(s3: Client, ownership: str) -> Any:
    rule = f"<Rule><ObjectOwnership>{ownership}</ObjectOwnership></Rule>"
    document = f"<OwnershipControls>{rule}</OwnershipControls>".encode()
    return s3.on_bucket("PUT", "ownershipControls", document)


READ = "list img cat open own dog none"
ALL = f"{READ} put delete"
PUBLIC = "list img open none"  # by the ACL of the bucket, which allows only listing
GETS = "cat open own dog"  # without ListBucket, a missing key is AccessDenied
# The bucket's ACL, its policy's statements, and the Block Public Access flags that are set
# afterwards -> what an anonymous client, a user of another bucket, a reader and a writer may do
ACCESS: list[tuple[str, str, str, str, str]] = [
    ("", "open", "open", READ, ALL),
    ("IgnorePublicAcls", "", "", READ, ALL),
    ("BlockPublicAcls; BlockPublicPolicy; RestrictPublicBuckets", "open", "open", READ, ALL),
    ("public-read", PUBLIC, PUBLIC, READ, ALL),
    ("public-read; IgnorePublicAcls", "", "", READ, ALL),
    ("public-read; RestrictPublicBuckets", PUBLIC, PUBLIC, READ, ALL),
    ("public-read-write", f"{PUBLIC} put", f"{PUBLIC} put", f"{READ} put", ALL),
    ("Allow * GetObject /*", GETS, GETS, READ, ALL),
    ("Allow * ListBucket .", PUBLIC, PUBLIC, READ, ALL),
    ("Allow * ListBucket,GetObject .,/*", READ, READ, READ, ALL),
    ("Allow * Get* /*; IgnorePublicAcls; BlockPublicPolicy", GETS, GETS, READ, ALL),
    ("Allow * GetObject /*; RestrictPublicBuckets", "", "", READ, ALL),
    ("public-read; Allow * GetObject /*; RestrictPublicBuckets", "", "", READ, ALL),
    ("Allow * GetObject /*; Allow AKIAOTHER PutObject /*; RestrictPublicBuckets", "", "put", READ,
     ALL),
    ("public-read; Allow AKIAOTHER PutObject /*; RestrictPublicBuckets", PUBLIC, f"{PUBLIC} put",
     READ, ALL),
    ("Allow * GetObject /img/*", "open dog", "open dog", READ, ALL),
    ("Allow * GetObject /c?t,/*/dog", "cat open dog", "cat open dog", READ, ALL),
    ("Allow * GetObject /[a-z]*", "open", "open", READ, ALL),
    ("Allow * ListBucket . StringEquals s3:prefix img/", "img open", "img open", READ, ALL),
    ("Allow * ListBucket . StringLike s3:prefix i*,j", "img open", "img open", READ, ALL),
    ("Allow * ListBucket . Null s3:prefix true", "list open", "list open", READ, ALL),
    ("Allow * PutObject /*", "open put", "open put", f"{READ} put", ALL),
    ("Allow * PutObject /in/*", "open", "open", READ, ALL),
    ("Allow * * .,/*", ALL, ALL, ALL, ALL),
    ("Allow AKIAOTHER * .,/*", "open", ALL, READ, ALL),
    ("Allow arn:aws:iam::123456789012:user/AKIAOTHER PutObject /*", "open", "open put", READ, ALL),
    ("Deny * DeleteObject /*", "open", "open", READ, f"{READ} put"),
    ("Deny * Put*,Delete* /*; Allow * * .,/*", READ, READ, READ, READ),
    ("Deny AKIAREADER GetObject /*", "open", "open", "list img", ALL),
    ("Deny * ListBucket .", "open", "open", GETS, f"{GETS} put delete"),
    ("public-read; Deny * GetObject /img/*", PUBLIC, PUBLIC,
     "list img cat open own none", "list img cat open own none put delete"),
    ("Deny * * .,/* Bool aws:SecureTransport false", "open", "open", READ, ALL),  # on localhost
    ("Deny * * .,/* Bool aws:SecureTransport true", "", "", "", ""),
    ("Allow * GetObject /* StringLike aws:Referer http://site/*", "open", "open", READ, ALL),
    ("Deny * GetObject /* StringNotLike aws:Referer http://site/*", "", "", "list img",
     "list img put delete"),
    ("Deny * GetObject /* StringNotLikeIfExists aws:Referer http://site/*", "", "", "list img",
     "list img put delete"),
    ("Deny * GetObject /* Null aws:Referer true", "", "", "list img", "list img put delete"),
    ("Deny * GetObject /* StringEqualsIfExists aws:Referer x", "", "", "list img",
     "list img put delete"),
    ("Deny * GetObject /* StringEquals aws:Referer x", "open", "open", READ, ALL),
]  # fmt: skip


@pytest.mark.parametrize(
    ("settings", "anyone", "other", "reader", "writer"), ACCESS, ids=[row[0] for row in ACCESS]
)
def test_access_follows_the_role_acl_policy_and_public_access_block(
    s3: Client, settings: str, anyone: str, other: str, reader: str, writer: str
) -> None:
    parts = list(filter(None, settings.split("; ")))
    if acls := [part for part in parts if part.startswith("public-")]:
        s3.on_bucket("PUT", "acl", headers={"x-amz-acl": acls[0]}).ok()
    if statements := [statement(part) for part in parts if " " in part]:
        put_policy(s3, *statements).ok()
    if blocks := [part for part in parts if part in BLOCKS]:
        block(s3, *blocks)
    clients = (None, OTHER, READER, WRITER)
    assert [allowed(s3, client) for client in clients] == [anyone, other, reader, writer]


def test_a_policy_can_limit_listings_by_prefix_and_delimiter(s3: Client) -> None:
    """With the conditions of the AWS blog "Writing IAM policies: Grant access to user-specific
    folders"."""
    by_folder = {"StringEquals": {"s3:prefix": ["", "img/"], "s3:delimiter": ["/"]}}
    put_policy(s3, statement("Allow * ListBucket .") | {"Condition": by_folder}).ok()
    for query, status in (("delimiter=/", 200), ("delimiter=/&prefix=img/", 200), ("", 403),
                          ("prefix=img/", 403), ("delimiter=/&prefix=x/", 403)):  # fmt: skip
        assert s3.unsigned("GET", f"/{s3.bucket}?{query}".rstrip("?")).status == status


def test_an_admin_can_delete_a_policy_that_denies_everything(s3: Client) -> None:
    put_policy(s3, statement("Deny * * .,/*")).ok()
    answer = s3.get("cat")
    assert answer.error == "AccessDenied"
    assert "The bucket policy denies s3:GetObject." in (answer.text("Message") or "")
    assert s3.on_bucket("GET", "policyStatus").error == "AccessDenied"
    s3.on_bucket("GET", "policy").ok()
    assert s3.using(WRITER).on_bucket("DELETE", "policy").error == "AccessDenied"
    s3.on_bucket("DELETE", "policy").ok()
    s3.get("cat").ok()


def test_a_denied_CreateBucket_keeps_the_acl_of_the_bucket(s3: Client) -> None:
    s3.on_bucket("PUT", "acl", headers={"x-amz-acl": "public-read"}).ok()
    put_policy(s3, statement("Deny * CreateBucket .")).ok()
    assert s3.on_bucket("PUT").error == "AccessDenied"
    assert "AllUsers" in s3.on_bucket("GET", "acl").ok().body.decode()


def test_a_missing_key_looks_like_a_private_object_if_a_policy_denies_listings(s3: Client) -> None:
    s3.on_bucket("PUT", "acl", headers={"x-amz-acl": "public-read"}).ok()
    put_policy(s3, statement("Deny * ListBucket .")).ok()
    own, none = (s3.unsigned("GET", f"/{s3.bucket}/{key}") for key in ("own", "none"))
    assert own.status == none.status == 403
    assert own.text("Message") == none.text("Message")


def test_an_unknown_path_of_the_server_is_AccessDenied_without_a_signature(disk: Client) -> None:
    assert disk.unsigned("GET", "/_zs3/none").error == "AccessDenied"


# A statement -> which of cat, own and img/dog a writer, a reader, a user of another bucket and an
# anonymous client can delete with DeleteObjects; None if the whole request is AccessDenied
DELETIONS: dict[str, tuple[str | None, ...]] = {
    "Allow * GetObject /*": ("cat own img/dog", "", None, None),
    "Deny * DeleteObject /own,/img/*": ("cat", "", None, None),
    "Deny * * .,/*": ("", "", None, None),
    "Allow * DeleteObject /img/*": ("cat own img/dog", "img/dog", "img/dog", "img/dog"),
    "Allow AKIAOTHER Delete* /c*": ("cat own img/dog", "", "cat", None),
}


@pytest.mark.parametrize("policy", DELETIONS)
def test_delete_objects_authorizes_each_key_separately(s3: Client, policy: str) -> None:
    put_policy(s3, statement(policy)).ok()
    keys = ["cat", "own", "img/dog"]
    body = "".join(f"<Object><Key>{key}</Key></Object>" for key in keys)
    body = f"<Delete>{body}</Delete>".encode()
    headers = {"content-md5": md5_base64(body)}
    for credential, expected in zip((WRITER, READER, OTHER, None), DELETIONS[policy], strict=True):
        if credential:
            with contextlib.closing(s3.using(credential)) as client:
                answer = client.on_bucket("POST", "delete", body, headers)
        else:
            answer = s3.unsigned("POST", f"/{s3.bucket}?delete", headers, body)
        if expected is None:
            assert answer.error == "AccessDenied"
        else:
            deleted = expected.split()
            assert answer.ok().texts("Deleted/Key") == deleted
            assert answer.texts("Error/Key") == [key for key in keys if key not in deleted]
            assert {*answer.texts("Error/Code")} <= {"AccessDenied"}


READ_BUCKET = ["s3:GetBucketLocation", "s3:ListBucket"]
UPLOADS = ["s3:AbortMultipartUpload", "s3:DeleteObject", "s3:ListMultipartUploadParts",
           "s3:PutObject"]  # fmt: skip
ANONYMOUS = {  # the bucket and object actions that `mc anonymous set` makes public
    "download": (READ_BUCKET, ["s3:GetObject"], READ),
    "upload": (["s3:GetBucketLocation", "s3:ListBucketMultipartUploads"], UPLOADS,
               "open put delete"),
    "public": ([*READ_BUCKET, "s3:ListBucketMultipartUploads"], ["s3:GetObject", *UPLOADS], ALL),
}  # fmt: skip


@pytest.mark.parametrize("name", ANONYMOUS)
def test_the_policies_of_mc_anonymous_grant_the_intended_access(s3: Client, name: str) -> None:
    *actions, expected = ANONYMOUS[name]
    policy = [
        {"Effect": "Allow", "Principal": {"AWS": ["*"]}, "Action": names, "Resource": [resource]}
        for names, resource in zip(actions, ("arn:aws:s3:::B", "arn:aws:s3:::B/*"), strict=True)
    ]  # fmt: skip
    put_policy(s3, *policy).ok()
    assert allowed(s3) == expected
    assert s3.unsigned("GET", f"/{s3.bucket}?location").status == 200
    assert s3.unsigned("GET", f"/{s3.bucket}?policy").error == "AccessDenied"
    assert s3.on_bucket("GET", "policyStatus").text("IsPublic") == "true"


def test_an_anonymous_upload_gets_only_what_the_policy_allows(server: Server, s3: Client) -> None:
    """It cannot be made public, have tags, or copy what its client may not read."""
    put_policy(s3, statement("Allow * PutObject /in/*")).ok()
    path = f"/{s3.bucket}/in/k"
    for headers in ({"x-amz-acl": "public-read"}, {"x-amz-tagging": "a=b"},
                    {"x-amz-copy-source": f"{s3.bucket}/cat"}):  # fmt: skip
        assert s3.unsigned("PUT", path, headers).error == "AccessDenied"
    s3.unsigned("PUT", path, {"x-amz-copy-source": f"{s3.bucket}/open"}).ok()
    anonymous = boto3.client(
        "s3",
        endpoint_url=f"http://127.0.0.1:{server.port}",
        region_name="us-east-1",
        config=Config(signature_version=UNSIGNED),
    )
    anonymous.upload_fileobj(io.BytesIO(b"x" * (9 << 20)), s3.bucket, "in/large")
    assert s3.head("in/large").ok().headers["content-length"] == str(9 << 20)
    assert s3.unsigned("GET", path).error == "AccessDenied"
    assert post_form(s3, {"key": "in/form"}).status == 204
    for fields in ({"key": "form"}, {"key": "in/form", "acl": "public-read"}):
        assert post_form(s3, fields).error == "AccessDenied"


def test_policy_conditions_see_request_headers_and_not_post_fields(s3: Client) -> None:
    """Any web page can have a hidden field named referer."""
    put_policy(
        s3,
        statement("Allow * PutObject /* StringLike aws:Referer http://site/*"),
        statement("Deny * PutObject /* Bool aws:SecureTransport false"),
    ).ok()
    for sent, status in (
        ({"referer": "http://site/a"}, 204),
        ({"referer": "http://evil/"}, 403),
        ({"referer": "http://site/a", "x-forwarded-proto": "http"}, 403),
    ):
        fields = {"key": "form", "referer": "http://site/a", "x-forwarded-proto": "https"}
        assert post_form(s3, fields, **sent).status == status


TAGGED = b"<Tagging><TagSet><Tag><Key>Team</Key><Value>%b</Value></Tag></TagSet></Tagging>"
CATS, ACLS = {"x-amz-tagging": "Team=cats"}, {"x-amz-acl": "public-read"}
# Statement for a user of another bucket -> method, sub-resource, headers and body of requests for
# the object `cat`, which has the tag Team=cats, and whether they are allowed
CONDITIONS: dict[str, list[tuple[str, str, dict[str, str], bytes, bool]]] = {
    "Allow AKIAOTHER Get* /* StringEquals s3:ExistingObjectTag/Team cats": [
        ("GET", "", {}, b"", True), ("HEAD", "", {}, b"", True), ("GET", "tagging", {}, b"", True)],
    "Allow AKIAOTHER Get* /* StringLike s3:existingobjecttag/Team d*": [
        ("GET", "", {}, b"", False)],
    "Allow AKIAOTHER Get* /* StringEquals s3:ExistingObjectTag/team cats": [  # keys have case
        ("GET", "", {}, b"", False)],
    "Allow AKIAOTHER PutObject* /* StringEquals s3:RequestObjectTag/Team cats": [
        ("PUT", "", CATS, b"x", True), ("PUT", "", {}, b"x", False),
        ("PUT", "", {"x-amz-tagging": "Team=dogs"}, b"x", False),
        ("PUT", "tagging", {}, TAGGED % b"cats", True),
        ("PUT", "tagging", {}, TAGGED % b"dogs", False)],
    "Allow AKIAOTHER PutObject* /* Null s3:RequestObjectTag/Team true": [
        ("PUT", "", {}, b"x", True), ("PUT", "tagging", {}, TAGGED % b"cats", False)],
    "Allow AKIAOTHER PutObject /* StringLike s3:x-amz-copy-source B/o*": [
        ("PUT", "", {"x-amz-copy-source": "B/o%77n"}, b"", True), ("PUT", "", {}, b"x", False),
        ("PUT", "", {"x-amz-copy-source": "/B/img/dog"}, b"", False)],
    "Allow AKIAOTHER PutObject /* StringEquals s3:x-amz-metadata-directive REPLACE": [
        ("PUT", "", {"x-amz-copy-source": "B/own"}, b"", False),
        ("PUT", "", {"x-amz-copy-source": "B/own", "x-amz-metadata-directive": "REPLACE"}, b"",
         True)],
    "Allow AKIAOTHER Put* /* StringLike s3:x-amz-acl public*": [
        ("PUT", "", ACLS, b"x", True), ("PUT", "", {}, b"x", False),
        ("PUT", "acl", ACLS, b"", True), ("PUT", "acl", {"x-amz-acl": "private"}, b"", False)],
}  # fmt: skip


@pytest.mark.parametrize("text", CONDITIONS)
def test_policy_conditions_on_tags_copies_and_acls_allow_and_deny(s3: Client, text: str) -> None:
    """Each condition is also tried in a Deny, where it has the opposite effect."""
    for effect in ("Allow", "Deny"):
        stated = text.replace("Allow", effect).replace(" B/", f" {s3.bucket}/")
        rest = "GetObject /own,/img/*" if effect == "Allow" else "* /*"
        put_policy(s3, statement(stated), statement(f"Allow AKIAOTHER {rest}")).ok()
        client = s3.using(OTHER)
        for method, query, headers, body, expected in CONDITIONS[text]:
            s3.put("cat", b"x", **CATS).ok()
            sent = {name: value.replace("B/", f"{s3.bucket}/") for name, value in headers.items()}
            status = client.on_key(method, "cat", query, body, sent).status
            assert (status != 403) == (expected == (effect == "Allow")), (effect, query, headers)
        client.close()


def test_a_public_acl_in_a_document_is_denied_like_one_in_a_header(s3: Client) -> None:
    s3.on_key("PUT", "cat", "acl", headers=ACLS).ok()
    document = s3.on_key("GET", "cat", "acl").ok().body
    put_policy(s3, statement("Deny * PutObjectAcl /* StringLike s3:x-amz-acl public*")).ok()
    assert s3.on_key("PUT", "own", "acl", document).error == "AccessDenied"
    s3.on_key("PUT", "own", "acl", headers={"x-amz-acl": "private"}).ok()


def test_request_tag_conditions_on_parts_use_the_tags_of_the_multipart_upload(s3: Client) -> None:
    put_policy(
        s3, statement("Allow AKIAOTHER PutObject* /* StringEquals s3:RequestObjectTag/Team cats")
    ).ok()
    other = s3.using(OTHER)
    assert other.on_key("POST", "k", "uploads").error == "AccessDenied"
    other.multipart("k", [b"x"], **CATS).ok()
    other.close()


@pytest.mark.slow
def test_tag_conditions_apply_to_the_object_that_is_actually_served(s3: Client) -> None:
    """This holds even if that object has just replaced an object that the client may read."""
    put_policy(s3, statement("Allow * GetObject /* StringEquals s3:ExistingObjectTag/a b")).ok()
    until, found = time.monotonic() + 2, Counter[bytes]()
    with ThreadPoolExecutor(1) as thread:
        writer = s3.using(ADMIN)

        def replace() -> None:
            while time.monotonic() < until:
                writer.put("race", b"public", x_amz_tagging="a=b").ok()
                writer.put("race", b"private").ok()

        done = thread.submit(replace)
        while time.monotonic() < until:
            answer = s3.unsigned("GET", f"/{s3.bucket}/race")
            found[answer.body if answer.status == 200 else b""] += 1
        done.result()
        writer.close()
    assert found.keys() == {b"public", b""}


def test_a_policy_that_requires_encryption_headers_needs_cloud_headers(tmp_path: Path) -> None:
    """Without --cloud-headers, the policy would deny every upload."""
    deny = statement("Deny * PutObject /* StringNotEquals s3:x-amz-server-side-encryption AES256")
    encrypted = {"x-amz-server-side-encryption": "AES256"}
    for flags, status in (([], 501), (["--cloud-headers"], 204)):
        with Server(ACL, *flags, data=tmp_path) as server:
            s3 = server.client("photos")
            s3.on_bucket("PUT").ok()
            answer = put_policy(s3, deny)
            assert answer.status == status
            if status == 501:
                assert "--cloud-headers" in (answer.text("Message") or "")
            else:
                assert s3.put("k", b"x").error == "AccessDenied"
                s3.put("k", b"x", **encrypted).ok()
                upload = s3.create_upload("k", **encrypted)
                s3.put_part("k", upload, 1, b"x").ok()
            s3.close()


def test_a_deny_also_covers_equivalent_requests(s3: Client) -> None:
    put_policy(
        s3,
        statement("Deny * PutObjectAcl,PutObjectTagging,DeleteObjectVersion /*"),
        statement("Deny * PutBucketOwnershipControls ."),
        statement("Allow AKIAOTHER PutObject,DeleteObject /*"),
    ).ok()
    for headers in (ACLS, CATS):
        answer = s3.on_key("POST", "k", "uploads&versionId=null", headers=headers)
        assert answer.error in ("AccessDenied", "InvalidArgument")
    assert s3.delete("cat").error == "AccessDenied"  # S3: the version null
    ownership = {"x-amz-object-ownership": "ObjectWriter"}
    assert s3.on_bucket("PUT", headers=ownership).error == "AccessDenied"
    other = s3.using(OTHER)  # may not read: a condition would show if it knows the content
    assert other.put("cat", b"x", if_match=s3.head("cat").etag).error == "AccessDenied"
    other.close()


def test_a_copy_needs_permission_for_the_tags_of_its_source(s3: Client) -> None:
    s3.put("cat", b"x", **CATS).ok()
    put_policy(s3, statement("Deny * PutObjectTagging /*")).ok()
    assert s3.copy("cat", "copy").error == "AccessDenied"
    s3.copy("cat", "copy", x_amz_tagging_directive="REPLACE").ok()
    s3.copy("own", "copy").ok()


def test_a_presigned_v2_url_with_an_added_subresource_is_AccessDenied(s3: Client) -> None:
    link = presign_v2("PUT", f"/{s3.bucket}")
    s3.unsigned("PUT", link).ok()
    assert s3.unsigned("PUT", f"{link}&publicAccessBlock").error == "AccessDenied"


def test_an_ignored_acl_is_not_shown(s3: Client) -> None:
    assert "AllUsers" in s3.on_key("GET", "open", "acl").ok().body.decode()
    block(s3, "IgnorePublicAcls")
    assert "AllUsers" not in s3.on_key("GET", "open", "acl").ok().body.decode()


GET = statement("Allow * GetObject /*")
LIST = statement("Allow * ListBucket .")
# An invalid or unsupported statement -> the error, and a word of its message.
REFUSED: list[tuple[Any, str, str]] = [
    ({**GET, "Effect": "Maybe"}, "MalformedPolicy", "Effect"),
    ({**GET, "Principal": {"AWS": "arn:aws:iam::1:root"}}, "NotImplemented", "arn:aws:iam::1:root"),
    ({**GET, "Principal": {"Service": "logging.s3.amazonaws.com"}}, "NotImplemented", "Principal"),
    ({**GET, "Principal": {"AWS": ""}}, "NotImplemented", "Principal"),
    ({**GET, "NotPrincipal": "*"}, "NotImplemented", "NotPrincipal"),
    ({name: GET[name] for name in ("Effect", "Action", "Resource")}, "MalformedPolicy",
     "Missing required field Principal"),
    ({**GET, "\ud800": 1}, "NotImplemented", "?"),
    ({**GET, "Condition": {"StringEquals": {"s3:ExistingObjectTag/": "a"}}}, "NotImplemented",
     "ExistingObjectTag"),
    ({**GET, "Condition": {"StringEquals": {"s3:RequestObjectTag/a": "a"}}}, "MalformedPolicy",
     "Conditions"),
    ({**GET, "Action": ["s3:GetObject", "s3:GetObjekt"]}, "NotImplemented", "s3:getobjekt"),
    ({"Effect": "Deny", "Principal": "*", "NotAction": "s3:GetObject", "Resource": "x"},
     "MalformedPolicy", "invalid resource"),
    ({**GET, "NotAction": "s3:PutObject"}, "MalformedPolicy", "either Action or NotAction"),
    ({**GET, "Condition": {"IpAddress": {"aws:VpcSourceIp": "::1"}}}, "NotImplemented", "Vpc"),
    ({**GET, "Condition": {"IpAddress": {"aws:Referer": "::1"}}}, "NotImplemented", "IpAddress"),
    ({**GET, "Condition": {"IpAddress": {"aws:SourceIp": "10/8"}}}, "MalformedPolicy", "10/8"),
    ({**GET, "Condition": {"StringEquals": {"aws:SourceIp": "::/0"}}}, "MalformedPolicy", "CIDR"),
    ({**GET, "Condition": {"DateLessThan": {"aws:CurrentTime": "May"}}}, "MalformedPolicy", "May"),
    ({**GET, "Condition": {"ArnLike": {"aws:PrincipalArn": "arn:aws:iam::1:role/a"}}},
     "NotImplemented", "roles"),
    (statement("Allow * GetObject /${aws:username/*"), "MalformedPolicy", "brace"),
    (statement("Deny * GetObject /B\ufffdro/*"), "MalformedPolicy", "UTF-8"),
    ({**GET, "Condition": {"NumericLessThan": {"s3:TlsVersion": "1.2"}}}, "NotImplemented",
     "s3:TlsVersion"),
    ({**GET, "Condition": {"NumericLessThan": {"s3:TlsVersion": 1.2}}}, "NotImplemented",
     "s3:TlsVersion"),
    ({**GET, "Condition": {"Bool": {"aws:SecureTransport": "no"}}}, "MalformedPolicy", "Bool"),
    ({**GET, "Condition": {"StringLike": {"s3:prefix": "a"}}}, "MalformedPolicy", "Conditions"),
    ({**GET, "Condition": "x"}, "MalformedPolicy", "JSON"),
    (statement("Allow * GetObject /${aws:SourceVpc}/*"), "NotImplemented", "variable"),
    (statement("Allow * GetObject ."), "MalformedPolicy", "Action does not apply"),
    (statement("Allow * ListBucket /*"), "MalformedPolicy", "Action does not apply"),
    (statement("Allow * GetObject x/*"), "MalformedPolicy", "invalid resource"),
    ({**GET, "Resource": "*"}, "MalformedPolicy", "invalid resource"),
    ({**GET, "Resource": []}, "MalformedPolicy", "Resource"),
    ({**GET, "Action": {"s3:GetObject": 1}}, "MalformedPolicy", "Action"),
    ("GetObject", "MalformedPolicy", "JSON"),
]  # fmt: skip


@pytest.mark.parametrize(("refused", "code", "word"), REFUSED)
def test_an_invalid_or_unsupported_statement_is_rejected_and_the_old_policy_stays(
    s3: Client, refused: Any, code: str, word: str
) -> None:
    put_policy(s3, LIST).ok()
    before = s3.on_bucket("GET", "policy").ok().body
    answer = put_policy(s3, GET, refused)
    assert answer.error == code
    assert word in (answer.text("Message") or "")
    assert s3.on_bucket("GET", "policy").body == before


@pytest.mark.parametrize(
    "policy", [b"", b"{", b"[]", b"null", b'{"Statement": []}', b"[" * 9999, b"\xff{}",
               b'{"Statement": [{}]}', b'{"Statement": [], "x": 1}', b'{"Version": "2"}'],
)  # fmt: skip
def test_a_malformed_policy_is_rejected(s3: Client, policy: bytes) -> None:
    assert s3.on_bucket("PUT", "policy", policy).error in ("MalformedPolicy", "NotImplemented")
    assert s3.on_bucket("GET", "policy").error == "NoSuchBucketPolicy"


def test_block_public_access_rejects_new_public_acls_and_policies(s3: Client) -> None:
    public = {"x-amz-acl": "public-read"}
    block(s3, "BlockPublicAcls")
    assert s3.on_bucket("PUT", "acl", headers=public).error == "AccessDenied"
    assert s3.on_key("PUT", "cat", "acl", headers=public).error == "AccessDenied"
    assert s3.put("cat", b"new", **public).error == "AccessDenied"
    s3.put("cat", b"new", **{"x-amz-acl": "private"}).ok()
    put_policy(s3, LIST).ok()
    block(s3, "BlockPublicPolicy")
    s3.on_key("PUT", "cat", "acl", headers=public).ok()
    assert put_policy(s3, GET).error == "AccessDenied"
    assert allowed(s3) == "list img cat open none"


def test_block_public_access_rejects_a_public_acl_in_a_document(s3: Client) -> None:
    document = s3.on_key("GET", "open", "acl").ok().body
    block(s3, "BlockPublicAcls")
    assert s3.on_key("PUT", "cat", "acl", document).error == "AccessDenied"
    assert s3.on_bucket("PUT", "acl", document).error == "AccessDenied"
    assert allowed(s3) == "open"


def test_BucketOwnerEnforced_disables_acls(s3: Client) -> None:
    public = {"x-amz-acl": "public-read"}
    s3.on_bucket("PUT", "acl", headers=public).ok()
    assert own(s3, "BucketOwnerEnforced").error == "InvalidBucketAclWithObjectOwnership"
    s3.on_bucket("PUT", "acl", headers={"x-amz-acl": "private"}).ok()
    own(s3, "BucketOwnerEnforced").ok()
    assert allowed(s3) == ""
    assert s3.on_bucket("PUT", "acl", headers=public).error == "AccessControlListNotSupported"
    assert s3.put("cat", b"new", **public).error == "AccessControlListNotSupported"
    assert "AllUsers" not in s3.on_key("GET", "open", "acl").ok().body.decode()
    s3.on_bucket("PUT").ok()  # keeps the ownership controls
    assert s3.on_bucket("GET", "ownershipControls").text("Rule/ObjectOwnership") == (
        "BucketOwnerEnforced"
    )
    s3.on_bucket("DELETE", "ownershipControls").ok()
    assert allowed(s3) == "open"
    for wrong in ("", "Nobody"):
        assert own(s3, wrong).error == "MalformedXML"


def test_a_changed_object_acl_overrides_the_bucket_acl(s3: Client) -> None:
    s3.on_bucket("PUT", "acl", headers={"x-amz-acl": "public-read"}).ok()
    s3.on_key("PUT", "cat", "acl", headers={"x-amz-acl": "private"}).ok()
    s3.on_key("PUT", "own", "acl", headers={"x-amz-acl": "public-read"}).ok()
    assert allowed(s3) == "list img open own none"
    assert "AllUsers" not in s3.on_key("GET", "cat", "acl").ok().body.decode()
    assert "x-amz-acl" not in s3.get("cat").ok().headers


def test_a_writer_cannot_change_the_access_configuration_of_a_bucket(s3: Client) -> None:
    writer = s3.using(WRITER)
    assert put_policy(writer, GET).error == "AccessDenied"
    for name in ("policy", "publicAccessBlock", "ownershipControls"):
        assert writer.on_bucket("DELETE", name).error == "AccessDenied"
    writer.close()


def test_terraforms_requests_for_a_public_bucket_succeed(server: Server) -> None:
    """The requests of Terraform's AWS provider for the aws_s3_bucket_acl example "With public-read
    ACL", in their order, and then the requests that undo them."""
    bucket = f"terraform-{next(BUCKET_NUMBERS)}"
    s3 = boto3.client(
        "s3", endpoint_url=f"http://127.0.0.1:{server.port}", region_name="us-east-1",
        aws_access_key_id=ADMIN[1], aws_secret_access_key=ADMIN[2],
    )  # fmt: skip
    s3.create_bucket(Bucket=bucket)
    rules = [{"ObjectOwnership": "BucketOwnerPreferred"}]
    s3.put_bucket_ownership_controls(Bucket=bucket, OwnershipControls={"Rules": rules})
    controls = s3.get_bucket_ownership_controls(Bucket=bucket)["OwnershipControls"]
    assert controls == {"Rules": rules}
    for value in (False, True):
        blocks = dict.fromkeys(BLOCKS, value)
        s3.put_public_access_block(Bucket=bucket, PublicAccessBlockConfiguration=blocks)
        found = s3.get_public_access_block(Bucket=bucket)["PublicAccessBlockConfiguration"]
        assert found == blocks
        if not value:
            s3.put_bucket_acl(Bucket=bucket, ACL="public-read")
            assert "AllUsers" in str(s3.get_bucket_acl(Bucket=bucket)["Grants"])
            s3.put_object(Bucket=bucket, Key="cat", Body=b"meow", ACL="public-read")
        client = server.client(bucket)
        assert client.unsigned("GET", f"/{bucket}/cat").status == (403 if value else 200)
        client.close()
    with pytest.raises(ClientError, match="BlockPublicAcls"):
        s3.put_bucket_acl(Bucket=bucket, ACL="public-read")
    s3.delete_public_access_block(Bucket=bucket)
    with pytest.raises(ClientError, match="NoSuchPublicAccessBlockConfiguration"):
        s3.get_public_access_block(Bucket=bucket)
    s3.delete_bucket_ownership_controls(Bucket=bucket)
    with pytest.raises(ClientError, match="OwnershipControlsNotFoundError"):
        s3.get_bucket_ownership_controls(Bucket=bucket)  # Terraform waits for this
    name = f"{bucket}-closed"
    s3.create_bucket(Bucket=name, ObjectOwnership="BucketOwnerEnforced")
    with pytest.raises(ClientError, match="AccessControlListNotSupported"):
        s3.put_bucket_acl(Bucket=name, ACL="public-read")


def test_a_file_without_an_acl_is_public_in_a_public_read_bucket(tmp_path: Path) -> None:
    """An object without an ACL is readable in a bucket that earlier releases made public."""
    with Server(ACL, data=tmp_path / "data") as server:
        s3 = server.client("photos")
        s3.on_bucket("PUT").ok()
        publish_as_1_21(tmp_path / "data", "photos")
        (tmp_path / "data/photos/cat").write_bytes(b"meow")
        assert s3.unsigned("GET", "/photos/cat").body == b"meow"
        s3.close()


# All actions on buckets and objects, but those on versions ("Service Authorization Reference").
BUCKET_ACTIONS = """
    AllowVendedLogDeliveryForResource CreateBucket CreateBucketMetadataTableConfiguration
    DeleteBucket DeleteBucketMetadataTableConfiguration DeleteBucketPolicy DeleteBucketWebsite
    GetAccelerateConfiguration GetAnalyticsConfiguration GetBucketAbac GetBucketAcl
    GetBucketCORS GetBucketLocation GetBucketLogging GetBucketMetadataTableConfiguration
    GetBucketNotification GetBucketObjectLockConfiguration GetBucketOwnershipControls
    GetBucketPolicy GetBucketPolicyStatus GetBucketPublicAccessBlock GetBucketRequestPayment
    GetBucketTagging GetBucketVersioning GetBucketWebsite GetEncryptionConfiguration
    GetIntelligentTieringConfiguration GetInventoryConfiguration GetLifecycleConfiguration
    GetMetricsConfiguration GetReplicationConfiguration ListBucket ListBucketMultipartUploads
    ListBucketVersions ListTagsForResource PauseReplication PutAccelerateConfiguration
    PutAnalyticsConfiguration PutBucketAbac PutBucketAcl PutBucketCORS PutBucketLogging
    PutBucketNotification PutBucketObjectLockConfiguration PutBucketOwnershipControls
    PutBucketPolicy PutBucketPublicAccessBlock PutBucketRequestPayment PutBucketTagging
    PutBucketVersioning PutBucketWebsite PutEncryptionConfiguration
    PutIntelligentTieringConfiguration PutInventoryConfiguration PutLifecycleConfiguration
    PutMetricsConfiguration PutReplicationConfiguration TagResource UntagResource
    UpdateBucketMetadataAnnotationTableConfiguration
    UpdateBucketMetadataInventoryTableConfiguration
    UpdateBucketMetadataJournalTableConfiguration
"""
OBJECT_ACTIONS = """
    AbortMultipartUpload BypassGovernanceRetention DeleteObject DeleteObjectAnnotation
    DeleteObjectTagging GetObject GetObjectAcl GetObjectAnnotation GetObjectAttributes
    GetObjectLegalHold GetObjectRetention GetObjectTagging GetObjectTorrent InitiateReplication
    ListMultipartUploadParts ListObjectAnnotations ObjectOwnerOverrideToBucketOwner PutObject
    PutObjectAcl PutObjectAnnotation PutObjectLegalHold PutObjectRetention PutObjectTagging
    ReplicateDelete ReplicateObject ReplicateObjectAnnotation ReplicateTags RestoreObject
    UpdateObjectEncryption
"""


def test_each_action_of_s3_can_be_denied() -> None:
    """This includes operations that zs3 lacks. The resource must be of the action's kind."""
    for actions, kind, other in ((BUCKET_ACTIONS, "", "/*"), (OBJECT_ACTIONS, "/*", "")):
        for action in actions.split():
            deny = {"Effect": "Deny", "Principal": "*", "Action": f"s3:{action}"}
            parse_statement(deny | {"Resource": f"arn:aws:s3:::photos{kind}"}, "photos")
            with raises("MalformedPolicy"):
                parse_statement(deny | {"Resource": f"arn:aws:s3:::photos{other}"}, "photos")
    with raises("NotImplemented"):
        parse_statement(deny | {"Action": "s3:PutObjct", "Resource": "arn:aws:s3:::a/*"}, "a")


def test_a_policy_can_deny_the_deletion_of_versions(s3: Client) -> None:
    """It is also accepted without Object Lock."""
    deny = statement("Deny * DeleteObjectVersion,BypassGovernanceRetention /*")
    put_policy(s3, deny).ok()
    assert s3.on_key("DELETE", "cat", {"versionId": "null"}).error == "AccessDenied"


# A stored statement -> the statuses of an anonymous read, an admin's read and an admin's write.
STORED: list[tuple[dict[str, Any], tuple[int, int, int]]] = [
    (GET | {"Sid": "For ${team}"}, (200, 200, 200)),
    (LIST | {"Condition": {"StringLike": {"s3:prefix": "${a}"}}}, (403, 200, 200)),
    (GET | {"Condition": {"IpAddress": {"aws:VpcSourceIp": "::1"}}}, (403, 200, 200)),
    (
        GET | {"Effect": "Deny", "Condition": {"IpAddress": {"aws:VpcSourceIp": "::1"}}},
        (403, 403, 200),
    ),
    (GET | {"Effect": "Deny", "Action": "s3:PutObjectRetention"}, (403, 200, 200)),
]


@pytest.mark.slow
def test_an_unsupported_stored_statement_affects_only_its_own_actions(
    tmp_path: Path,
) -> None:
    """An earlier release allowed variables in some places, and a later release may allow more."""
    with Server(ACL, data=tmp_path) as server:
        s3 = server.client("site")
        s3.on_bucket("PUT").ok()
        s3.put("k", b"x").ok()
        put_policy(s3, GET).ok()
        settings = tmp_path / ".meta/site/created"
        for stored, expected in STORED:
            policy = json.dumps({"Statement": stored}).replace(":::B", ":::site")
            settings.write_text(json.dumps({"policy": policy}))
            time.sleep(1.1)  # each process reads the configuration once a second
            found = s3.unsigned("GET", "/site/k").status, s3.get("k").status, s3.put("k").status
            assert found == expected, stored
        s3.close()


@pytest.mark.parametrize(("host", "scheme", "status"), [
    ("localhost:9000", "", 200), ("photos.localhost", "", 200), ("127.0.0.1", "", 200),
    ("[::1]:9000", "", 200), ("localhost", "http", 403), ("localhost", "https", 403),
    ("192.168.1.9:9000", "", 403), ("s3.lan", "https", 403), ("localhost.example.com", "", 403),
])  # fmt: skip
def test_without_a_trusted_proxy_only_localhost_counts_as_SecureTransport(
    s3: Client, host: str, scheme: str, status: int
) -> None:
    deny = statement("Deny * GetObject /* Bool aws:SecureTransport false")
    put_policy(s3, statement("Allow * GetObject /*"), deny).ok()
    headers = {"host": host.replace("photos", s3.bucket)}
    path = "/cat" if "photos" in host else f"/{s3.bucket}/cat"
    headers |= {"x-forwarded-proto": scheme} if scheme else {}
    assert s3.unsigned("GET", path, headers).status == status


def test_tagging_and_attributes_requests_for_a_version_are_authorized(s3: Client) -> None:
    """These operations authorize the request a second time."""
    enabled = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
    s3.on_bucket("PUT", "versioning", enabled).ok()
    version = {"versionId": s3.put("cat", b"x").ok().headers["x-amz-version-id"]}
    tags = b"<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>"
    s3.on_key("PUT", "cat", version | {"tagging": ""}, tags).ok()
    wanted = {"x-amz-object-attributes": "ObjectSize"}
    answer = s3.on_key("GET", "cat", version | {"attributes": ""}, headers=wanted).ok()
    assert answer.text("ObjectSize") == "1"


def test_a_writer_cannot_delete_versions_in_a_bucket_that_another_server_just_created(
    folder: Path,
) -> None:
    with Server(ACL, data=folder) as one, Server(ACL, data=folder) as other:
        s3, writer = one.client("new"), other.client("new", WRITER)
        assert writer.get("k").error == "NoSuchBucket"
        s3.on_bucket("PUT").ok()
        enabled = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
        s3.on_bucket("PUT", "versioning", enabled).ok()
        version = s3.put("k", b"x").ok().headers["x-amz-version-id"]
        assert writer.on_key("DELETE", "k", {"versionId": version}).error == "AccessDenied"
        s3.close()
        writer.close()


def test_all_workers_obey_a_new_policy_at_once(tmp_path: Path) -> None:
    with Server(ACL, "--workers=2", data=tmp_path) as server:
        s3 = server.client("site")
        s3.on_bucket("PUT").ok()
        s3.put("k", b"x").ok()
        for _ in range(10):
            for policy, status in ((GET | {"Effect": "Deny"}, 403), (None, 200)):
                put_policy(s3, policy).ok() if policy else s3.on_bucket("DELETE", "policy").ok()
                for _ in range(6):  # each on a new connection
                    client = server.client("site")
                    assert client.get("k").status == status
                    client.close()
        s3.close()
