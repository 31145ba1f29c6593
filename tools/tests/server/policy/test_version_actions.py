"""A version ID changes the action of a request only as the tables of actions say."""

import contextlib
import json

import pytest

import zs3
from support.access_matrix import tables_of
from support.boto import raw_client
from support.minio_policies import VERSIONING
from support.users import allow, deny, policy

THUMBNAILS = """
from zs3 import API, Response, Route
API.add_routes(Route.of(
    "GetThumbnail", "GET /bucket/key?thumbnail", lambda *_: Response(200), "GetObjectThumbnail"
))
"""


@pytest.fixture(scope="module")
def s3(tmp_path_factory):
    extension = tmp_path_factory.mktemp("extension") / "thumbnails.py"
    extension.write_text(THUMBNAILS)
    with (
        zs3.start(bucket="photos", extension=["object-lock", str(extension)]) as server,
        contextlib.closing(raw_client(server, "photos")) as s3,
    ):
        s3.on_bucket("PUT", "versioning", VERSIONING).ok()
        yield s3


def set_policy(s3, *statements):
    text = json.dumps(policy(*(each | {"Principal": "*"} for each in statements)))
    s3.on_bucket("PUT", "policy", text.encode()).ok()


def test_a_version_id_gets_no_request_for_a_bucket_past_a_deny(s3):
    for route in tables_of("object-lock").routes.values():
        is_roots_right = route.action.endswith("BucketPolicy")
        if route.resource == zs3.BUCKET and not is_roots_right and route.name != "DeleteObjects":
            set_policy(s3, deny(route.action, "photos"))
            query = dict.fromkeys(route.subresources, "") | {"versionId": "null"}
            assert s3.on_bucket(route.method, query).status == 403, route.name


def test_a_deny_of_versions_can_test_their_tags(s3):
    tagged = {"StringEquals": {"s3:ExistingObjectTag/secret": "yes"}}
    set_policy(s3, deny("GetObjectVersion GetObjectVersionTagging", "photos/*", **tagged))
    for value, status in ("yes", 403), ("no", 200):
        version = s3.put("k", x_amz_tagging=f"secret={value}").headers["x-amz-version-id"]
        assert s3.get("k", {"versionId": version}).status == status
        assert s3.get("k", {"versionId": version, "tagging": ""}).status == status


@pytest.mark.parametrize(
    ("action", "subresource"),
    [("GetObjectVersionRetention", "retention"), ("GetObjectVersionThumbnail", "thumbnail")],
)
def test_a_deny_keeps_a_name_for_versions_that_s3_lacks(s3, action, subresource):
    set_policy(s3, deny(action, "photos/*"))
    version = s3.put("k").headers["x-amz-version-id"]
    assert s3.get("k", {subresource: "", "versionId": version}).status == 403
    assert s3.get("k", subresource).status != 403


def test_an_allow_that_also_has_an_invented_name_still_works(s3):
    set_policy(s3, allow("GetObject PutObjectVersion", "photos/*"))
    s3.put("k").ok()
    s3.unsigned("GET", "/photos/k").ok()
