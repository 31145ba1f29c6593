"""Under `zs3 server`, a bucket's CORS rules replace the default, but reveal no private bucket."""

import pytest

from support.boto import client
from support.client import Client
from support.minio_clients import running_zs3
from support.real_minio import SECRET
from support.users import Admin
from support.visits import visit

APP = "http://app.test"
OTHER = "http://other.test"
ROOT_KEYS = ("admin", "root", SECRET)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """A server that has gained its first user after the bucket `photos` got its rules."""
    with running_zs3(tmp_path_factory.mktemp("cors") / "data") as running:
        running.s3 = client(running, ROOT_KEYS)
        for bucket in "photos", "plain":
            running.s3.create_bucket(Bucket=bucket)
        rule = {"AllowedOrigins": [APP], "AllowedMethods": ["GET", "PUT"]}
        running.s3.put_bucket_cors(Bucket="photos", CORSConfiguration={"CORSRules": [rule]})
        running.s3.put_object(Bucket="photos", Key="cat")
        root = Client([running.port], "", ROOT_KEYS)
        Admin(root).add_user("app", built_in="readonly")
        root.close()
        yield running


def outcome(server, path, method, origin, asked="PUT"):
    """Return the status of a web page's request, and whether the page may read the response."""
    preflight = {"Access-Control-Request-Method": asked} if method == "OPTIONS" else {}
    found = visit(server, path, method, {"Origin": origin, **preflight})
    return found.status, found.getheader("Access-Control-Allow-Origin") is not None


def presigned(server, operation, bucket, key):
    url = server.s3.generate_presigned_url(operation, {"Bucket": bucket, "Key": key})
    return url.removeprefix(server.url)


@pytest.mark.parametrize(
    ("operation", "method", "origin", "expected"),
    [
        ("get_object", "GET", APP, (200, True)),
        ("get_object", "GET", OTHER, (200, False)),
        ("put_object", "PUT", APP, (200, True)),
        ("put_object", "PUT", OTHER, (403, False)),
        ("delete_object", "DELETE", OTHER, (403, False)),
    ],
)
def test_a_buckets_rules_still_apply_after_a_user_is_added(
    server, operation, method, origin, expected
):
    path = presigned(server, operation, "photos", "cat")
    assert outcome(server, path, method, origin) == expected


def test_a_rejected_write_stores_nothing_and_other_buckets_keep_the_default(server):
    for bucket, count in ("photos", 0), ("plain", 1):
        outcome(server, presigned(server, "put_object", bucket, "new"), "PUT", OTHER)
        assert server.s3.list_objects_v2(Bucket=bucket, Prefix="new")["KeyCount"] == count


def test_the_origin_that_the_rules_name_gets_their_answer_to_its_preflight(server):
    assert outcome(server, "/photos/cat", "OPTIONS", APP) == (200, True)
    assert outcome(server, "/photos/cat", "OPTIONS", APP, "DELETE") == (403, False)


@pytest.mark.parametrize("method", ["OPTIONS", "GET", "PUT"])
def test_other_origins_cannot_tell_a_private_bucket_from_a_missing_bucket(server, method):
    paths = ("/photos/cat", "/plain/cat", "/absent/cat")
    assert len({outcome(server, path, method, OTHER) for path in paths}) == 1


@pytest.mark.parametrize(
    ("site", "status"), [("same-origin", 200), ("same-site", 403), ("cross-site", 403)]
)
def test_a_page_can_upload_to_its_own_origin_through_a_proxy_that_replaces_the_host(
    server, site, status
):
    path = presigned(server, "put_object", "photos", "cat")
    assert visit(server, path, "PUT", {"Origin": OTHER, "Sec-Fetch-Site": site}).status == status
