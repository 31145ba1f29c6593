"""What the keys of `zs3 users add` can and cannot do, and what their route accepts."""

import contextlib
import json

import pytest

import zs3
from fuzz.messages import Scene, sign
from fuzz.rounds import Sender
from releases import RELEASES
from support.access_matrix import (
    WITHOUT_MIRROR,
    EncodedCall,
    form_call,
    is_denied,
    samples_of,
    tables_of,
    with_parameter,
)
from support.boto import raw_client
from support.checksums import md5_base64
from support.client import Client, tagging
from support.presets import USERS_PATH, add_key, request_key, stored_keys
from support.releases import copy_extensions, released
from support.servers import Server
from support.sessions import assume_role
from support.signatures import ADMIN
from support.users import Admin, allow, deny, policy

PRESETS = ("read-write", "read-only", "append-only", "append-only-object-lock")
VERSIONING = "<VersioningConfiguration><Status>{}</Status></VersioningConfiguration>"
ROLES = "admin:root:root-secret,writer:wim:wim-secret"


@pytest.fixture(scope="module")
def server():
    with zs3.start(extension="users,temporary-keys,object-lock", acl=ROLES) as running:
        yield running


@pytest.fixture
def root(server):
    server.reset()
    return raw_client(server)


def set_versioning(root, state, bucket="photos"):
    root.on_bucket("PUT", "versioning", VERSIONING.format(state).encode(), bucket=bucket).ok()


def problems(root):
    return json.loads(root.request("GET", "/_zs3/status").ok().body)["accounts"]["problems"]


def everything_of(root):
    return stored_keys(root), root.service().ok().texts("Buckets/Bucket/Name")


# --- Every operation ---

IN_BUCKET = {
    "GetBucketCors", "GetBucketLocation", "GetBucketVersioning", "HeadBucket", "CreateBucket",
}  # fmt: skip
READS = {
    "GetObject", "HeadObject", "GetObjectAttributes", "GetObjectTagging", "GetObjectAcl",
    "ListObjectAnnotations",
}  # fmt: skip
LISTS = {"ListObjects", "ListObjectsV2", "ListObjectVersions", "GetBucketUsage"}
WRITES = {  # the sample of DeleteObjects names a version, so it counts as denied
    "PutObject", "PostObject", "CopyObject", "DeleteObject", "ListParts",
    "CreateMultipartUpload", "UploadPart", "UploadPartCopy", "CompleteMultipartUpload",
    "AbortMultipartUpload", "ListMultipartUploads", "PutObjectAcl",
}  # fmt: skip
LOCKS = {"GetObjectLockConfiguration", "GetObjectRetention", "PutObjectRetention"}
OPERATIONS = {
    "read-only": IN_BUCKET | READS | LISTS,
    "append-only": IN_BUCKET | READS | LISTS | WRITES,
    "append-only-object-lock": IN_BUCKET | READS | LISTS | WRITES | LOCKS,
    "read-write": IN_BUCKET | READS | LISTS | WRITES | {"PutObjectTagging", "DeleteObjectTagging"},
}


def protected_state(s3, version):
    """Return the bucket's configuration, and the ACL of a version."""
    names = ("acl", "object-lock", "ownershipControls", "policy", "tagging", "versioning")
    answers = [s3.on_bucket("GET", name) for name in names]
    answers.append(s3.on_key("GET", "k", {"acl": "", "versionId": version}).ok())
    return [answer.body if answer.status == 200 else answer.error for answer in answers]


def allowed_operations(root, credential, bucket):
    """Send every route's samples, also for a version, and return which were not denied."""
    s3 = Client(root.ports, bucket, root.credential)
    version = s3.put("k", b"k").ok().headers["x-amz-version-id"]
    names = {"BUCKET": bucket, "VERSION": version, "UPLOAD": s3.create_upload("parts"), "ETAG": "0"}
    allowed = set()
    before = protected_state(s3, version)
    with contextlib.closing(Sender(root.ports[0])) as sender:
        for route, sample in samples_of(tables_of(*WITHOUT_MIRROR)):
            has_versions = route.resource == zs3.OBJECT and "versionId" not in sample.line
            for each in [sample, *[with_parameter(sample, "versionId=VERSION")] * has_versions]:
                call = EncodedCall.of(each, Scene(names))
                if call.body:
                    call.headers["content-md5"] = md5_base64(call.body)
                if call.method == "FORM":
                    call = form_call(call, credential)
                else:
                    sign(call, credential)
                answer = sender.send(call.to_message())
                assert answer.status != 500
                is_malformed = each is not sample and answer.status in (400, 501)
                if route.resource != zs3.SERVICE and not (is_denied(answer) or is_malformed):
                    allowed.add(route.name)
    assert s3.get("k", {"versionId": version}).ok().body == b"k"
    assert protected_state(s3, version) == before
    for key in s3.keys(""):
        assert s3.unsigned("GET", f"/{bucket}/{key}").status == 403
    return allowed


@pytest.mark.heavy
@pytest.mark.parametrize("preset", PRESETS)
def test_a_key_and_its_sessions_get_exactly_the_operations_of_their_preset(preset):
    with zs3.start(extension=",".join(WITHOUT_MIRROR), bucket="photos,photos-2") as server:
        root = raw_client(server)
        for bucket in ("photos", "photos-2"):
            set_versioning(root, "Enabled", bucket)
        app = add_key(root, "app", preset=preset)
        narrow = add_key(root, "narrow", preset=preset, prefix="team")
        for key in (app, assume_role(app, policy(allow("*")))):
            assert allowed_operations(root, key.credential, "photos") == OPERATIONS[preset]
            assert allowed_operations(root, key.credential, "photos-2") == set()
        on_bucket = OPERATIONS[preset] & (IN_BUCKET | {"GetObjectLockConfiguration"})
        assert allowed_operations(root, narrow.credential, "photos") == on_bucket
        assert app.service().texts("Buckets/Bucket/Name") == ["photos"]


# --- Versions, ACLs and locks ---


@pytest.mark.parametrize("preset", ["read-write", "append-only"])
def test_a_key_deletes_objects_but_neither_versions_nor_delete_markers(root, preset):
    app = add_key(root, "app", preset=preset)
    root.put("old", b"old").ok()
    set_versioning(root, "Enabled")
    first = app.put("cat", b"first").ok().headers["x-amz-version-id"]
    app.put("cat", b"second").ok()
    marker = app.delete("cat").ok().headers["x-amz-version-id"]
    before = root.on_bucket("GET", "versions").ok().body
    for key, version in (("cat", first), ("cat", marker), ("old", "null")):
        named = {"versionId": version}
        assert app.on_key("DELETE", key, named).error == "AccessDenied"
        assert app.on_key("PUT", key, named | {"tagging": ""}, tagging([])).error == "AccessDenied"
        batch = (
            f"<Delete><Object><Key>{key}</Key><VersionId>{version}</VersionId></Object></Delete>"
        )
        digest = {"content-md5": md5_base64(batch.encode())}
        assert is_denied(app.on_bucket("POST", "delete", batch.encode(), digest))
    assert root.on_bucket("GET", "versions").ok().body == before
    assert app.get("cat", {"versionId": first}).ok().body == b"first"


def test_a_key_deletes_objects_in_a_bucket_without_versioning(root):
    app = add_key(root, "app")
    for key in ("a", "b"):
        app.put(key).ok()
    app.delete("a").ok()
    app.delete_objects(["b"]).ok()
    assert root.keys() == []


def acl_with(client, key, group, permission):
    """Return an object's ACL with one more grant."""
    grantee = zs3.xml(URI=f"http://acs.amazonaws.com/groups/global/{group}")
    grant = zs3.GRANT.format("Group", grantee, permission).encode()
    end = b"</AccessControlList>"
    return client.on_key("GET", key, "acl").ok().body.replace(end, grant + end)


def test_with_the_aws_extension_a_key_stores_no_grant():
    with zs3.start(extension="users,aws", acl=ROLES) as server:
        root = raw_client(server)
        app = add_key(root, "app")
        root.on_bucket("DELETE", "ownershipControls").ok()
        root.on_bucket("DELETE", "publicAccessBlock").ok()
        app.put("k").ok()
        private = app.on_key("GET", "k", "acl").ok().body
        app.on_key("PUT", "k", "acl", private).ok()
        for group, permission in (("AllUsers", "WRITE_ACP"), ("AuthenticatedUsers", "READ")):
            document = acl_with(app, "k", group, permission)
            assert app.on_key("PUT", "k", "acl", document).status == 400
        everyone = 'uri="http://acs.amazonaws.com/groups/global/AllUsers"'
        for headers in ({"x-amz-acl": "authenticated-read"}, {"x-amz-grant-read-acp": everyone}):
            assert app.on_key("PUT", "k", "acl", headers=headers).status == 403
            assert app.on_key("PUT", "k", headers=headers).status == 403
        assert root.on_key("GET", "k", "acl").body == private
        root.on_key("PUT", "k", "acl", document).ok()


def test_a_key_cannot_publish_an_object(root):
    app = add_key(root, "app")
    public = {"x_amz_acl": "public-read"}
    app.put("put", **public).ok()
    app.copy("put", "copy", **public).ok()
    app.multipart("parts", [b"a"], **public).ok()
    app.put("grant", x_amz_grant_read='uri="http://acs.amazonaws.com/groups/global/AllUsers"')
    assert app.on_key("PUT", "put", "acl", headers={"x-amz-acl": "public-read"}).status == 403
    assert app.on_key("PUT", "put", "acl", acl_with(app, "put", "AllUsers", "READ")).status == 403
    for key in ("put", "copy", "parts", "grant"):
        assert app.unsigned("GET", f"/photos/{key}").status == 403


def test_a_key_cannot_lock_an_object(root):
    root.on_bucket("PUT", headers={"x-amz-bucket-object-lock-enabled": "true"}).ok()
    app = add_key(root, "app", preset="append-only")
    digest = {"content_md5": md5_base64(b"")}
    retention = {"mode": "COMPLIANCE", "retain_until_date": "2133-01-01T00:00:00Z"}
    for lock in (retention, {"legal_hold": "ON"}):
        headers = {f"x_amz_object_lock_{name}": value for name, value in lock.items()}
        assert app.put("k", **digest, **headers).error == "AccessDenied"
    app.put("k", **digest).ok()


def retention(mode, year):
    fields = zs3.xml(Mode=mode, RetainUntilDate=f"{year}-01-01T00:00:00Z") if mode else ""
    return f"<Retention>{fields}</Retention>".encode()


@pytest.mark.parametrize("mode", ["GOVERNANCE", "COMPLIANCE"])
def test_with_object_lock_a_key_extends_retention_but_never_shortens_it(root, mode):
    laptop = add_key(root, "laptop", preset="append-only-object-lock")
    assert laptop.on_bucket("GET", "object-lock").text("ObjectLockEnabled") == "Enabled"
    lock = {"x_amz_object_lock_mode": mode, "content_md5": md5_base64(b"")}
    answer = laptop.put("k", x_amz_object_lock_retain_until_date="2133-01-01T00:00:00Z", **lock)
    version = {"versionId": answer.ok().headers["x-amz-version-id"]}

    def set_retention(body, **headers):
        headers["content-md5"] = md5_base64(body)
        return laptop.on_key("PUT", "k", version | {"retention": ""}, body, headers)

    set_retention(retention(mode, 2134)).ok()
    for bypass in ({}, {"x-amz-bypass-governance-retention": "true"}):
        for body in (retention(mode, 2133), retention("", 0)):
            assert set_retention(body, **bypass).error == "AccessDenied"
        assert laptop.on_key("DELETE", "k", version, headers=bypass).error == "AccessDenied"
    assert laptop.on_key("GET", "k", "retention").text("RetainUntilDate").startswith("2134")


def test_object_lock_reaches_an_existing_bucket_and_keeps_a_default_retention(root):
    root.on_bucket("PUT").ok()
    answer = request_key(root, "first", preset="append-only-object-lock").ok()
    assert json.loads(answer.body)["locked_buckets"] == ["photos"]
    rule = zs3.xml(DefaultRetention=zs3.xml(Mode="GOVERNANCE", Days=3))
    fields = zs3.xml(ObjectLockEnabled="Enabled", Rule=rule)
    body = f"<ObjectLockConfiguration>{fields}</ObjectLockConfiguration>".encode()
    root.on_bucket("PUT", "object-lock", body, {"content-md5": md5_base64(body)}).ok()
    second = add_key(root, "second", preset="append-only-object-lock")
    assert second.on_bucket("GET", "object-lock").text("Rule/DefaultRetention/Days") == "3"


# --- The rights that a preset implies ---

EVERY_IMPLIED_RIGHT = {"read ACL", "set ACL", "version attributes", "head", "create"}


def implied_rights(root, client, key="team/cat"):
    """Return which of the requests that no preset's policy allows get through."""
    set_versioning(root, "Enabled")
    version = {"versionId": root.put(key).ok().headers["x-amz-version-id"]}
    size = {"x-amz-object-attributes": "ObjectSize"}
    answers = {
        "read ACL": client.on_key("GET", key, "acl"),
        "set ACL": client.on_key("PUT", key, "acl", root.on_key("GET", key, "acl").body),
        "version attributes": client.on_key("GET", key, version | {"attributes": ""}, b"", size),
        "head": client.on_bucket("HEAD"),
        "create": client.on_bucket("PUT"),
    }
    assert {answer.status for answer in answers.values()} <= {200, 403, 409}
    return {name for name, answer in answers.items() if answer.status != 403}


def test_implied_rights_reach_as_far_as_the_preset(root):
    app = add_key(root, "app", prefix="team")
    assert implied_rights(root, app) == EVERY_IMPLIED_RIGHT
    assert implied_rights(root, app, "other/cat") == {"head", "create"}
    viewer = add_key(root, "viewer", preset="read-only", prefix="team")
    assert implied_rights(root, viewer) == EVERY_IMPLIED_RIGHT - {"set ACL"}
    assert implied_rights(root, add_key(root, "stranger", buckets=["videos"])) == set()
    assert (
        implied_rights(root, Admin(root).add_service_account("job", "app")) == EVERY_IMPLIED_RIGHT
    )


def test_a_policy_that_somebody_wrote_implies_nothing(root):
    app = add_key(root, "app", prefix="team")
    admin = Admin(root)
    statements = [allow("GetObject PutObject", "photos/*"), allow("GetBucketLocation", "photos")]
    written = admin.add_user("written", *statements)
    job = admin.add_service_account("job", "app", policy=policy(*statements))
    for client in (written, job, assume_role(app, policy(*statements))):
        assert implied_rights(root, client) == set()
    both = add_key(root, "both", buckets=["videos"])
    admin.attach("both-read-write,written", user="both")
    assert implied_rights(root, both) == set()


@pytest.mark.parametrize(
    ("action", "lost"),
    [
        ("GetObject", {"read ACL", "version attributes"}),
        ("PutObject", {"set ACL"}),
        ("GetBucketPolicy", {"read ACL"}),
        ("GetObjectVersionAttributes", {"version attributes"}),
        ("ListBucket", {"head"}),
        ("CreateBucket", {"create"}),
    ],
)
def test_a_deny_cancels_an_implied_right(root, action, lost):
    app = add_key(root, "app", prefix="team")
    Admin(root).call("add-canned-policy", policy(deny(action)), name="limit").ok()
    Admin(root).attach("app-read-write,limit", user="app")
    assert implied_rights(root, app) == EVERY_IMPLIED_RIGHT - lost


@pytest.mark.heavy
def test_this_release_reads_the_keys_of_1_11(tmp_path):
    copy_extensions("1.11.0", tmp_path / "tools")
    script = tmp_path / "zs3.py"
    script.write_bytes(released("zs3.py", RELEASES["1.11.0"]))
    options = ("--extension=users,object-lock", f"--acl={':'.join(ADMIN)}")
    data = tmp_path / "data"
    with Server(*options, data=data, script=script) as earlier:
        credentials = [
            add_key(earlier.client(), each, preset=each).credential for each in PRESETS[:3]
        ]
        described = stored_keys(earlier.client())
        assert implied_rights(
            earlier.client("photos"), earlier.client("photos", credentials[0])
        ) == {"head"}
    with Server(*options, data=data) as current:
        root = current.client("photos")
        for preset, key in described.items():  # each key is named after its preset
            key.update(expires=None, scope={"preset": preset, "buckets": ["photos"], "prefix": ""})
        assert stored_keys(root) == described
        for credential in credentials:
            assert implied_rights(root, root.using(credential)) >= EVERY_IMPLIED_RIGHT - {"set ACL"}


def test_a_key_neither_resets_its_bucket_nor_creates_it_again(root):
    app = add_key(root, "app")
    root.on_bucket("PUT", "acl", headers={"x-amz-acl": "public-read"}).ok()
    assert app.on_bucket("PUT", headers={"x-amz-acl": "private"}).error == "BucketAlreadyOwnedByYou"
    assert app.unsigned("GET", "/photos").status == 200
    root.on_bucket("DELETE").ok()
    assert app.on_bucket("PUT").error == "AccessDenied"
    assert root.service().texts("Buckets/Bucket/Name") == []


# --- Prefixes ---


@pytest.mark.parametrize("folder", ["team", "a/b", "[a-z]", "$a{b}", "my tëam+%41", 'a"\\<b>'])
def test_a_prefix_covers_exactly_its_folder(root, folder):
    app = add_key(root, "app", prefix=folder)
    app.put(f"{folder}/cat").ok()
    assert app.keys(f"{folder}/") == [f"{folder}/cat"]
    assert stored_keys(root)["app"]["permissions"] == f"read and write photos/{folder}/"
    for key in (folder, f"{folder}-2/cat", f"/{folder}/*", f"x/{folder}/cat", "b/cat"):
        assert app.put(key).error == "AccessDenied", key
    for query in ({}, {"prefix": ""}, {"prefix": folder}, {"prefix": "b/"}):
        grouped = ({name: "", "delimiter": "/"} for name in ("versions", "uploads"))
        for kind in ({}, {"list-type": 2}, *grouped):
            assert app.on_bucket("GET", query | kind).error == "AccessDenied"


def test_copies_uploads_and_batches_stay_within_the_prefix(root):
    app = add_key(root, "app", prefix="team/")
    root.put("other/secret", b"secret").ok()
    foreign = root.create_upload("other/film")
    own = app.create_upload("team/film")
    assert app.copy("other/secret", "team/copy").error == "AccessDenied"
    source = {"x_amz_copy_source": "photos/other/secret"}
    assert app.put_part("team/film", own, 1, **source).error == "AccessDenied"
    assert app.put_part("team/film", foreign, 1).error == "NoSuchUpload"
    app.on_key("DELETE", "team/film", {"uploadId": foreign})
    app.delete_objects(["other/secret", "team/../other/secret"])
    assert b"other/secret" not in app.on_bucket("GET", {"prefix": "team/../other/"}).body
    uploads = app.on_bucket("GET", {"uploads": "", "prefix": "team/"}).ok()
    assert uploads.texts("Upload/Key") == ["team/film"]
    assert root.keys() == ["other/secret"]
    root.put_part("other/film", foreign, 1).ok()


# --- The route ---


@pytest.mark.parametrize(
    "fields",
    [
        *({"prefix": text} for text in ("", "/", "/a", "a//b", "a/..", "a\n", "a" * 1024, 0, [])),
        *({"prefix": text} for text in ("*", "a?", "${aws:username}")),
        *({"buckets": names} for names in ([], ["*"], ["new", "pho?os"], ["a/b"], "photos", [1])),
        *({"access_key": name} for name in ("", "ab", "a b", "a*b", "$(id)", "app\n", "a" * 65)),
        *({"access_key": name} for name in ("root", "wim", "taken", "job")),
        {"preset": "admin"},
        {"preset": None},
        *({"secret_key": text} for text in ("", "7-chars", "a" * 257, "new\nline", 12345678)),
        {"prefixes": ["a"]},
        {"buckets": [f"bucket-{number}" for number in range(1000)]},
    ],
    ids=lambda fields: ascii(fields)[:40],
)
def test_a_bad_request_is_explained_and_changes_nothing(root, fields):
    taken = add_key(root, "taken", buckets=["old"])
    Admin(root).add_service_account("job", "taken")
    before = everything_of(root)
    assert request_key(root, "app", **fields).error == "InvalidArgument"
    assert everything_of(root) == before
    taken.on_bucket("GET", bucket="old").ok()


def test_only_an_admin_may_use_the_route(root):
    app = add_key(root, "app")
    writer = root.using(("writer", "wim", "wim-secret"))
    for client in (app, writer, assume_role(root)):
        assert request_key(client, "new").error == "AccessDenied"
        for method in ("GET", "PUT", "DELETE"):
            query = {"accessKey": "app", "status": "disabled"}
            assert client.request(method, USERS_PATH, query).error == "AccessDenied"
    assert root.unsigned("GET", USERS_PATH).status == 403
    assert root.request("HEAD", USERS_PATH).status == 405
    add_key(Admin(root).add_user("boss", built_in="consoleAdmin"), "new").put("k").ok()


def test_a_policy_with_the_same_name_is_neither_replaced_nor_removed(root):
    admin = Admin(root)
    own = policy(allow("*", "payroll/*"))
    admin.call("add-canned-policy", own, name="app-read-write").ok()
    before = admin.read("list-canned-policies")
    add_key(root, "app").put("k").ok()
    assert admin.read("list-users")["app"]["policyName"] == "app-read-write-2"
    root.request("DELETE", USERS_PATH, {"accessKey": "app"}).ok()
    assert admin.read("list-canned-policies") == before


def test_removing_a_user_keeps_a_policy_that_others_have(root):
    add_key(root, "app")
    other = Admin(root).add_user("other", built_in="app-read-write")
    root.request("DELETE", USERS_PATH, {"accessKey": "app"}).ok()
    other.put("k").ok()


def test_a_removed_key_stops_at_once_with_its_sessions_and_service_accounts(root):
    app = add_key(root, "app")
    clients = [app, assume_role(app), Admin(root).add_service_account("job", "app")]
    for client in clients:
        client.put("k").ok()
    answer = root.request("DELETE", USERS_PATH, {"accessKey": "app"}).ok()
    assert json.loads(answer.body) == {"removed": ["app", "job"]}
    add_key(root, "app")
    assert all(client.get("k").status in (400, 403) for client in clients)


def test_an_edited_policy_is_no_longer_described_as_a_preset(root):
    add_key(root, "app", preset="append-only")
    edited = stored_keys(root)["app"]["policy"]
    del edited["Statement"][-1]
    Admin(root).call("add-canned-policy", edited, name="app-append-only").ok()
    words = stored_keys(root)["app"]["permissions"]
    assert words == "do what the policy app-append-only allows"


def test_append_only_enables_versioning_and_the_status_warns_while_it_is_suspended(root):
    root.on_bucket("PUT").ok()
    set_versioning(root, "Suspended")
    laptop = add_key(root, "laptop", preset="append-only")
    add_key(root, "app")
    assert laptop.on_bucket("GET", "versioning").text("Status") == "Enabled"
    assert problems(root) == []
    set_versioning(root, "Suspended")
    [problem] = problems(root)
    assert "the bucket photos" in problem and ": laptop." in problem
    root.put("pack", b"good").ok()
    for response in laptop.put("pack"), laptop.delete("pack"), laptop.copy("pack", "pack2"):
        assert "append-only" in response.text("Message")
    assert root.get("pack").body == b"good"
    root.request("PUT", USERS_PATH, {"accessKey": "laptop", "status": "disabled"}).ok()
    assert problems(root) == []


def test_the_mirror_gets_a_new_bucket_and_its_versioning():
    with zs3.start(acl="admin:target:target-secret") as target:
        url = target.url.replace("//", "//target:target-secret@")
        with zs3.start(extension="users,mirror", mirror=url, mirror_configuration=True) as source:
            add_key(raw_client(source), "laptop", preset="append-only")
            assert "versioning" in str(raw_client(target).keys())
