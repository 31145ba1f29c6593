"""Each check that keeps a request away from a lost data directory, or from what it may not do."""

import base64
import hmac
import io
import json
import shutil
from unittest.mock import Mock

import pytest

import zs3
from support.guards import denying, isolated, lost, request_by
from support.stores import raises, stored
from tools.extensions._shared.durable_queue import SharedState
from tools.extensions._usage.counts import counting_turn
from tools.extensions._users import admin

SECRET_NAMES = {zs3.REVEALED: [lambda *_: False]}


# --- A data directory that was unmounted or replaced ---


USES = {
    "list buckets": lambda store: [*store.scan_buckets("other", "")],
    "create a bucket": lambda store: store.create_bucket("other"),
    "find a bucket": lambda store: store.stat_bucket("bucket"),
    "note a sweep": lambda store: zs3._note_sweep(store, "bucket", ""),
    "any request": lambda _: zs3.guard_data_directory(None, Mock(settings=Mock(guard=lost))),
}


@pytest.mark.parametrize("name", USES)
def test_using_a_lost_data_directory_is_ServiceUnavailable(store, tmp_path, name):
    for directory in ".tmp", "bucket":
        shutil.rmtree(tmp_path / directory)
    store.files.guard = lost
    with raises("ServiceUnavailable"):
        USES[name](store)
    assert not (tmp_path / ".tmp").exists()


def test_background_work_changes_nothing_in_a_lost_data_directory(store, tmp_path):
    before = set(tmp_path.rglob("*"))
    store.files.guard = lost
    settings = Mock(read_only=False, guard=lost, options={"data_dir": str(tmp_path)})
    zs3.BucketDisks(store.files)._remember("bucket", zs3.KnownDisk())
    SharedState(settings, f"{tmp_path}/.state").set(lost=1)
    with counting_turn(Mock(settings=settings, store=store), "bucket"):
        assert set(tmp_path.rglob("*")) == before


def test_leftovers_are_not_swept_from_a_lost_data_directory():
    def lost_and_stopping():
        service.store.local_files = None
        lost()

    service = Mock()
    service.store.local_files = Mock(read_only=False, guard=lost_and_stopping)
    isolated(zs3.sweep_leftovers, time=Mock(), delete_leftovers=(delete := Mock()))(service)
    assert not delete.called


def test_no_worker_starts_in_a_lost_data_directory():
    system = Mock(sigpending=Mock(side_effect=[set(), set(zs3.STOP_SIGNALS)]))
    system.return_value.local_files.guard = lost
    names = dict.fromkeys(["os", "signal", "time", "open_store", "create_buckets"], system)
    isolated(zs3.serve_workers, **names)(Mock(workers=1, fsync=False), files=Mock())
    assert not system.fork.called


def test_tags_do_not_change_a_file_below_the_mount_point_of_a_missing_disk(store):
    stored(store, b"")
    store.files.disks.check = lambda *_, **_options: lost()
    with raises("ServiceUnavailable"):
        store.change("bucket", "k", zs3.TAGS, "a=b")


def test_a_read_only_server_writes_no_users_values_queues_or_leases(tmp_path, extension):
    settings = Mock(read_only=True, options={"data_dir": str(tmp_path)})
    caller = Mock(settings=settings, request=Mock(settings=settings))
    for write in (
        lambda: admin.apply_change(Mock(), Mock(), caller),
        lambda: zs3.shared_value(settings, "value", str),
        lambda: zs3.Outbox.make_directory(caller),
        lambda: extension("watch")["Listener"].renew(caller, 1),
    ):
        with pytest.raises(OSError, match="--read-only"):
            write()


# --- Settings that are held back ---

ALLOW, DENY = {"Effect": "Allow"}, {"Effect": "Deny"}


@pytest.mark.parametrize(
    ("statements", "kept"), [(ALLOW, None), ([ALLOW, DENY], [DENY]), (DENY, DENY)]
)
def test_an_unknown_directory_gets_only_the_denials_of_a_policy(statements, kept):
    text = zs3._harmless_part("policy", json.dumps({"Statement": statements}))
    assert json.loads(text or "{}").get("Statement") == kept


@pytest.mark.parametrize(
    ("name", "text"),
    [
        (zs3.ACL, "private"),
        ("lifecycle", "<AbortIncompleteMultipartUpload>"),
        (zs3.TAGS, "public=Expiration>"),
    ],
)
def test_a_setting_that_neither_publishes_nor_deletes_is_not_held_back(name, text):
    assert zs3._harmless_part(name, text) == text


def test_expiration_is_held_back_only_after_a_directory_was_gone(store):
    store.change("bucket", "", "lifecycle", "<Expiration>")
    store.files._has_stamp = lambda _: False
    assert not store.files.held_back("bucket")
    zs3.save(store.files.gone_path("bucket"), "", Mock())
    assert store.files.held_back("bucket") == {"lifecycle"}


# --- Signatures and decisions ---


FOREIGN_POST = {"host": "localhost", "origin": "http://example.com"}


@pytest.mark.parametrize(
    ("mode", "headers"),
    [
        ("only_local", FOREIGN_POST | {"authorization": "signed"}),
        (
            "has_known_secret",
            {
                "host": "example.com",
                "origin": "http://example.com",
                "sec-fetch-site": "same-origin",
            },
        ),
    ],
)
def test_a_web_page_is_kept_out_only_while_the_credentials_are_well_known(mode, headers):
    request = request_by("", method="POST", headers=headers)
    zs3.check_host(None, request)
    request.settings = zs3.Settings({}, **{mode: True})
    with raises("AccessDenied"):
        zs3.check_host(None, request)


def test_the_console_learns_that_a_reader_cannot_write_and_a_bucket_is_private(store):
    request = request_by("reader", operation="ListObjects")
    zs3.show_permissions(Mock(store=store), request, response := zs3.Response(200))
    assert response.headers["x-zs3-permissions"] == "versions"
    assert response.headers["x-zs3-public"] == "no"


def test_an_option_that_a_trimmed_server_cannot_enforce_is_rejected(tmp_path, monkeypatch):
    (tmp_path / "acl").write_text("reader:OLD:secret\n")
    monkeypatch.setenv("ZS3_ACL_FILE", f"{tmp_path}/acl")
    args = zs3.read_arguments([])
    args.api.enforcers = {}
    (tmp_path / "acl").write_text("reader:NEW:secret\n")
    assert zs3.reread_credentials(args, is_requested=False)
    (tmp_path / "acl").write_text("reader@bucket:NEW:secret\n")
    with pytest.raises(ValueError, match="needs a section"):
        zs3.reread_credentials(args)
    with pytest.raises(ValueError, match="needs a section"):
        zs3.read_arguments([], args.api)


def test_an_embedded_server_hands_out_the_credentials_of_an_admin():
    with zs3.start(acl="reader:READER:secret,admin:ROOT:secret") as server:
        assert server.environment["AWS_ACCESS_KEY_ID"] == "ROOT"


@pytest.mark.parametrize("query", ["x-amz-acl=private&x-amz-acl=public-read", "publicAccessBlock"])
def test_a_parameter_that_version_2_cannot_cover_is_AccessDenied(query):
    with raises("AccessDenied"):
        zs3._check_fields_v2(request_by("", query))


def test_a_version_2_signature_for_a_folder_does_not_fit_the_key_without_its_slash():
    settings = zs3.Settings({"KEY": zs3.Credential("admin", "KEY", "secret")})
    folder, other = (
        request_by("", path=f"/bucket/{key}", key=key, settings=settings) for key in ("k/", "k")
    )
    given = base64.b64encode(hmac.digest(b"secret", b"GET\n\n\n60\n/bucket/k/", "sha1")).decode()
    zs3.check_signature_v2(folder, "KEY", given, "60")
    with raises("SignatureDoesNotMatch"):
        zs3.check_signature_v2(other, "KEY", given, "60")


def test_signed_chunks_in_an_unsigned_request_are_AccessDenied():
    headers = {
        zs3.DECODED_LENGTH: "1",
        "x-amz-content-sha256": "STREAMING-AWS4-HMAC-SHA256-PAYLOAD",
    }
    with raises("AccessDenied"):
        zs3.decode_body(request_by("", headers=headers), Mock())
    headers["x-amz-content-sha256"] = zs3.UNSIGNED_TRAILER
    zs3.decode_body(request_by("", headers=headers), Mock())


def test_a_malformed_address_or_number_in_a_condition_is_AccessDenied():
    with raises("AccessDenied"):
        zs3.client_address(request_by("", client="unknown"))
    with raises("AccessDenied"):
        zs3.compare("NumericLessThan", "ten", "10")


def test_a_subresource_of_a_bucket_without_a_bucket_is_NotImplemented():
    with raises("NotImplemented"):
        zs3.find_route(request_by("admin", "versioning=x", bucket=""))


def test_a_deletion_without_a_body_gets_its_100_Continue(store):
    wire = zs3.WireBody(io.BytesIO(), 0, proceed := Mock())
    request = request_by("admin", method="DELETE", wire=wire, steps={zs3.ROUTED: []})
    zs3.Service.perform(Mock(store=store), request, Mock(action="DeleteBucket"))
    assert proceed.called


def test_temporary_credentials_of_an_admin_are_not_root(extension):
    assert not extension("temporary_keys")["Session"]("admin", "KEY", "secret").is_root()
    assert zs3.Unverified("admin", "KEY", "").is_root()


def test_an_extension_for_access_keys_gets_the_token_of_a_query_or_a_form():
    steps = {zs3.KEY_WANTED: [lambda _, token: token]}
    assert zs3.find_credential(request_by("", "X-Amz-Security-Token=t", steps=steps), "KEY") == "t"
    assert zs3.find_credential(request_by("", steps=steps), "KEY", form_token="t") == "t"


def test_one_objection_keeps_a_buckets_name_secret():
    settings = zs3.Settings(zs3.parse_acl("reader@other:OTHER:secret"))
    request = request_by(zs3.POLICY_ROLE, settings=settings, steps={zs3.REVEALED: [zs3.may_know]})
    assert zs3.may_reveal(request, "bucket")
    request.steps[zs3.REVEALED] += SECRET_NAMES[zs3.REVEALED]
    assert not zs3.may_reveal(request, "bucket")


def test_a_role_gets_nothing_from_the_policies_of_a_user_with_its_access_key():
    request = request_by("reader", steps={zs3.GRANTED: [lambda *_: True]})
    assert not zs3.policies_allow(None, request, "admin:*")


def test_a_public_acl_for_a_bucket_needs_PutBucketAcl(store):
    with raises("AccessDenied"):
        zs3.check_public_acl(store, request_by("admin", steps=denying("PutBucketAcl")))


def test_each_of_several_trusted_proxies_can_claim_https():
    settings = zs3.Settings(
        {}, options={"trusted_proxy": [*map(zs3.parse_network, ["192.0.2.1", "192.0.2.2"])]}
    )
    headers = {"x-forwarded-proto": "https"}
    assert zs3.is_secure(request_by("", client="192.0.2.2", headers=headers, settings=settings))


def test_even_an_admin_can_only_read_the_status():
    with raises("AccessDenied"):
        isolated(zs3._admit_root, authenticate=Mock())(Mock(), request_by("admin", method="PUT"))


def test_the_server_of_part_1_enforces_roles(store):
    assert zs3.decide_by_role(store, request_by("reader"), "GetObject")
    assert not zs3.decide_by_role(store, request_by("reader"), "PutObject")


def test_a_private_object_that_replaces_a_public_object_during_a_read_is_AccessDenied(store):
    stored(store, b"public", **{zs3.ACL: "public-read"})
    request = request_by("", key="k")
    assert zs3.decide(store, request, "GetObject")
    with raises("AccessDenied"):
        request.check_found(stored(store, b"private"))


def test_a_stranger_learns_nothing_about_a_buckets_website_or_cors_rules(store):
    website = zs3.xml(WebsiteConfiguration=zs3.xml(IndexDocument=zs3.xml(Suffix="index")))
    store.change("bucket", "", zs3.WEBSITE, website)
    request = request_by("", steps=SECRET_NAMES)
    zs3.find_index(Mock(store=store), request)
    assert not request.key
    preflight = request_by("", method="OPTIONS", headers={"origin": "null"}, steps=SECRET_NAMES)
    with raises("BadRequest"):  # as if the bucket had rules
        zs3.find_origin(Mock(store=store), preflight)


def test_a_file_is_closed_at_once_if_too_many_threads_are_closing_files():
    system = Mock(acquire=Mock(return_value=False))
    isolated(zs3.close_later, CLOSING=system, os=system, threading=system)(7)
    assert system.close.called and not system.Thread.called
