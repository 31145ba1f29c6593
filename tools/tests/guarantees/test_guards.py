"""Each check that keeps a request away from a lost data directory, or from what it may not do."""

import base64
import contextlib
import functools
import hmac
import io
import json
import shutil
from types import FunctionType, SimpleNamespace
from unittest.mock import MagicMock, Mock
from urllib.parse import parse_qsl

import pytest

import zs3
from support.stores import raises, stored
from tools.commands._shared import admin_client
from tools.extensions._aws import encryption, grants
from tools.extensions._shared.durable_queue import SharedState
from tools.extensions._shared.prometheus import admit_scraper
from tools.extensions._usage.counts import counting_turn
from tools.extensions._users import admin, operations


@pytest.fixture
def store(tmp_path):
    with contextlib.closing(zs3.FileStore(str(tmp_path))) as store:
        store.create_bucket("bucket")
        yield store


def request_by(role, query="", **fields):
    """Return a request for the bucket by a role or, for "", by an anonymous client."""
    usual = {
        "method": "GET",
        "path": "/",
        "headers": {},
        "settings": zs3.Settings({}),
        "bucket": "bucket",
    }
    request = zs3.Request(raw_query=query, query=dict(parse_qsl(query)), **usual | fields)
    request.credential = zs3.Credential(role, "KEY", "secret") if role else zs3.ANYONE
    return request


def denying(action):
    """Return the steps of a request that may do anything else."""
    return {zs3.DECIDED: [lambda _store, _request, asked: asked != action]}


SECRET_NAMES = {zs3.REVEALED: [lambda *_: False]}


@pytest.fixture
def extension():
    """A function that loads an extension, and returns its global names."""
    with contextlib.ExitStack() as stack:

        def load(name):
            api = zs3.parse_arguments([f"--extension={name}"]).api
            stack.callback(zs3.unload_extensions, api)
            return next(
                each for each in api.modules.values() if each["__file__"].endswith(f"{name}.py")
            )

        yield load


# --- A data directory that was unmounted or replaced ---


def lost():
    raise zs3.S3Error("ServiceUnavailable")


def isolated(function, **names):
    """Return a function with other global names. A patch would reach other servers' threads."""
    return FunctionType(function.__code__, function.__globals__ | names)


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


# --- Extensions and commands ---


@pytest.mark.parametrize(
    "admit", [admit_scraper, functools.partial(admin.admit_admin, Mock())], ids=["metrics", "admin"]
)
def test_the_default_credentials_open_no_own_path_at_a_public_host_name(admit):
    request = request_by(
        "admin", headers={"host": "example.com"}, settings=zs3.Settings({}, only_local=True)
    )
    with pytest.raises(zs3.S3Error, match="local host names"):
        admit(Mock(), request)


@pytest.mark.parametrize(
    ("method", "is_cluster", "code"),
    [("GET", False, ""), ("PUT", False, "MethodNotAllowed"), ("GET", True, "NotImplemented")],
)
def test_an_admin_request_needs_its_method_and_a_standalone_server(
    monkeypatch, method, is_cluster, code
):
    monkeypatch.setattr(admin, "authenticate", Mock())
    settings = zs3.Settings({}, options={"distributed": is_cluster})
    headers = {"x-amz-content-sha256": "UNSIGNED-PAYLOAD"}
    request = request_by("admin", method=method, headers=headers, settings=settings, auth=Mock())
    with raises(code) if code else contextlib.nullcontext():
        admin.admit_admin(Mock(method="GET"), Mock(), request)


def test_a_service_account_manages_the_accounts_of_its_parent():
    accounts = Mock(service_accounts={"KEY": SimpleNamespace(parent="user")})
    assert operations.caller(accounts, Mock(request=request_by(zs3.POLICY_ROLE))) == "user"


def test_a_cluster_accepts_no_users(extension):
    users = extension("users")
    users["CACHE"] = Mock()
    with raises("InvalidAccessKeyId"):
        users["find_account"](zs3.Settings({}, options={"distributed": True}), "user")


def test_a_user_needs_the_permission_for_versioning_to_create_a_locked_bucket(store, extension):
    steps = denying("PutBucketVersioning") | {zs3.GRANTED: [lambda *_: True]}
    request = request_by(
        zs3.POLICY_ROLE,
        headers={"x-amz-bucket-object-lock-enabled": "true"},
        steps=steps,
        bucket="new",
    )
    with raises("AccessDenied"):
        extension("users")["create_new_bucket"](Mock(), store, request)


def test_a_session_belongs_to_its_parents_owner_and_ends_with_its_last_second(extension):
    keys = extension("temporary_keys")
    parent = SimpleNamespace(role="reader", access="KEY", secret="secret", owner="user")
    keys["find_user"] = Mock(side_effect=[parent, parent, None])
    request = Mock(settings=Mock(now=Mock(side_effect=[99, 100])))
    token = keys["new_token"](parent, 100, [])
    assert keys["find_session"](request, "ASIA", token).owner == "user"
    for code in "ExpiredToken", "InvalidToken":
        with raises(code):
            keys["find_session"](request, "ASIA", token)


def test_an_anonymous_client_does_not_see_a_quota(extension):
    usage = extension("usage")
    usage["quota_of"] = lambda *_: 1000
    for role in "reader", "":
        usage["show_quota"](None, request_by(role), response := zs3.Response(200))
        assert bool(response.headers) == bool(role)


@pytest.mark.parametrize("action", ["PutObject", "PutObjectAcl"])
def test_an_upload_with_grants_is_authorized_with_its_acl(store, action):
    headers = {"x-amz-grant-read": f'id="{"0" * 64}"'}
    request = request_by(
        "admin", key="k", operation="PutObject", headers=headers, steps=denying(action)
    )
    with raises("AccessDenied"):
        grants.read_grant_headers(Mock(store=store), request)


def test_the_encryption_of_an_object_is_checked_only_for_a_client_that_may_read_it(store):
    with raises("AccessDenied"):
        encryption.check_attributes(Mock(), store, request_by("", key="k"))


def test_a_command_signs_only_as_an_admin_of_all_buckets():
    assert admin_client.find_admin("admin@bucket:LIMITED:secret,admin:ROOT:secret").access == "ROOT"


def test_a_listener_sees_only_the_buckets_keys_and_writers_that_it_may_see(store, extension):
    def shown(role, denied=""):
        place = {"bucket": {"name": "bucket"}, "object": {"key": "k"}}
        record = {"s3": place, "eventName": "put", "userIdentity": {"principalId": "WRITER"}}
        listener = Mock(request=request_by(role, store=store, steps=denying(denied)), events=["*"])
        return [*(watch["Listener"].shown(listener, {"record": record, "headers": {}}) or ())]

    watch = extension("watch")
    watch["hide_writer"] = lambda record: record.pop("userIdentity")
    assert "userIdentity" in shown("admin") and not shown("admin", "ListBucket")
    assert shown("reader") == shown("admin", "PutBucketNotification") == ["s3", "eventName"]
    stranger = Mock(request=request_by("reader@other", bucket="", store=store))
    assert watch["Listener"].watched_buckets(stranger) == {"other"}
    watch["may"] = lambda *_: True  # as with a bucket policy that allows everything
    assert "userIdentity" not in shown("reader")


def test_a_listener_ends_when_its_users_policy_no_longer_allows_it(extension):
    watch = extension("watch")
    watch["find_user"] = lambda request, _: request.credential
    request = request_by("")
    request.credential = SimpleNamespace(role=zs3.POLICY_ROLE, access="KEY")
    assert watch["Listener"].has_ended(Mock(request=request))


def test_an_event_that_another_thread_claims_first_is_not_sent_twice(extension):
    events = extension("events")
    events["claim_lock"] = MagicMock(__enter__=lambda _: events["claimed"].add("event"))
    assert not [*events["unclaimed"](Mock(settled_names=lambda: ["event"]))]
