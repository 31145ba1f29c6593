"""A policy bounds the retention that a client can set, whichever request sets it."""

import json
import time

import pytest

import zs3
from support.boto import raw_client
from support.checksums import md5_base64
from support.presets import add_key
from support.sessions import assume_role
from support.users import Admin, allow, deny, policy

DAYS = "s3:object-lock-remaining-retention-days"
MODE = "s3:object-lock-mode"
UNTIL = "s3:object-lock-retain-until-date"
TOO_LONG = {"NumericGreaterThan": {DAYS: 30}}


@pytest.fixture(scope="module")
def server():
    with zs3.start(extension="users,temporary-keys,object-lock") as running:
        yield running


@pytest.fixture
def root(server):
    server.reset()
    return raw_client(server)


@pytest.fixture
def laptop(root):
    return add_key(root, "laptop", preset="append-only-object-lock")


def set_policy(root, *statements):
    document = policy(*(each | {"Principal": "*"} for each in statements))
    return root.on_bucket("PUT", "policy", json.dumps(document).encode())


def in_days(days):
    return zs3.iso_date(int(time.time() + days * zs3.DAY_SECONDS))


def lock_headers(mode, until):
    return {"x-amz-object-lock-mode": mode, "x-amz-object-lock-retain-until-date": until}


def put_retention(s3, key, mode, until, headers=()):
    fields = zs3.xml(Mode=mode, RetainUntilDate=until) if mode else ""
    body = f"<Retention>{fields}</Retention>".encode()
    return s3.on_key(
        "PUT", key, "retention", body, {"content-md5": md5_base64(body), **dict(headers)}
    )


def statuses(root, s3, mode, until):
    """Ask for a retention in every way, and check that it is stored only after status 200."""
    lock = lock_headers(mode, until)
    for key in ("source", "document", "disguised"):
        root.put(key).ok()
    answers = {
        "put": s3.on_key("PUT", "put", headers=lock | {"content-md5": md5_base64(b"")}),
        "copy": s3.on_key("PUT", "copy", headers=lock | {zs3.COPY: "photos/source"}),
        "document": put_retention(s3, "document", mode, until),
        "disguised": put_retention(
            s3, "disguised", mode, until, lock_headers("GOVERNANCE", in_days(1))
        ),
    }
    for key, answer in answers.items():
        assert (root.on_key("GET", key, "retention").status == 200) == (answer.status == 200), key
    return {
        answer.status
        for answer in (*answers.values(), s3.on_key("POST", "parts", "uploads", headers=lock))
    }


@pytest.mark.parametrize(
    ("condition", "refused", "allowed"),
    [
        (TOO_LONG, ("COMPLIANCE", 30.01), ("COMPLIANCE", 30)),
        ({"DateGreaterThan": {UNTIL: in_days(10)}}, ("GOVERNANCE", 11), ("GOVERNANCE", 9)),
        ({"StringEquals": {MODE: "COMPLIANCE"}}, ("COMPLIANCE", 1), ("GOVERNANCE", 1000)),
    ],
    ids=["days", "date", "mode"],
)
@pytest.mark.parametrize("place", ["bucket", "user", "session"])
def test_a_deny_bounds_the_retention(root, laptop, place, condition, refused, allowed):
    denial = deny("PutObjectRetention", "photos/*", **condition)
    if place == "bucket":
        set_policy(root, denial).ok()
    elif place == "user":
        Admin(root).call("add-canned-policy", policy(denial), name="bound").ok()
        Admin(root).attach("laptop-append-only-object-lock,bound", user="laptop")
    else:
        laptop = assume_role(laptop, policy(allow("*"), denial))
    for (mode, days), status in ((refused, 403), (allowed, 200)):
        assert statuses(root, laptop, mode, in_days(days)) == {status}


def test_an_allow_bounds_the_retention(root, laptop):
    limited = allow("PutObjectRetention", NumericLessThanEquals={DAYS: 30})
    user = Admin(root).add_user("user", allow("GetObject PutObject"), limited)
    assert statuses(root, user, "COMPLIANCE", in_days(31)) == {403}
    assert statuses(root, user, "COMPLIANCE", in_days(30)) == {200}


BYPASS = "BypassGovernanceRetention"
IS_GOVERNED = {"StringEquals": {MODE: "GOVERNANCE"}}


@pytest.mark.parametrize(
    ("statements", "expected"),
    [
        ([allow("*")], [200, 204]),
        ([allow("*"), deny(BYPASS, "photos/*", **IS_GOVERNED)], [403, 403]),
        ([allow("*"), deny("*", "photos/*", **TOO_LONG)], [403, 403]),
        (
            [
                allow("GetObject DeleteObject DeleteObjectVersion PutObjectRetention"),
                allow(BYPASS, StringNotEquals={MODE: "GOVERNANCE"}),
            ],
            [403, 403],
        ),
    ],
    ids=["no condition", "deny", "deny everything", "allow"],
)
def test_a_condition_on_retention_never_permits_a_bypass(root, laptop, statements, expected):
    """MinIO tests these conditions for a bypass too, so imported users can have them."""
    user = Admin(root).add_user("user", *statements)
    lock = lock_headers("GOVERNANCE", in_days(20)) | {"content-md5": md5_base64(b"")}
    version = root.on_key("PUT", "k", headers=lock).ok().headers["x-amz-version-id"]
    user.get("k").ok()
    bypass = {"x-amz-bypass-governance-retention": "true"}
    shortened = put_retention(user, "k", "GOVERNANCE", in_days(1), bypass)
    deleted = user.on_key("DELETE", "k", f"versionId={version}", headers=bypass)
    assert [shortened.status, deleted.status] == expected


@pytest.mark.parametrize(
    "until",
    ["9999-12-31T23:59:59-23:00", "2133-01-01T00:00:00.\u0663Z", "21330101T000000+0000", "9" * 400],
)
def test_no_spelling_of_a_date_gets_past_the_bound(root, laptop, until):
    set_policy(root, deny("PutObject PutObjectRetention", "photos/*", **TOO_LONG)).ok()
    laptop.put("k").ok()
    assert put_retention(laptop, "k", "COMPLIANCE", until).status in (400, 403)
    if until.isascii():
        headers = lock_headers("COMPLIANCE", until) | {"content-md5": md5_base64(b"")}
        assert laptop.on_key("PUT", "k", headers=headers).status in (400, 403)
    assert root.on_key("GET", "k", "retention").status == 404


def test_a_policy_can_require_a_lock_for_every_request_of_an_upload(root, laptop):
    unlocked = deny("PutObject", "photos/*", Null={MODE: "true"})
    too_short = deny("PutObject", "photos/*", NumericLessThan={DAYS: 7})
    set_policy(root, unlocked, too_short).ok()
    assert laptop.put("k").error == "AccessDenied"
    short = lock_headers("GOVERNANCE", in_days(6))
    assert laptop.on_key("POST", "k", "uploads", headers=short).error == "AccessDenied"
    lock = {
        "x_amz_object_lock_mode": "GOVERNANCE",
        "x_amz_object_lock_retain_until_date": in_days(7),
    }
    laptop.multipart("k", [b"part"], **lock).ok()


def test_the_buckets_default_retention_is_not_the_clients_choice(root, laptop):
    rule = zs3.xml(DefaultRetention=zs3.xml(Mode="GOVERNANCE", Days=90))
    fields = zs3.xml(ObjectLockEnabled="Enabled", Rule=rule)
    body = f"<ObjectLockConfiguration>{fields}</ObjectLockConfiguration>".encode()
    root.on_bucket("PUT", "object-lock", body, {"content-md5": md5_base64(body)}).ok()
    set_policy(root, deny("PutObject PutObjectRetention", "photos/*", **TOO_LONG)).ok()
    laptop.put("k", x_amz_tagging="a=b", content_md5=md5_base64(b"")).ok()
    laptop.copy("k", "copy").ok()
    laptop.multipart("parts", [b"part"]).ok()
    assert laptop.on_key("GET", "copy", "retention").text("RetainUntilDate") > in_days(89)


@pytest.mark.parametrize(
    ("action", "resource"),
    [
        ("GetIncompleteUpload", "photos/*"),
        ("GetBucketDefaultStorageClass", "photos"),
        ("PutBucketDefaultStorageClass", "photos"),
    ],
)
def test_a_policy_can_name_the_newest_actions_of_s3(root, laptop, action, resource):
    set_policy(root, deny(action, resource)).ok()
    laptop.put("k").ok()
