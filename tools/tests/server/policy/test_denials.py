"""The laws of a Deny, for every operation and every kind of credentials and policy.

1. Adding a Deny never allows more.
2. A Deny with an Allow's own actions and resources cancels that Allow, whichever of the client's
   policies each is in.
3. A Deny that is about other objects takes nothing away, and a repeated statement changes nothing.

For a long run, set DENIAL_CASES=100. DENIAL_RELEASE=9ad82b1 tests that commit instead."""

import contextlib
import json
import os
import random
from typing import NamedTuple

import pytest

import zs3
from fuzz.rounds import session_of
from support.access_matrix import is_denied, tables_of
from support.checksums import md5_base64
from support.client import Client
from support.commands import ZS3, started
from support.minio_policies import (
    OBJECT_ACTIONS,
    PROBES,
    VERSIONING,
    Probe,
    policy_of,
    random_statement,
    random_statements,
    statement,
)
from support.minio_volumes import Old
from support.real_minio import released_command
from support.sessions import SessionClient, request_session
from support.users import Admin, keys_of
from zs3_tools.server.features.presigned_post import FORM

CASES = int(os.environ.get("DENIAL_CASES", "2"))  # for each server, kind of client and law
RELEASE = os.environ.get("DENIAL_RELEASE")
ROOT = ("admin", "root-user", "root-secret")
EVERYTHING = statement("Allow", "*", "@ @/*")
NOTHING = statement("Allow", "GetObject", "@/unused")


class Kind(NamedTuple):
    """A kind of client."""

    credential: tuple[str, str, str] | None
    policies: tuple[str, ...]  # each of these must allow a request. A bucket policy can deny it.


KINDS = {
    "anonymous": Kind(None, ("bucket",)),
    "role anyone": Kind(("anyone", "nobody", "nobody-secret"), ("bucket",)),
    "role reader": Kind(("reader", "reader", "reader-secret"), ("bucket",)),
    "root's session": Kind(ROOT, ("session",)),
    "user": Kind(keys_of("user"), ("user",)),
    "user's session": Kind(keys_of("user"), ("user", "session")),
    "service account": Kind(keys_of("key"), ("user", "key")),
    "service account's session": Kind(keys_of("key"), ("user", "key", "session")),
}


def probes_of_routes():
    """Yield a harmless request for each route. Malformed bodies are rejected after the decision."""
    for route in tables_of("object-lock").routes.values():
        if route.resource == FORM:
            continue  # it is authorized as PutObject, like the other uploads
        name = "doc" if route.method in ("GET", "HEAD") else "new"
        path = {zs3.SERVICE: "/", zs3.BUCKET: "/@", zs3.OBJECT: f"/@/{name}"}[route.resource]
        values = {"list-type": "2", "partNumber": "1", "uploadId": "none"}
        query = [f"{n}={values.get(n, '')}" for n in route.subresources if n != zs3.COPY]
        headers = ((zs3.COPY, "@/doc"),) if zs3.COPY in route.subresources else ()
        has_body = route.method in ("PUT", "POST") and query and not headers
        if route.name != "DeleteObjects":  # PROBES has a request with a valid body
            for version in [[], ["versionId=null"]][: 1 + (route.resource == zs3.OBJECT)]:
                target = f"{path}?{'&'.join(query + version)}"
                yield Probe(route.method, target, b"malformed" if has_body else b"", headers)


DELETE_VERSION = b"<Delete><Object><Key>new</Key><VersionId>null</VersionId></Object></Delete>"
REQUESTS = sorted(
    {*PROBES, *probes_of_routes(), Probe("POST", "/@?delete=", DELETE_VERSION)},
    key=lambda probe: (probe.target == "/@?policy=" and probe.method == "DELETE", probe),
)


def is_documented_exception(probe, allow, granting, denying):
    """Return whether the manual says that a Deny leaves this request allowed."""
    if not probe.target.startswith("/@") and denying == "bucket":
        return True  # a bucket policy is only about its own bucket
    if probe.target == "/?":
        return "user" in granting or "key" in granting  # ListBuckets shows the user's own buckets
    # In a user's policy, s3:GetObjectVersion includes s3:GetObject. In a bucket policy, it doesn't.
    is_read = probe.method in ("GET", "HEAD") and "versionId" not in probe.target
    return denying == "bucket" and is_read and "s3:GetObjectVersion" in allow.get("Action", ())


def allowed_requests(s3, bucket):
    """Return the requests that a client, with or without credentials, is not denied."""
    allowed = set()
    for probe in REQUESTS:
        path, _, query = probe.target.replace("@", bucket).partition("?")
        headers = {name: text.replace("@", bucket) for name, text in probe.headers}
        headers |= {"content-md5": md5_base64(probe.body)} if probe.body else {}
        if s3.credential:
            answer = s3.request(probe.method, path, query, probe.body, headers)
        else:
            answer = s3.unsigned(probe.method, f"{path}?{query}", headers, probe.body)
        assert answer.status not in (500, 503), (probe, answer)
        # Before it denies them, the server rejects some requests for an unsupported operation.
        if not is_denied(answer) and answer.status not in (405, 501):
            allowed.add(probe)
    return allowed


def document(statements, bucket, **more):
    text = json.dumps(policy_of([each | more for each in statements]))
    return json.loads(text.replace("@", bucket))


class Subject:
    """A server with a versioned bucket, an unversioned bucket, a user and a service account."""

    def __init__(self, port):
        self.root = Client([port], "", ROOT)
        self.admin = Admin(self.root)
        for bucket in ("versioned", "plain"):
            self.root.request("PUT", f"/{bucket}").ok()
            for key in ("doc", "a/doc"):
                self.root.request("PUT", f"/{bucket}/{key}").ok()
        self.root.request("PUT", "/versioned", "versioning", VERSIONING).ok()
        self.admin.add_user("user", EVERYTHING)
        self.admin.add_service_account("key", "user")

    def allowed(self, kind, bucket, policies):
        """Return what a client may do under these policies, or None if the server rejects them."""
        answers = [self.root.request("DELETE", f"/{bucket}", "policy")]
        if "bucket" in policies:
            text = json.dumps(document(policies["bucket"], bucket, Principal="*"))
            answers.append(self.root.request("PUT", f"/{bucket}", "policy", text.encode()))
        if "user" in policies:
            own = document(policies["user"], bucket)
            answers.append(self.admin.call("add-canned-policy", own, name="user"))
        if "key" in policies:
            change = {"newPolicy": document(policies["key"], bucket)}
            answers.append(self.admin.call("update-service-account", change, accessKey="key"))
        s3 = Client(self.root.ports, "", kind.credential)
        if "session" in policies:
            own = document(policies["session"], bucket)
            answers.append(request_session(s3.ports[0], kind.credential, own))
            s3 = SessionClient(s3.ports, "", answers[-1].status < 300 and session_of(answers[-1]))
        if any(answer.status >= 300 for answer in answers):
            return None
        with contextlib.closing(s3):
            return allowed_requests(s3, bucket)


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    return released_command(RELEASE, tmp_path_factory.mktemp("release")) if RELEASE else ZS3


def serving(program, kind, data, **variables):
    roles = [each.credential for each in KINDS.values() if each.policies == ("bucket",)]
    acl = ",".join(map(":".join, [ROOT, *filter(None, roles)]))
    if kind == "zs3 server":
        command = ["server", "--address=127.0.0.1:0", str(data)]
    else:
        extensions = "--extension=users,temporary-keys,object-lock"
        command = ["--host=127.0.0.1", "--port=0", f"--data-dir={data}", extensions]
    variables |= {"ZS3_ACL": acl, "ZS3_WORKERS": "1"}
    return started(*program, *command, "--quiet", "--no-fsync", **variables)


@pytest.fixture(scope="module", params=["zs3", "zs3 server"])
def subject(request, program, tmp_path_factory):
    with serving(program, request.param, tmp_path_factory.mktemp("data")) as server:
        subject = Subject(server.port)
        with contextlib.closing(subject.root):
            yield subject


def plain_statement(rng, effect):
    """Return a statement without conditions."""
    generated = random_statement(rng, effect)
    return {name: value for name, value in generated.items() if name != "Condition"}


def check_cancelled(subject, kind, bucket, allow, granting, denying):
    """Check the second law. Return False if a policy is rejected, or if `allow` adds nothing."""
    others = {name: [EVERYTHING] for name in kind.policies}
    granted = others | {granting: [NOTHING, allow]}
    denial = allow | {"Effect": "Deny"}
    left = subject.allowed(kind, bucket, granted | {denying: [*granted.get(denying, []), denial]})
    if left is None:
        return False
    before = subject.allowed(kind, bucket, others | {granting: [NOTHING]})
    kept = {p for p in left - before if not is_documented_exception(p, allow, granting, denying)}
    assert not kept, f"{allow} in the {granting} policy, and its Deny in the {denying} policy"
    return bool(subject.allowed(kind, bucket, granted) - before)


@pytest.mark.parametrize(
    ("name", "granting", "denying"),
    [("user", "user", "bucket"), ("user's session", "user", "session")],
)
@pytest.mark.parametrize(
    "allow",
    [
        statement("Allow", "GetObject DeleteObject ListBucket", "@ @/*"),
        statement("Allow", "*", "@/*"),
    ],
    ids=["versions", "bucket"],
)
@pytest.mark.parametrize("subject", ["zs3"], indirect=True)
def test_a_deny_covers_what_minio_reads_into_an_allow(subject, allow, name, granting, denying):
    assert check_cancelled(subject, KINDS[name], "versioned", allow, granting, denying)


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize("name", KINDS)
def test_a_deny_with_the_actions_and_resources_of_an_allow_cancels_it(subject, name):
    kind = KINDS[name]
    rng = random.Random(name)
    checked = 0
    for _ in range(100 * CASES):
        bucket = rng.choice(["versioned", "plain"])
        places = rng.choice(kind.policies), rng.choice([*kind.policies, "bucket"])
        checked += check_cancelled(subject, kind, bucket, plain_statement(rng, "Allow"), *places)
        if checked == CASES:
            return
    pytest.fail("too few of the generated policies had any effect")


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize("name", KINDS)
def test_adding_a_deny_never_allows_more(subject, name):
    kind = KINDS[name]
    rng = random.Random(name)
    checked = 0
    for _ in range(100 * CASES):
        bucket = rng.choice(["versioned", "plain"])
        policies = {
            place: [rng.choice([EVERYTHING, random_statement(rng, "Allow")])]
            for place in kind.policies
        }
        place = rng.choice([*kind.policies, "bucket"])
        added = {place: [*policies.get(place, []), random_statement(rng, "Deny")]}
        after = subject.allowed(kind, bucket, policies | added)
        if after is not None:
            assert after <= subject.allowed(kind, bucket, policies), policies | added
            checked += 1
        if checked == CASES:
            return
    pytest.fail("the server rejected too many of the generated policies")


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize("name", KINDS)
@pytest.mark.parametrize("subject", ["zs3"], indirect=True)
def test_an_unrelated_deny_and_a_repeated_statement_change_nothing(subject, name):
    """The other laws would also hold for a server that denies too much."""
    kind = KINDS[name]
    rng = random.Random(name)
    checked = 0
    for _ in range(100 * CASES):
        bucket = rng.choice(["versioned", "plain"])
        policies = {place: random_statements(rng) for place in kind.policies}
        place = rng.choice([*kind.policies, "bucket"])
        own = policies.get(place, [])
        actions = " ".join(rng.sample(OBJECT_ACTIONS.split(), 3))
        changed = [*own, *rng.sample(own, min(len(own), 1)), statement("Deny", actions, "@/unused")]
        rng.shuffle(changed)
        after = subject.allowed(kind, bucket, policies | {place: changed})
        if after:
            assert after == subject.allowed(kind, bucket, policies), (policies, place, changed)
            checked += 1
        if checked == CASES:
            return
    pytest.fail("too few of the generated policies allowed anything")


@pytest.mark.heavy
def test_the_laws_hold_for_an_imported_policy(program, tmp_path):
    rng = random.Random(0)
    old = Old(tmp_path)
    cases = {}
    for number in range(4 * CASES):
        allow = plain_statement(rng, "Allow")
        cases[number] = {
            "none": [NOTHING],
            "allow": [NOTHING, allow],
            "cancelled": [NOTHING, allow, allow | {"Effect": "Deny"}],
            "denied": [NOTHING, allow, plain_statement(rng, "Deny")],
            "repeated": [NOTHING, allow, allow, NOTHING | {"Effect": "Deny"}],
        }
        for name, statements in cases[number].items():
            bucket = f"{name}-{number}"
            text = json.dumps(document(statements, bucket, Principal={"AWS": ["*"]}))
            old.put_settings(bucket, PolicyConfigJSON=text.encode(), VersioningConfigXML=VERSIONING)
            old.put(f"{bucket}/doc", b"text")
    losses = {"ZS3_IMPORT_WITHOUT": "deny,restrictions"}
    has_effect = False
    with (
        serving(program, "zs3 server", old.drives[0], **losses) as server,
        contextlib.closing(Client([server.port], "", None)) as s3,
    ):
        for number, policies in cases.items():
            allowed = {name: allowed_requests(s3, f"{name}-{number}") for name in policies}
            assert allowed["cancelled"] <= allowed["none"], policies
            assert allowed["denied"] <= allowed["allow"], policies
            assert allowed["repeated"] == allowed["allow"], policies
            has_effect |= allowed["allow"] > allowed["none"]
    assert has_effect


@pytest.mark.parametrize(
    ("statements", "status"),
    [
        ([statement("Allow", "*", "@/a/*")], 200),
        ([statement("Allow", "PutObject", "@/a/*")], 403),
        ([statement("Allow", "*", "@/a/*"), statement("Deny", "PutObjectAcl", "@/*")], 403),
    ],
)
def test_an_upload_with_an_acl_needs_no_session_policy_for_the_bucket(subject, statements, status):
    answer = request_session(subject.root.ports[0], ROOT, document(statements, "plain")).ok()
    subject.root.request("DELETE", "/plain", "policy").ok()
    with contextlib.closing(SessionClient(subject.root.ports, "plain", session_of(answer))) as s3:
        assert s3.put("a/avatar", x_amz_acl="public-read").status == status
        assert s3.put("b/avatar", x_amz_acl="public-read").status == 403
    subject.root.request("DELETE", "/plain/a/avatar").ok()
