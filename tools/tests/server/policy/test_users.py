"""tools/extensions/users.py: what users, groups and service accounts can do, and who makes them."""

import base64
import contextlib
import hmac
import http.client
import json
from urllib.request import urlopen

import pytest

import zs3
from fuzz.messages import sts_call
from fuzz.rounds import session_of
from support.boto import raw_client
from support.client import Client, post_presigned
from support.signatures import ADMIN, READER, basic_authorization
from support.users import HOME_FOLDER, MC_HEADERS, Admin, allow, deny, keys_of, policy
from zs3_tools.server.accounts import User, changing_accounts, read_accounts

ALL_ADMIN = {"Effect": "Allow", "Action": "admin:*"}
SECRET = {"secretKey": "12345678"}


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    return tmp_path_factory.mktemp("users")


@pytest.fixture(scope="module")
def server(data):
    acl = ",".join(map(":".join, (ADMIN, READER)))
    extensions = "users,temporary-keys,watch,metrics,object-lock"
    with zs3.start(acl=acl, bucket="photos,other", extension=extensions, data_dir=data) as running:
        yield running


@pytest.fixture
def root(server):
    server.reset()
    with contextlib.closing(raw_client(server)) as client:
        client.put("a", b"data").ok()
        yield client


@pytest.fixture
def admin(root):
    return Admin(root)


def assume_role(s3: Client, **fields: str):
    call = sts_call({"Action": "AssumeRole", **fields}, s3.credential)
    return s3.exchange("POST", call.to_message().data)


def session_reader(s3: Client, **fields: str):
    """Return a function that reads an object with new temporary credentials."""
    session = session_of(assume_role(s3, **fields).ok())
    return lambda key="a": s3.using(session).get(key, x_amz_security_token=session[0])


def set_bucket_policy(root: Client, statement: dict) -> None:
    root.on_bucket(
        "PUT", "policy", json.dumps(policy({"Principal": "*"} | statement)).encode()
    ).ok()


# --- Permissions ---


def test_a_user_has_no_permissions_until_a_policy_grants_them(root, admin):
    set_bucket_policy(root, allow("GetObject", "photos/*"))
    alice = admin.add_user("alice")
    assert {alice.get("a").error, alice.put("b").error, alice.service().error} == {"AccessDenied"}
    admin.attach("readonly", user="alice")
    assert alice.get("a").body == b"data"
    assert alice.get("missing").error == "NoSuchKey"
    assert alice.put("b").error == alice.on_bucket("GET").error == "AccessDenied"


def test_a_stored_policy_replaces_a_built_in_policy(admin):
    alice = admin.add_user("alice", built_in="readwrite")
    admin.call("add-canned-policy", policy(allow("GetObject", "photos/*")), name="readwrite").ok()
    alice.get("a").ok()
    assert alice.put("b").error == "AccessDenied"


def test_a_deny_in_a_bucket_policy_applies_to_users(root, admin):
    alice = admin.add_user("alice", built_in="consoleAdmin")
    job = admin.add_service_account("job", "alice")
    set_bucket_policy(root, deny("GetObject", "photos/*") | {"Principal": {"AWS": "alice"}})
    assert {read("a").error for read in (alice.get, job.get, session_reader(job))} == {
        "AccessDenied"
    }
    admin.add_user("bob", built_in="readonly").get("a").ok()
    set_bucket_policy(root, deny("GetObject", "photos/*") | {"Principal": {"AWS": "job"}})
    assert (alice.get("a").status, job.get("a").status) == (200, 403)
    for without_effect, name in ((allow, "alice"), (deny, "missing")):
        document = policy(without_effect("GetObject", "photos/*") | {"Principal": {"AWS": name}})
        assert root.on_bucket("PUT", "policy", json.dumps(document).encode()).status == 501


def test_a_home_folder_limits_every_way_to_reach_objects(root, admin):
    admin.add_user("a*e", *HOME_FOLDER)
    job = admin.add_service_account("job", "a*e")
    job.put("a*e/x").ok()
    assert job.keys("a*e/") == ["a*e/x"]
    denied = job.put("alice/x"), job.put("job/x"), job.copy("a", "a*e/y"), job.on_bucket("GET")
    assert {answer.error for answer in denied} == {"AccessDenied"}
    job.delete_objects(["a", "a*e/x"]).ok()
    assert root.keys() == ["a"]


def test_a_user_learns_only_of_its_own_buckets(admin):
    alice = admin.add_user("alice", allow("*", "photos/*"))
    assert alice.service().texts(".//Name") == ["photos"]
    for bucket in ("other", "missing"):
        assert alice.on_bucket("GET", bucket=bucket).error == "AccessDenied"
        assert alice.unsigned("GET", f"/{bucket}").error == "AccessDenied"
    bob = admin.add_user("bob", allow("ListAllMyBuckets"))
    assert bob.service().texts(".//Name") == ["other", "photos"]


def test_a_user_cannot_change_access_with_acls(root, admin):
    alice = admin.add_user("alice", built_in="readwrite")
    alice.put("b", x_amz_acl="public-read").ok()
    public = {"x-amz-acl": "public-read"}
    assert alice.on_key("PUT", "b", "acl", headers=public).error == "AccessDenied"
    plan = {"x-zs3-plan": "actions=PutObject&acl=public-read"}  # the console asks before it writes
    assert alice.on_key("HEAD", "b", headers=plan).headers["x-zs3-forecast"].startswith("refusal=")
    assert alice.unsigned("GET", "/photos/b").error == "AccessDenied"
    root.on_bucket("PUT", "acl", headers=public).ok()
    assert alice.on_bucket("PUT").error == "BucketAlreadyOwnedByYou"
    alice.unsigned("GET", "/photos").ok()


@pytest.mark.parametrize(
    ("actions", "shown"),
    [
        ("GetObject", set()),
        ("GetObject GetObjectRetention", {"ObjectLockMode", "ObjectLockRetainUntilDate"}),
        ("GetObject GetObjectLegalHold", {"ObjectLockLegalHoldStatus"}),
    ],
)
def test_object_lock_headers_need_their_own_actions(server, admin, actions, shown):
    owner = server.client()
    owner.create_bucket(Bucket="locked", ObjectLockEnabledForBucket=True)
    place = {"Bucket": "locked", "Key": "a"}
    version = owner.put_object(
        **place,
        ObjectLockMode="GOVERNANCE",
        ObjectLockRetainUntilDate=zs3.iso_date(zs3.unix_time() + 3600),
        ObjectLockLegalHoldStatus="ON",
    )["VersionId"]
    admin.add_user("alice", allow(actions))
    s3 = server.client(aws_access_key_id="alice", aws_secret_access_key=keys_of("alice")[2])
    for answer in (s3.get_object(**place), s3.head_object(**place, VersionId=version)):
        assert {name for name in answer if name.startswith("ObjectLock")} == shown


def test_a_group_adds_its_policies_and_a_disabled_group_removes_all(admin):
    alice = admin.add_user("alice", built_in="writeonly")
    admin.call("update-group-members", {"group": "staff", "members": ["alice"]}).ok()
    admin.attach("readonly", group="staff")
    assert (alice.get("a").status, alice.put("b").status) == (200, 200)
    admin.call("set-group-status", group="staff", status="disabled").ok()
    assert (alice.get("a").status, alice.put("b").status) == (403, 403)
    removal = {"group": "staff", "members": ["alice"], "isRemove": True}
    admin.call("update-group-members", removal).ok()
    assert (alice.get("a").status, alice.put("b").status) == (403, 200)


def test_a_service_account_needs_its_own_policy_and_its_parents(admin):
    admin.add_user("alice", allow("GetObject PutObject"))
    job = admin.add_service_account("job", "alice", policy=policy(allow("GetObject DeleteObject")))
    admin.call("update-service-account", {"newName": "Job"}, accessKey="job").ok()
    assert (job.get("a").status, job.put("b").status, job.delete("a").status) == (200, 403, 403)
    assert admin.add_service_account("idle", policy=policy()).get("a").error == "AccessDenied"


def test_a_service_account_expires_with_its_temporary_credentials(server, admin):
    job = admin.add_service_account("job", expiration=zs3.iso_date(zs3.unix_time() + 600))
    read = session_reader(job)
    server.advance(seconds=500)
    assert job.get("a").status == read().status == 200
    server.advance(seconds=101)
    assert (job.get("a").error, read().error) == ("InvalidAccessKeyId", "InvalidToken")


def test_an_imported_statement_that_zs3_cannot_evaluate_fails_closed(data, root):
    unknown = {"StringEquals": {"aws:groups": "staff"}}
    statements = allow("PutObject"), allow("*", **unknown), deny("*", "photos/b", **unknown)
    with changing_accounts(str(data)) as accounts:
        accounts.policies["old"] = policy(*statements)
        accounts.users["alice"] = User(keys_of("alice")[2], ["old", "missing"])
    alice = root.using(keys_of("alice"))
    assert (alice.put("a").status, alice.get("a").status, alice.put("b").status) == (200, 403, 403)


# --- Other ways to use credentials ---


def test_presigned_urls_and_posts_have_the_users_permissions(server, admin):
    admin.add_user("alice", *HOME_FOLDER)
    s3 = server.client(aws_access_key_id="alice", aws_secret_access_key=keys_of("alice")[2])
    assert post_presigned(s3.generate_presigned_post("photos", "alice/x"))[0] == 204
    assert post_presigned(s3.generate_presigned_post("photos", "x"))[0] == 403
    url = s3.generate_presigned_url("get_object", {"Bucket": "photos", "Key": "alice/x"})
    urlopen(url).close()
    admin.call("remove-user", accessKey="alice").ok()
    assert admin.s3.unsigned("GET", url.removeprefix(server.url)).error == "InvalidAccessKeyId"


def test_temporary_credentials_need_the_session_policy_and_the_users(admin):
    alice = admin.add_user("alice", allow("GetObject", "photos/a photos/b"))
    read = session_reader(alice, Policy=json.dumps(policy(allow("*", "photos/a photos/c"))))
    assert [read(key).status for key in "abc"] == [200, 403, 403]
    admin.call("revoke-tokens/builtin", user="alice", fullRevoke="true").ok()
    assert read().error == "InvalidToken"
    assert assume_role(admin.add_user("bob", deny("sts:AssumeRole"))).status == 403


@pytest.mark.parametrize("route", ["remove-user", "set-user-status"])
def test_service_accounts_and_temporary_credentials_stop_with_their_user(admin, route):
    alice = admin.add_user("alice", built_in="readonly")
    job = admin.add_service_account("job", "alice")
    reads = [job.get, session_reader(alice), session_reader(job)]
    assert {read("a").status for read in reads} == {200}
    admin.call(route, accessKey="alice", status="disabled").ok()
    assert 200 not in {read("a").status for read in (alice.get, *reads)}
    admin.add_user("alice", built_in="readonly").get("a").ok()
    assert {read("a").status == 200 for read in reads} == {route == "set-user-status"}


def test_a_listener_needs_its_action_and_stops_with_its_user(root, admin):
    query = "events=s3%3AObjectCreated%3A%2A&prefix=&suffix="
    assert admin.add_user("bob", *HOME_FOLDER).on_bucket("GET", query).error == "AccessDenied"
    alice = admin.add_user("alice", allow("ListBucket ListenBucketNotification", "photos"))
    with contextlib.closing(http.client.HTTPConnection(root.host, timeout=30)) as connection:
        headers = alice.signed_head("GET", "/photos", query)
        connection.request("GET", f"/photos?{query}", headers=headers)
        response = connection.getresponse()
        root.put("first", x_amz_meta_a="PRIVATE").ok()
        line = response.readline()
        assert b'"first"' in line and b"PRIVATE" not in line
        admin.call("remove-user", accessKey="alice").ok()
        root.put("second").ok()
        assert response.read().strip() == b""


@pytest.mark.parametrize(("name", "status"), [("diagnostics", 200), ("readwrite", 403)])
def test_metrics_and_server_info_need_minios_actions(admin, name, status):
    alice = admin.add_user("alice", built_in=name)
    headers = basic_authorization(alice.credential)
    assert alice.unsigned("GET", "/minio/v2/metrics/node", headers).status == status
    assert Admin(alice).call("info").status == status


def test_any_credentials_does_not_make_a_user_an_admin():
    with zs3.start(bucket="photos", extension="users", any_credentials=True) as server:
        alice = Admin(raw_client(server)).add_user("alice")
        assert alice.put("a").error == "AccessDenied"
        alice.using(keys_of("made-up")).put("a").ok()


# --- The admin API ---


@pytest.mark.parametrize(
    ("statements", "status"),
    [
        ([ALL_ADMIN, allow("*")], 200),
        ([ALL_ADMIN], 403),
        ([allow("*"), allow("admin:CreateUser")], 403),
        ([allow("!DeleteBucket")], 403),
        ([ALL_ADMIN, allow("*", "photos*")], 403),
        ([ALL_ADMIN, allow("*"), deny("GetObject", "other/*")], 403),
        ([ALL_ADMIN, allow("*", IpAddress={"aws:SourceIp": "127.0.0.1"})], 403),
    ],
)
def test_only_a_client_that_has_everything_can_grant_anything(admin, statements, status):
    alice = admin.add_user("alice", *statements)
    job = admin.add_service_account("job", policy=policy(*statements))
    for client in (alice, job):
        assert Admin(client).call("add-user", SECRET, accessKey="bob").status == status
        assert client.request("GET", "/_zs3/status").status == status


def test_credentials_that_expire_cannot_create_lasting_credentials(admin):
    job = admin.add_service_account("job", expiration="2133-01-01T00:00:00.123456789+02:00")
    assert Admin(job).call("add-service-account", {}).error == "AccessDenied"
    session = session_of(assume_role(admin.add_user("alice", built_in="consoleAdmin")).ok())
    headers = MC_HEADERS | {"x-amz-security-token": session[0]}
    path = "/minio/admin/v3/add-service-account"
    assert job.using(session).request("PUT", path, headers=headers).error == "AccessDenied"


def test_the_signature_must_cover_the_query_and_the_body(root):
    path = "/minio/admin/v3/update-group-members"
    body = b'{"group": "staff"}'
    date = zs3.http_date(int(zs3.unix_time()))
    proof = hmac.digest(ADMIN[2].encode(), f"PUT\n\n\n{date}\n{path}".encode(), "sha1")
    version_2 = {
        "date": date,
        "authorization": f"AWS {ADMIN[1]}:{base64.b64encode(proof).decode()}",
    }
    for headers in (version_2, root.signed_head("PUT", path, payload="UNSIGNED-PAYLOAD")):
        answer = root.unsigned("PUT", path, MC_HEADERS | headers, body)
        assert "Use Signature Version 4" in answer.text("Message")


BAD_POLICIES = [
    b"{", b"[]", b"\xff", b"[" * 5000, b'{"Version": "2012-10-17", "Id": "\\ud800"}',
    b'{"Version": "2012-10-17", "Statement": [], "Statement": []}', {}, policy(5),
    policy(deny("getobject")), policy(deny("PutObjectAcl")), policy(allow("* admin:*")),
    policy(deny("*", "${aws:Username}/*")), policy(deny("*") | {"Resource": "photos/*"}),
    policy(allow("*") | {"Conditions": {}}), policy(allow("*", StringEquals={})),
    policy(allow("*", StringEquals={"aws:groups": "a"})), policy(allow("*", "a" * 20480)),
]  # fmt: skip
BAD_NAMES = ("", "ab", "a" * 129, "a,b", "a b", "a\nb", "a=b", "job", READER[1])
BAD_CALLS = [
    *(("add-canned-policy", body, {"name": "alice"}) for body in BAD_POLICIES),
    *(("add-user", SECRET, {"accessKey": name}) for name in BAD_NAMES),
    *(("add-user", {"secretKey": key}, {"accessKey": "bob"}) for key in ("a" * 7, "a" * 257, 1)),
    ("add-user", SECRET | {"status": "paused"}, {"accessKey": "alice"}),
    ("add-service-account", {"accessKey": "alice"}, {}),
    ("add-service-account", {"targetUser": "job"}, {}),
    ("add-service-account", {"targetUser": READER[1]}, {}),
    ("add-service-account", {"expiration": "2020-01-01T00:00:00Z"}, {}),
    ("add-service-account", {"expiration": "9999-12-31T23:59:59-10:00"}, {}),
    ("add-service-account", {"policy": {"Statement": []}}, {}),
    ("add-service-account", {"policy": []}, {}),
    ("update-service-account", {"newName": "new", "newStatus": "?"}, {"accessKey": "job"}),
    ("update-group-members", {"group": "staff", "members": ["alice", "missing"]}, {}),
    ("idp/builtin/policy/attach", {"user": "alice", "policies": ["readwrite", "missing"]}, {}),
    ("remove-canned-policy", b"", {"name": "alice"}),
    ("remove-canned-policy", b"", {"name": "readonly"}),
    ("remove-user", b"", {}),
]


def test_a_bad_request_gets_an_error_and_changes_nothing(data, admin):
    admin.add_user("alice", allow("GetObject"))
    admin.add_service_account("job", "alice")
    before = read_accounts(str(data))
    for route, body, query in BAD_CALLS:
        assert admin.call(route, body, **query).status in (400, 404), (route, body, query)
    assert read_accounts(str(data)) == before


def test_values_at_the_limits_are_accepted(admin):
    for name, secret in (("abc", "a" * 8), ("a" * 128, "é" * 256)):
        admin.call("add-user", {"secretKey": secret}, accessKey=name).ok()
        assert admin.s3.using(("", name, secret)).get("a").error == "AccessDenied"
    large = policy(allow("*", "a" * 20_300))
    admin.add_service_account("job", policy=large)
    assert json.loads(admin.read("info-service-account", accessKey="job")["policy"]) == large


def test_other_admin_requests_are_rejected_by_name(root):
    answer = root.request("POST", "/minio/admin/v3/service", "action=stop", headers=MC_HEADERS)
    assert answer.error == "NotImplemented"
    assert "service" in answer.text("Message")
