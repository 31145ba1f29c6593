"""An import from MinIO keeps each version, and `zs3 server` allows no more than MinIO did."""

import contextlib
import json
from unittest.mock import Mock

import pytest

import zs3
from support.stores import raises, stored
from tools._minio.migration import first_start
from tools._minio.migration.transfer import (
    IMPORTED_POLICY,
    NULL,
    OBJECTS,
    OWN_ACCESS,
    NotCopied,
    Transfer,
    fingerprint,
)
from tools._minio.policy import roles
from tools._minio.server import default_buckets, slashes, steps

# --- Versions ---


@pytest.fixture
def transfer(tmp_path):
    def write(copies, key, headers, _file):
        if any(copy.is_damaged for copy in copies):
            raise NotCopied("a drive is damaged")
        return zs3.ObjectInfo(key, 0, zs3.EMPTY_MD5, 0.0, dict(headers))

    transfer = Transfer(None, str(tmp_path), deletes=False)
    transfer.write = write
    transfer.origin = lambda *_: "origin"
    with contextlib.closing(transfer.store) as store:
        store.create_bucket("bucket")
        store.versions.set_state("bucket", zs3.ENABLED)
        yield transfer


def on_drive(date, **changes):
    """Return what one of MinIO's drives stores about a version."""
    usual = {"id": b"id", "sizes": [0], "data": 1, "metadata": {}, "is_damaged": False}
    return Mock(date=date * 10**9, **usual | changes)


def versions_of(transfer):
    return [*transfer.store.versions.scan("bucket", "", "", "", "")]


@pytest.mark.parametrize("is_marker", [False, True])
@pytest.mark.parametrize("is_null", [False, True])
def test_a_version_keeps_its_date_its_kind_and_its_place(transfer, is_marker, is_null):
    latest = [on_drive(2000, id=NULL if is_null else b"id", sizes=[] if is_marker else [0])]
    transfer.copy_version(latest, "bucket", "k", None, is_latest=True)
    transfer.copy_version([on_drive(1000)], "bucket", "k", latest, is_latest=False)
    new, old = versions_of(transfer)
    assert (new.info.modified, new.is_marker, new.id == "null") == (2000, is_marker, is_null)
    assert (old.info.modified, old.since, old.is_latest) == (1000, 2000, False)
    assert transfer.counts[OBJECTS] == 2 - is_marker


def test_a_null_version_replaces_the_null_version_of_an_earlier_import(transfer):
    for date in 1000, 2000:
        transfer.copy_version([on_drive(date, id=NULL)], "bucket", "k", None, is_latest=False)
    [name] = transfer.files.saved("bucket", "k")
    info = transfer.files.find(
        *transfer.files.saved_place("bucket", "k", name), transfer.files.stat
    )
    assert info.modified == 2000 and zs3.name_header(name, "k").items() <= info.headers.items()


def test_a_version_is_copied_from_the_other_drives_if_one_drive_is_damaged(transfer):
    drives = [on_drive(1000, is_damaged=True), on_drive(1000)]
    transfer.copy_version(drives, "bucket", "k", None, is_latest=True)
    assert len(versions_of(transfer)) == 1


# --- What would widen access ---


@pytest.mark.parametrize(
    ("bucket_policy", "user_policy", "option", "is_wider"),
    [
        ("bucket/?", "", "", True),
        ("aws:SecureTransport", "", "", True),
        ("aws:SecureTransport", "", "certificate", False),
        ("", "aws:SecureTransport", "", False),
        ("", "aws:SecureTransport", "proxy", True),
        ("", "", "authority", True),
    ],
)
def test_a_restriction_that_zs3_would_weaken_is_a_loss(
    monkeypatch, bucket_policy, user_policy, option, is_wider
):
    if option == "authority":
        monkeypatch.setenv("MINIO_POLICY_PLUGIN_URL", "set")
    options = Mock(credentials={}, has_trusted_proxy=option == "proxy")
    options.address.certificate = option == "certificate"
    transfer = Mock(losses={})
    transfer.store.list_buckets.return_value = [Mock(settings={zs3.POLICY: bucket_policy})]
    found = Mock(used={"policy": user_policy}, accounts=Mock(users={}, service_accounts=["key"]))
    first_start.VolumeImport.find_wider_access(Mock(options=options), transfer, found)
    assert any(transfer.losses.values()) == is_wider


def test_only_a_bucket_without_its_own_access_stays_public_and_with_a_warning(monkeypatch):
    monkeypatch.setattr(default_buckets, "warn", (warnings := []).append)
    assert default_buckets.stays_public("bucket", {}) and "anyone" in warnings.pop()
    assert not default_buckets.stays_public("bucket", {OWN_ACCESS: "true"}) and warnings


def test_a_suggested_role_is_judged_by_its_own_actions():
    assert {"GetObject", "PutObject"}.intersection(roles.actions_of("reader")) == {"GetObject"}


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({}, True),
        ({"Effect": "Deny"}, False),
        ({"NotResource": ["*"]}, False),
        ({"Resource": ["arn:aws:s3:::other"]}, False),
    ],
)
def test_only_a_plain_allow_counts_toward_a_role(change, expected):
    statement = {"Effect": "Allow", "Action": ["s3:*"], "Resource": ["arn:aws:s3:::bucket"]}
    assert roles.Permissions([[statement | change]], []).has("ListBucket", "bucket") == expected


# --- Imported policies ---


@pytest.fixture
def store(store):
    stored(store, b"", **{zs3.TAGS: "a=b", "x-amz-meta-color": "red"})
    return store


def under_policy(store, role, effect, action, **more):
    """Import a policy for bucket/k. Return a request for it by a role, or by anyone."""
    statement = {"Effect": effect, "Principal": "*", "Action": f"s3:{action}", **more}
    text = json.dumps({"Statement": [statement | {"Resource": "arn:aws:s3:::bucket/k"}]})
    store.change("bucket", "", zs3.POLICY, text)
    store.change("bucket", "", IMPORTED_POLICY, fingerprint(text))
    request = zs3.Request(
        "PUT", "/", "", {}, zs3.Settings({}), store=store, bucket="bucket", key="k"
    )
    request.credential = zs3.Credential(role, "KEY", "secret") if role else zs3.ANYONE
    return request


def test_a_leading_slash_in_a_copy_source_does_not_evade_a_deny(store):
    condition = {"StringEquals": {"s3:x-amz-copy-source": "bucket/secret"}}
    request = under_policy(store, "writer", "Deny", "PutObject", Condition=condition)
    request.operation = "CopyObject"
    request.headers[zs3.COPY] = "bucket//secret"
    with raises("AccessDenied"):
        slashes.trim_copy_source(Mock(store=store), request)


def test_a_leading_slash_in_a_form_does_not_evade_a_deny(store):
    request = under_policy(store, "writer", "Deny", "PutObject")
    request.key = "/k"
    request.form = {"key": "/k"}
    with raises("AccessDenied"):
        slashes.trim_form(Mock(store=store), request)


@pytest.mark.parametrize(
    ("denied", "shown"),
    [("PutObject", ["red", "a=b"]), ("GetObjectTagging", ["red"]), ("GetObject", [])],
)
def test_a_listing_shows_only_the_metadata_that_the_client_may_read(store, denied, shown):
    listed = steps.listed_metadata(store, under_policy(store, "reader", "Deny", denied))
    assert [text for text in ("red", "a=b") if text in listed] == shown
