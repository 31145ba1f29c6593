"""A refusal for a quota has the numbers that its client may know."""

import contextlib
import json
import urllib.error
import urllib.request

import pytest

import zs3
from support.boto import raw_client
from support.client import post_presigned, signed_put
from support.presets import add_key
from support.servers import ACL, wait_until
from support.signatures import ADMIN
from support.versions import set_versioning

LIMIT = "The upload would exceed the bucket's quota of 1,000 bytes, because it needs 400 bytes."
USAGE = (
    "The bucket uses 700 bytes: 100 bytes in 1 current object, 250 bytes in 1 noncurrent version,"
    " 350 bytes in 1 incomplete upload."
)
ASK = "An admin can free space or raise the quota."
WITHOUT_NUMBERS = f"The upload would exceed the bucket's quota. {ASK}"


@pytest.fixture
def server():
    options = {"extension": "usage,users", "quota": "photos=1000", "bucket": "photos"}
    with zs3.start(acl=ACL.removeprefix("--acl="), **options) as running:
        yield running


@pytest.fixture
def root(server):
    with contextlib.closing(raw_client(server, "photos", ADMIN)) as s3:
        yield s3


@pytest.fixture
def full(root):
    set_versioning(root, "Enabled")
    root.put("cat", bytes(250)).ok()
    root.put("cat", bytes(100)).ok()
    root.put_part("film", root.create_upload("film"), 1, bytes(350)).ok()
    return root


def test_a_backup_key_learns_what_uses_the_quota_and_who_can_free_it(full):
    with contextlib.closing(add_key(full, "laptop", preset="append-only")) as s3:
        upload = s3.create_upload("more")
        part = s3.put_part("more", upload, 1, bytes(400))
        s3.on_key("DELETE", "more", {"uploadId": upload}).ok()
        answer = s3.put("more", bytes(400))
    assert part.text("Message").startswith(f"{LIMIT} The bucket uses 700 bytes")
    assert answer.text("Message").startswith(f"{LIMIT} {USAGE} Deleting an object frees nothing")
    assert "An admin can free space (see `zs3 usage photos`" in answer.text("Message")
    assert (answer.text("Limit"), answer.text("Used")) == ("1000", "700")


def test_a_refusal_names_running_uploads_and_says_if_deleting_helps(root):
    assert "The bucket is empty. An admin can" in root.put("dog", bytes(1001)).text("Message")
    with root.connect() as slow:
        slow.send(signed_put(root, "slow", 700))
        wait_until(lambda: "700 bytes" in root.put("dog", bytes(1001)).text("Message"))
        root.put("cat", bytes(1)).ok()
        message = root.put("dog", bytes(400)).text("Message")
    assert "1 current object, 700 bytes in running or recent uploads. You can delete" in message


def test_a_key_for_one_folder_learns_only_the_limit(full):
    with contextlib.closing(add_key(full, "phone", prefix="phone")) as s3:
        answer = s3.put("phone/more", bytes(400))
    assert answer.text("Message") == f"{LIMIT} {ASK}" and answer.text("Used") is None


@pytest.mark.parametrize("action", ["s3:ListBucketVersions", "s3:ListBucketMultipartUploads"])
def test_a_key_that_may_not_list_everything_learns_only_the_limit(full, action):
    deny = {"Effect": "Deny", "Principal": "*", "Action": action, "Resource": "arn:aws:s3:::photos"}
    with contextlib.closing(add_key(full, "laptop")) as s3:
        full.on_bucket("PUT", "policy", json.dumps({"Statement": [deny]}).encode()).ok()
        assert s3.put("more", bytes(400)).text("Message") == f"{LIMIT} {ASK}"


def test_the_console_shows_a_key_for_one_folder_no_quota(root):
    query = {"list-type": "2", "prefix": "phone/"}
    headers = {"x-zs3-permissions": "1"}
    assert root.on_bucket("GET", query, headers=headers).ok().headers["x-zs3-quota"] == "1000"
    with contextlib.closing(add_key(root, "phone", prefix="phone")) as s3:
        assert "x-zs3-quota" not in s3.on_bucket("GET", query, headers=headers).ok().headers


def test_anonymous_and_presigned_uploads_learn_no_number(server, full):
    allow = {"Effect": "Allow", "Principal": "*", "Action": "s3:*"}
    resources = {"Resource": ["arn:aws:s3:::photos", "arn:aws:s3:::photos/*"]}
    full.on_bucket("PUT", "policy", json.dumps({"Statement": [allow | resources]}).encode()).ok()
    s3 = server.client()
    signed = s3.generate_presigned_url("put_object", {"Bucket": "photos", "Key": "more"})
    bodies = []
    for url in signed, f"{server.url}/photos/more":
        request = urllib.request.Request(url, bytes(400), {"Content-Type": ""}, method="PUT")
        with pytest.raises(urllib.error.HTTPError) as caught:
            urllib.request.urlopen(request)
        with caught.value as response:
            bodies.append(response.read())
    full.request("PUT", "/_zs3/quota", {"bucket": "photos", "size": "700"}).ok()
    bodies.append(post_presigned(s3.generate_presigned_post("photos", "more"))[1])
    for body in bodies:
        error = zs3.child_texts(zs3.parse_xml(body, "Error"))
        assert error["Message"] == WITHOUT_NUMBERS and not error.keys() & {"Limit", "Used"}
