"""Each condition of the permission checks in the extensions and the commands."""

import contextlib
import functools
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest

import zs3
from support.guards import denying, isolated, lost, request_by
from support.stores import body_of, raises, stored
from tools.commands._shared import admin_client
from tools.commands.run import API_EXTENSION
from tools.extensions._aws import encryption, grants, owner
from tools.extensions._shared.prometheus import admit_scraper
from tools.extensions._users import admin, operations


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
        listener = Mock(
            request=request_by(
                role, store=store, steps=denying(denied) | {zs3.GRANTED: [lambda *_: True]}
            ),
            events=["*"],
        )
        return [*(watch["Listener"].shown(listener, {"record": record, "headers": {}}) or ())]

    watch = extension("watch")
    watch["hide_writer"] = lambda record: record.pop("userIdentity")
    assert "userIdentity" in shown("admin") and not shown("admin", "ListBucket")
    assert shown("reader") == shown("admin", "PutBucketNotification") == ["s3", "eventName"]
    assert "userIdentity" in shown(zs3.POLICY_ROLE)
    assert watch["may_list"](request_by("reader", "delimiter=/", store=store), "bucket", "a/k")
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


def test_listening_to_all_buckets_is_an_action_and_an_operation_of_its_own(extension):
    watch = extension("watch")
    watch["Listener"] = Mock()
    steps = {zs3.GRANTED: [lambda _store, _request, action: action == "ListenNotification"]}
    request = request_by(zs3.POLICY_ROLE, bucket="", steps=steps, operation="GetObject")
    assert not watch["answer_listener"](None, request)
    request.operation = "ListBuckets"
    assert watch["answer_listener"](None, request) and request.operation.startswith("Listen")


@pytest.mark.parametrize(("client", "any_credentials"), [("127.0.0.1", False), ("192.0.2.1", True)])
def test_the_api_of_zs3_run_needs_no_signature_locally_or_without_an_acl(
    client, any_credentials, extension
):
    check_client = extension(API_EXTENSION)["check_client"]
    settings = zs3.Settings({}, options={"any_credentials": any_credentials})
    request = request_by("", client=client, headers={"host": "localhost"}, settings=settings)
    check_client(request)
    with raises("AccessDenied"):
        check_client(request_by("", client="192.0.2.1", headers=request.headers))


def test_the_metrics_can_only_be_read_and_never_from_another_origin():
    request = request_by("", method="POST", cors_rule=Mock())
    with raises("NoSuchKey"):
        admit_scraper(Mock(), request, is_public=True)
    assert request.cors_rule is None


def test_an_expected_owner_needs_an_existing_bucket_except_in_CreateBucket(store):
    request = request_by("admin", bucket="new", headers={owner.OWNER: "1" * 12})
    with raises("NoSuchBucket"):
        owner.check_owner(Mock(store=store), request)
    request.operation = "CreateBucket"
    owner.check_owner(Mock(store=store), request)


def test_sse_kms_needs_signature_version_4_and_has_no_bucket_key_by_default(store):
    choose = isolated(
        encryption.chosen_headers, require_version_4=(require := Mock()), kms_key_name=Mock()
    )
    headers = choose(
        request_by("admin", headers={encryption.ENCRYPTION: "aws:kms"}), store.stat_bucket("bucket")
    )
    assert require.called and not headers[encryption.BUCKET_KEY]


@pytest.mark.parametrize(
    ("is_verified", "is_required", "expected"),
    [(True, True, True), (False, True, False), (None, True, False), (None, False, True)],
)
def test_required_encryption_admits_only_a_peer_with_a_verified_certificate(
    extension, is_verified, is_required, expected
):
    tls = extension("cluster_tls")
    source = None if is_verified is None else Mock(tls["NodeConnection"], is_verified=is_verified)
    request = Mock(wire=Mock(source=source))
    assert tls["TlsTransport"].accepts(Mock(is_required=is_required), request) == expected


def test_a_node_sends_its_part_of_a_handshake_before_it_waits_for_the_peer(extension):
    tls, connection = extension("cluster_tls"), Mock()
    tls["check_client_name"] = Mock()
    connection.tls.do_handshake.side_effect = [tls["ssl"].SSLWantReadError, None]
    connection.receive_encrypted = lambda: connection.flush.called
    tls["NodeConnection"]._verify(connection)
    assert tls["check_client_name"].called


def test_retention_needs_a_valid_mode_and_object_lock_and_can_be_set_again(store, extension):
    def put(mode):
        request = request_by("admin", key="k", store=store)
        fields = zs3.xml(Mode=mode, RetainUntilDate="2099-01-01T00:00:00Z")
        request.body = body_of(zs3.xml(Retention=fields).encode())
        return object_lock["put_object_retention"](store, request).status

    object_lock = extension("object_lock")
    stored(store, b"")
    for mode, code in (
        (None, "MalformedXML"),
        ("OTHER", "MalformedXML"),
        ("COMPLIANCE", "InvalidRequest"),
    ):
        with raises(code):
            put(mode)
    object_lock["check_bucket"] = object_lock["note_time"] = Mock()
    assert put("COMPLIANCE") == put("COMPLIANCE") == 200


def test_AssumeRole_names_the_assumed_role(extension):
    request = request_by("admin")
    new_credentials = extension("temporary_keys")["new_credentials"]
    assert "<AssumedRoleUser>" in new_credentials(
        request.settings, request.credential, "AssumeRole", {}
    )


def test_a_user_is_found_in_either_encoding_and_is_not_unknown_without_the_disk(extension):
    users = extension("users")
    users["CACHE"] = Mock()
    users["check_data_directory"] = lambda _: lost()
    for name in "é", "Ã©":
        users["CACHE"].current().find = lambda _, access, name=name: access == name and Mock()
        assert users["find_account"](zs3.Settings({}), "Ã©")
    with raises("ServiceUnavailable"):
        users["find_account"](zs3.Settings({}), "other")
