"""The permission checks that extensions and commands add to the server's own."""

import contextlib
import json

import pytest

import zs3
from support.boto import raw_client
from support.client import head_bytes
from support.sessions import assume_role
from support.signatures import basic_authorization
from support.users import Admin, allow, deny, keys_of, policy
from zs3_tools.commands._command_line import admin_client

EXTENSIONS = "users,temporary-keys,metrics,object-lock,watch,usage"


@contextlib.contextmanager
def serving(**options):
    with (
        zs3.start(bucket="photos", **options) as server,
        contextlib.closing(raw_client(server)) as root,
    ):
        yield root


@pytest.fixture(scope="module")
def root():
    with serving(
        extension=EXTENSIONS, quota="photos=1G", public_read="photos", cors_origin="*"
    ) as root:
        yield root


@pytest.fixture
def user(root):
    """A function that gives the user `app` these statements, and returns a client."""
    with contextlib.ExitStack() as stack:
        yield lambda *statements, **more: stack.enter_context(
            contextlib.closing(Admin(root).add_user("app", *statements, **more))
        )


@pytest.fixture
def aws():
    with serving(extension="aws") as root:
        yield root


def put_policy(s3, statement):
    text = json.dumps(policy(statement | {"Principal": "*"}))
    s3.on_bucket("PUT", "policy", text.encode()).ok()


# --- The server's own paths ---


def test_the_default_credentials_open_no_own_path_at_a_public_host_name(root):
    for host, status in ("localhost", 200), ("example.com", 403):
        headers = basic_authorization(root.credential) | {"host": host}
        assert root.unsigned("GET", "/_zs3/metrics", headers).status == status
        assert root.request("GET", "/minio/admin/v3/info", headers={"host": host}).status == status


def test_the_metrics_can_only_be_read_and_never_from_another_origin(root):
    headers = basic_authorization(root.credential) | {"origin": "https://a.test"}
    assert root.unsigned("PUT", "/_zs3/metrics", headers).status == 404
    answer = root.unsigned("GET", "/_zs3/metrics", headers).ok()
    assert "access-control-allow-origin" not in answer.headers


def test_an_admin_request_needs_its_own_method(root, user):
    app = user(allow("*"))
    assert root.request("GET", "/minio/admin/v3/remove-user", "accessKey=app").status == 405
    app.on_bucket("GET").ok()


def test_a_command_signs_only_as_an_admin_of_all_buckets():
    assert admin_client.find_admin("admin@bucket:LIMITED:secret,admin:ROOT:secret").access == "ROOT"


# --- Users ---


def test_a_service_account_creates_accounts_for_its_parent(root, user):
    user(built_in="consoleAdmin")
    with contextlib.closing(Admin(root).add_service_account("first", "app")) as first:
        Admin(first).add_service_account("second").close()
    assert Admin(root).read("info-service-account", accessKey="second")["parentUser"] == "app"


def test_the_session_of_a_service_account_has_its_users_name(root, user):
    user(allow("*"))
    at_home = policy(allow("PutObject", "photos/${aws:username}/*"))
    with (
        contextlib.closing(Admin(root).add_service_account("job", "app")) as job,
        contextlib.closing(assume_role(job, at_home)) as session,
    ):
        assert [session.put(key).status for key in ("app/a", "job/a")] == [200, 403]


@pytest.mark.parametrize(("more", "status"), [("", 403), ("PutBucketVersioning", 200)])
def test_a_user_needs_the_permission_for_versioning_to_create_a_locked_bucket(user, more, status):
    app = user(allow(f"CreateBucket PutBucketObjectLockConfiguration {more}"))
    headers = {"x-amz-bucket-object-lock-enabled": "true"}
    assert app.request("PUT", "/locked", headers=headers).status == status


def test_an_access_key_can_have_non_ascii_letters(root):
    Admin(root).add_user("zoé", built_in="readwrite").close()
    _, access, secret = keys_of("zoé")
    for encoding in "utf-8", "latin-1":
        spelled = access.encode(encoding).decode("latin-1")
        with contextlib.closing(root.using(("", spelled, secret))) as s3:
            s3.on_bucket("GET").ok()


@pytest.mark.parametrize(
    ("action", "status"), [("ListenBucketNotification", 403), ("ListenNotification", 200)]
)
def test_listening_to_all_buckets_is_an_action_of_its_own(user, action, status):
    app = user(allow(f"ListAllMyBuckets ListBucket {action}"))
    query = "events=s3%3AObjectCreated%3A%2A"
    with app.connect() as connection:
        connection.send(head_bytes("GET", f"/?{query}", app.signed_head("GET", "/", query)))
        assert int(connection.file.readline().split()[1]) == status


def test_an_anonymous_client_does_not_see_a_quota(root):
    console = {"x-zs3-permissions": ""}
    signed = root.on_bucket("GET", headers=console).ok()
    anonymous = root.unsigned("GET", "/photos", console).ok()
    assert [any("quota" in name for name in each.headers) for each in (signed, anonymous)] == [
        True,
        False,
    ]


# --- The extension aws ---


@pytest.mark.parametrize(
    "denial",
    [
        deny("PutObjectAcl", "photos/*"),
        deny("PutObject", "photos/*", Null={"s3:x-amz-acl": "false"}),
    ],
)
def test_an_upload_with_grants_is_authorized_with_its_acl(aws, denial):
    put_policy(aws, denial)
    aws.put("plain").ok()
    assert aws.put("shared", x_amz_grant_read=f'id="{"0" * 64}"').error == "AccessDenied"


def test_the_attributes_of_an_object_need_the_permission_to_read_it(aws):
    put_policy(aws, deny("GetObject", "photos/*"))
    headers = {"x-amz-object-attributes": "ETag"}
    assert aws.on_key("GET", "missing", "attributes", headers=headers).error == "AccessDenied"


def test_an_expected_owner_needs_an_existing_bucket_except_in_CreateBucket(aws):
    owner = {"x-amz-expected-bucket-owner": "1" * 12}
    assert aws.request("GET", "/new", headers=owner).error == "NoSuchBucket"
    aws.request("PUT", "/new", headers=owner).ok()
