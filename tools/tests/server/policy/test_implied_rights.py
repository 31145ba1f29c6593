"""A right that a preset implies exists exactly where its source action is allowed.

For a long run, set IMPLIED_CASES=500. IMPLIED_RELEASE=226fe32 tests that commit instead."""

import contextlib
import json
import os
import random
from collections import Counter

import pytest

import zs3
from support.access_matrix import WITHOUT_MIRROR, tables_of
from support.boto import raw_client
from support.client import Client
from support.commands import ZS3, started
from support.minio_policies import VERSIONING
from support.presets import add_key
from support.public_buckets import publish_as_1_21
from support.real_minio import released_command
from support.sessions import assume_role
from support.users import Admin, allow, deny, policy
from zs3_tools._minio.policy.presets import PRESETS
from zs3_tools.extensions._users.implied import IMPLIED_RIGHTS

CASES = int(os.environ.get("IMPLIED_CASES", "30"))
RELEASE = os.environ.get("IMPLIED_RELEASE")
ROOT = ("admin", "root-user", "root-secret")
PUBLIC = {"x-amz-acl": "public-read"}


@pytest.fixture
def server():
    with zs3.start(extension="users,temporary-keys") as server:
        yield server


@pytest.fixture
def root(server):
    return raw_client(server)


def set_policy(root, *statements):
    document = policy(*(each | {"Principal": "*"} for each in statements))
    return root.on_bucket("PUT", "policy", json.dumps(document).encode())


# --- Every read action needs a decision ---

# Why no key from `zs3 users add` has these actions. If clients need a new action on their way to
# something else, and it reveals nothing new, give it a row in IMPLIED_RIGHTS instead.
WITHHELD = {
    "It shows who else has access, and which rules to get around": """
        GetBucketAcl GetBucketOwnershipControls GetBucketPolicy GetBucketPolicyStatus
        GetBucketPublicAccessBlock""",
    "It can name the folders of other applications": """
        GetAnalyticsConfiguration GetIntelligentTieringConfiguration GetLifecycleConfiguration
        GetMetricsConfiguration GetBucketWebsite""",
    "It can name other buckets, servers or encryption keys": """
        GetBucketLogging GetBucketNotification GetEncryptionConfiguration GetInventoryConfiguration
        GetReplicationConfiguration""",
    "It is the admin's bookkeeping, which no known client needs to use objects": """
        GetAccelerateConfiguration GetBucketRequestPayment GetBucketTagging""",
    "It tells that an object is evidence in a dispute": "GetObjectLegalHold",
    "Without it, ListBuckets shows only the key's own buckets": "ListAllMyBuckets",
}
# In MinIO's dialect, a preset's s3:ListBucket includes this action.
INCLUDED = {"ListBucketVersions"}


def test_every_read_action_is_in_a_preset_or_implied_or_withheld_for_a_reason():
    api = tables_of(*WITHOUT_MIRROR)
    reads = {route.action for route in api.routes.values() if route.method in ("GET", "HEAD")}
    reads |= {action for action in api.actions if action.startswith(("Get", "List"))}
    granted = {*IMPLIED_RIGHTS, *INCLUDED}
    for preset in PRESETS.values():
        granted |= {*preset.object_actions, *preset.list_actions, *preset.bucket_actions}
    assert reads - granted == set(" ".join(WITHHELD.values()).split())


# --- Generated policies ---

# Each folder has a tagged object, an untagged object, and a missing object.
FOLDERS = ("team/", "team/a/", "other/")
NAMES = ("tagged", "plain", "missing")
ON_OBJECTS = ("GetObject", "GetObjectVersion", "PutObject", "DeleteObject", "GetObjectTagging")
ON_BUCKET = ("GetBucketLocation", "GetBucketVersioning", "ListBucketMultipartUploads")
RESOURCES = ("photos/*", "photos/team/*", "photos/team/a/*", "photos/*/plain", "!photos/team/a/*")
CONDITIONS = [
    {"StringEquals": {"aws:username": "app"}},
    {"StringNotEquals": {"aws:username": "app"}},
    {"IpAddress": {"aws:SourceIp": "127.0.0.0/8"}},
    {"NotIpAddress": {"aws:SourceIp": "127.0.0.0/8"}},
]


def random_denial(rng):
    """Return a Deny of a preset's actions. It never names an implied action."""
    kind = rng.choice(["objects", "objects", "bucket", "bucket", "tag", "acl"])
    if kind == "tag":
        test = {rng.choice(["StringEquals", "StringNotEquals"]): {"s3:ExistingObjectTag/a": "b"}}
        return deny("GetObject", rng.choice(RESOURCES), **test)
    if kind == "acl":
        test = {rng.choice(["StringEquals", "StringNotEquals"]): {"s3:x-amz-acl": "private"}}
        return deny("PutObject", rng.choice(RESOURCES), **test)
    actions = rng.sample(ON_OBJECTS if kind == "objects" else ON_BUCKET, 2)
    resource = rng.choice(RESOURCES) if kind == "objects" else "photos"
    return deny(" ".join(actions), resource, **rng.choice([{}, {}, *CONDITIONS]))


def pairs_of_requests(s3, key, version, private):
    """Yield an implied action, its answer, and the answer to a request for its source action."""
    acl = {"x-amz-acl": "private"}
    for query in ({}, version):
        source = s3.on_key("GET", key, query)
        yield "GetObjectAcl", s3.on_key("GET", key, query | {"acl": ""}), source
        yield "ListObjectAnnotations", s3.on_key("GET", key, query | {"annotation": ""}), source
    if version:
        size = {"x-amz-object-attributes": "ObjectSize"}
        answer = s3.on_key("GET", key, version | {"attributes": ""}, headers=size)
        yield "GetObjectAttributes", answer, source
    # This upload is authorized, and then fails without changing anything.
    source = s3.on_key("PUT", key, headers=acl | {"content-md5": "malformed"})
    yield "PutObjectAcl", s3.on_key("PUT", key, "acl", headers=acl), source
    yield "PutObjectAcl", s3.on_key("PUT", key, "acl", private), source


def pairs_on_bucket(s3):
    source = s3.on_bucket("GET", "location")
    yield "ListBucket", s3.on_bucket("HEAD"), source
    yield "CreateBucket", s3.on_bucket("PUT"), source
    yield "GetBucketCORS", s3.on_bucket("GET", "cors"), source
    yield "the folder's name", s3.on_key("HEAD", "team"), s3.on_key("HEAD", "team/")


@pytest.fixture
def program_root(tmp_path):
    program = released_command(RELEASE, tmp_path / "release") if RELEASE else ZS3
    options = ("--host=127.0.0.1", "--port=0", "--quiet", "--no-fsync", "--workers=1")
    extensions = "--extension=users,temporary-keys"
    data = f"--data-dir={tmp_path / 'data'}"
    with (
        started(*program, *options, extensions, data, ZS3_ACL=":".join(ROOT)) as server,
        contextlib.closing(Client([server.port], "photos", ROOT)) as root,
    ):
        yield root


@pytest.mark.slow
@pytest.mark.timeout(120 + 4 * CASES)
def test_an_implied_right_is_allowed_exactly_where_its_source_is(program_root):
    root = program_root
    app = add_key(root, "app", prefix="team")
    viewer = add_key(root, "viewer", prefix="team", preset="read-only")
    job = Admin(root).add_service_account("job", "app")
    root.on_bucket("PUT", "versioning", VERSIONING).ok()
    versions = {f"{folder}{name}": {} for folder in FOLDERS for name in NAMES}
    for key in [key for key in versions if not key.endswith("missing")]:
        answer = root.put(key, **({"x_amz_tagging": "a=b"} if key.endswith("tagged") else {}))
        versions[key] = {"versionId": answer.ok().headers["x-amz-version-id"]}
    private = root.on_key("GET", "team/plain", "acl").ok().body
    rng = random.Random(0)
    seen = Counter()
    too_much = []
    too_little = []
    for _ in range(CASES):
        denials = [random_denial(rng) for _ in range(rng.randint(1, 3))]
        set_policy(root, *denials).ok()
        in_session = deny(rng.choice(["GetObject", "PutObject", "GetBucketLocation"]))
        s3 = rng.choice([app, app, viewer, job, assume_role(app, policy(allow("*"), in_session))])
        pairs = [*pairs_on_bucket(s3)]
        for key in rng.sample(sorted(versions), 4):
            pairs += pairs_of_requests(s3, key, versions[key], private)
        for action, answer, source in pairs:
            assert answer.status < 500 and source.status < 500
            is_refused = source.status == 403
            seen[action, is_refused] += 1
            if is_refused != (answer.status == 403):
                wrong = too_much if is_refused else too_little
                wrong.append((action, s3.credential[1], denials, in_session, source, answer))
    assert not too_much, f"{len(too_much)} requests got past a refusal, such as {too_much[0]}"
    assert not too_little, f"{len(too_little)} requests were refused, such as {too_little[0]}"
    actions = {*IMPLIED_RIGHTS, "the folder's name"} - {"ListenBucketNotification"}  # test_watch.py
    assert {*seen} == {(action, is_refused) for action in actions for is_refused in (True, False)}


# --- Refusals ---


def test_a_refusal_names_the_source_action_and_no_right_of_an_admin(root):
    app = add_key(root, "app", prefix="team")
    viewer = add_key(root, "viewer", preset="read-only")
    set_policy(root, deny("GetObject", "photos/team/hr/*")).ok()
    private = {"x-amz-acl": "private"}
    grant = {"x-amz-grant-read": "id=somebody"}
    for answer, cause in (
        (app.on_key("GET", "other/cat", "acl"), "does not allow s3:GetObject."),
        (app.on_key("GET", "other/cat", "annotation"), "does not allow s3:GetObject."),
        (app.on_key("GET", "team/hr/cat", "acl"), "The bucket policy denies s3:GetObject."),
        (viewer.on_key("PUT", "cat", "acl", headers=private), "does not allow s3:PutObject."),
        (app.on_key("PUT", "team/cat", "acl", headers=grant), "only a private ACL."),
    ):
        assert answer.error == "AccessDenied" and cause in answer.text("Message")
        assert "administering" not in answer.text("Message")


# --- The folder's name without its slash ---


def test_head_of_the_folders_name_is_404_whether_or_not_that_object_exists(root):
    app = add_key(root, "app", prefix="a/team")
    names = ("a/team", "a", "a/tea", "a/team-2")
    before = [app.on_key("HEAD", name) for name in names]
    for name in names:
        root.put(name, b"private").ok()
    after = [app.on_key("HEAD", name) for name in names]
    for answers in (before, after):
        assert [answer.status for answer in answers] == [404, 403, 403, 403]
    assert before[0].headers.keys() == after[0].headers.keys()
    assert app.get("a/team").error == "AccessDenied"


def test_another_policy_still_decides_on_the_folders_name(root):
    app = add_key(root, "app", prefix="team")
    root.put("team").ok()
    for statement, status in ((allow, 200), (deny, 403)):
        extra = policy(statement("GetObject", "photos/team"))
        Admin(root).call("add-canned-policy", extra, name="extra").ok()
        Admin(root).attach("app-read-write,extra", user="app")
        assert app.on_key("HEAD", "team").status == status


def test_versions_under_the_folders_name_are_only_those_in_the_folder(root):
    app = add_key(root, "app", prefix="team")
    for key in ("team", "team-2/film", "team/film"):
        root.put(key).ok()
    query = {"versions": "", "prefix": "team"}  # as for `rclone --s3-version-at`
    assert app.on_bucket("GET", query).ok().texts("Version/Key") == ["team/film"]
    for prefix in ("", "tea", "team-2"):
        assert app.on_bucket("GET", query | {"prefix": prefix}).error == "AccessDenied"


def test_uploads_under_the_folders_name_are_only_those_in_the_folder(root):
    app = add_key(root, "app", prefix="team")
    whole = add_key(root, "whole")
    keys = ["team", "team-2/film", "team/film"]
    for key in keys:
        root.create_upload(key)
    query = {"uploads": "", "prefix": "team"}
    assert app.on_bucket("GET", query).ok().texts("Upload/Key") == ["team/film"]
    assert whole.on_bucket("GET", query).ok().texts("Upload/Key") == keys
    for prefix in ("", "tea", "team-2"):
        assert app.on_bucket("GET", query | {"prefix": prefix}).error == "AccessDenied"
    set_policy(root, deny("ListBucketMultipartUploads", "photos")).ok()
    assert app.on_bucket("GET", query).error == "AccessDenied"


# --- Public buckets ---


def test_a_key_repeats_an_objects_public_acl_without_storing_it(server, root):
    app = add_key(root, "app")
    publish_as_1_21(server.data_dir, "photos")
    app.put("inherits").ok()
    app.put("private", x_amz_acl="private").ok()
    public = app.on_key("GET", "inherits", "acl").ok().body
    assert b"AllUsers" in public
    app.on_key("PUT", "inherits", "acl", public).ok()
    assert app.on_key("PUT", "private", "acl", public).error == "AccessDenied"
    for action in ("PutObject", "PutObjectAcl"):
        test = {"s3:x-amz-acl": "public-read"}
        set_policy(root, deny(action, "photos/*", StringEquals=test)).ok()
        assert app.on_key("PUT", "inherits", "acl", public).error == "AccessDenied"
    set_policy(root, deny("GetObject", "photos/*")).ok()  # so the response must reveal no ACL
    assert app.on_key("PUT", "inherits", "acl", public).error == "AccessDenied"
    root.on_bucket("DELETE", "policy").ok()
    root.on_bucket("PUT", "acl", headers={"x-amz-acl": "private"}).ok()
    assert app.unsigned("GET", "/photos/inherits").status == 403
