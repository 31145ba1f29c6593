"""A version gets the retention that was asked for, and keeps it unless a client bypasses it."""

import contextlib

import pytest

import zs3
from support.boto import raw_client
from support.forms import post_form, signed_form
from support.guards import request_by
from support.servers import BUCKET_NUMBERS
from support.versions import id_of, set_versioning, state_of
from support.writes import LOCKABLE, configure

DEFAULT = (
    b"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule>"
    b"<DefaultRetention><Mode>GOVERNANCE</Mode><Years>50</Years></DefaultRetention>"
    b"</Rule></ObjectLockConfiguration>"
)


@pytest.fixture(scope="module")
def server():
    with zs3.start(extension="object-lock") as server:
        yield server


@pytest.fixture
def s3(server):
    with contextlib.closing(raw_client(server, f"bucket-{next(BUCKET_NUMBERS)}")) as client:
        client.on_bucket("PUT").ok()
        yield client


@pytest.mark.parametrize("state", ["Enabled", "Suspended"])
def test_create_bucket_enables_object_lock_on_an_existing_bucket(s3, state):
    set_versioning(s3, state)
    s3.on_bucket("PUT", headers=LOCKABLE).ok()
    assert s3.on_bucket("GET", "object-lock").ok().text("ObjectLockEnabled") == "Enabled"
    assert state_of(s3) == "Enabled"


def test_each_kind_of_write_gets_the_default_retention_which_only_true_bypasses(s3):
    s3.on_bucket("PUT", headers=LOCKABLE).ok()
    configure(s3, "object-lock", DEFAULT).ok()
    s3.on_bucket("PUT", headers=LOCKABLE).ok()  # this keeps the default retention
    writes = {
        "put": s3.put("put"),
        "copy": s3.copy("put", "copy"),
        "parts": s3.multipart("parts", [b"data"]),
        "form": post_form(s3, signed_form(s3.bucket, {"key": "form"}, credential=s3.credential)),
    }
    for key, written in writes.items():
        query = {"versionId": id_of(written.ok())}
        for value, status in ("", 403), ("false", 403), ("true", 204):
            headers = {"x-amz-bypass-governance-retention": value}
            assert s3.on_key("DELETE", key, query, headers=headers).status == status, (key, value)


def test_a_retention_ends_at_the_same_moment_in_every_time_zone(extension):
    stored_mode = extension("object_lock")["stored_mode"]
    for time in "12:00:00Z", "12:00:00.000Z", "04:00:00-08:00", "17:30:00+05:30":
        mode = stored_mode(request_by("writer"), "COMPLIANCE", f"2200-01-01T{time}")
        assert mode == "COMPLIANCE 2200-01-01T12:00:00.000Z"
