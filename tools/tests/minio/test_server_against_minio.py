"""The swap never grants what MinIO denied, and the real MinIO is the judge.

A setup is a bucket with a policy and an entry in MINIO_DEFAULT_BUCKETS, a user, a group, a service
account, and temporary credentials with a session policy. All setups share a volume. For a long run,
set SWAP_SETUPS=300, and SWAP_SEED."""

import contextlib
import json
import os
import random
import re
import shutil
from collections import defaultdict

import pytest

from releases import RELEASES
from support.commands import ZS3, started
from support.minio_policies import (
    CLIENTS,
    KEYS,
    PROBES,
    VERSIONING,
    policy_of,
    random_statements,
    statement,
)
from support.real_minio import (
    ROOT,
    SECRET,
    Session,
    first_release_with_takeover,
    needs_minio,
    released_command,
    running_minio,
)

SETUPS = int(os.environ.get("SWAP_SETUPS", "15"))
REQUESTS = int(os.environ.get("SWAP_REQUESTS", len(PROBES)))  # by each client of a generated setup
SEED = int(os.environ.get("SWAP_SEED", "0"))
pytestmark = [pytest.mark.slow, needs_minio, pytest.mark.timeout(600 + 10 * SETUPS)]

BUILT_IN = ("readonly", "writeonly", "readwrite", "consoleAdmin", "diagnostics")
AT_HOME = {"StringLike": {"s3:prefix": ["${aws:username}/*"]}}
USUAL_POLICIES = {
    "whole-bucket": [statement("Allow", "*", "@ @/*")],
    "only-objects": [statement("Allow", "*", "@/*")],
    "application": [statement("Allow", "ListBucket GetObject PutObject DeleteObject", "@ @/*")],
    "home-folders": [
        statement("Allow", "ListBucket", "@", Condition=AT_HOME),
        statement("Allow", "GetObject PutObject DeleteObject", "@/${aws:username}/*"),
    ],
}


def filled_in(statements, bucket):
    return json.dumps(policy_of(statements)).replace("@", bucket).encode()


class Setups:
    """Configures MinIO, and records the decisions of either server."""

    def __init__(self, session, requests=None):
        self.session = session
        self.requests = requests or len(PROBES)
        self.rng = random.Random(SEED)
        self.clients = defaultdict(list)  # a bucket -> the access keys that ask for it
        self.policies = defaultdict(dict)  # a bucket -> its setup's policies, to explain a failure
        self.accounts = defaultdict(dict)
        self.sessions = {}  # a client -> the user who asks for its credentials, and their policy
        self.add_bucket("other")

    def add_bucket(self, bucket, is_versioned=True):
        self.session.as_root("PUT", f"/{bucket}")
        for key in KEYS:
            headers = {"x-amz-tagging": "open=yes"} if key == "a/doc" else {}
            self.session.as_root("PUT", f"/@/{key}".replace("@", bucket), b"text", headers)
        if is_versioned:
            self.session.as_root("PUT", f"/{bucket}?versioning=", VERSIONING)

    def put_policy(self, bucket, name, statements):
        """Store a policy, or the bucket's if `name` is empty. Return whether MinIO accepts it."""
        target = f"/minio/admin/v3/add-canned-policy?name={name}"
        if not name:
            target = f"/{bucket}?policy="
            statements = [{"Principal": {"AWS": ["*"]}} | each for each in statements]
        text = filled_in(statements, bucket)
        self.policies[bucket][name] = json.loads(text)
        return self.session.ask("root", "PUT", target, text)[0] < 300

    def random_policy(self, bucket, name):
        assert any(self.put_policy(bucket, name, random_statements(self.rng)) for _ in range(100))
        return name

    def add_user(self, bucket, policies, **account):
        user = f"{bucket}-user"
        key = f"{bucket}-key"
        self.accounts["users"][user] = {"secretKey": SECRET, "status": "enabled"}
        self.accounts["user_mappings"][user] = {"policy": policies}
        fields = {"accessKey": key, "secretKey": SECRET, "parent": user, "status": "on"}
        self.accounts["svcaccts"][key] = fields | account
        self.clients[bucket] += [user, key]

    def add_usual(self, mc):
        """Add the setups that must lose nothing."""
        for name in (*BUILT_IN, *USUAL_POLICIES):
            self.add_bucket(name.lower())
            assert name in BUILT_IN or self.put_policy(name, name, USUAL_POLICIES[name])
            self.add_user(name.lower(), name)
        for access in ("none", "download", "upload", "public"):
            for bucket, prefix in (access, ""), (f"{access}-prefix", "/a/"):
                self.add_bucket(bucket)
                mc("anonymous", "set", access, f"old/{bucket}{prefix}")
                self.clients[bucket].append("")

    def add_random(self, bucket):
        rng = self.rng
        self.add_bucket(bucket, is_versioned=rng.random() < 0.7)
        self.random_policy(bucket, "")
        self.clients[bucket].append("")
        own = self.policies[bucket][self.random_policy(bucket, f"{bucket}-key")]
        policies = [self.random_policy(bucket, f"{bucket}-user")]
        policies += rng.sample(BUILT_IN, rng.random() < 0.2)
        parent = "root" if rng.random() < 0.2 else f"{bucket}-user"
        if rng.random() < 0.2 or "NotAction" in str(own):  # MinIO cannot store that for a key
            own = None
        self.add_user(bucket, ",".join(policies), parent=parent, sessionPolicy=own)
        members = [f"{bucket}-user"] if rng.random() < 0.5 else []
        self.accounts["groups"][bucket] = {"status": "enabled", "members": members}
        policy = self.random_policy(bucket, f"{bucket}-group")
        self.accounts["group_mappings"][bucket] = {"policy": policy}
        session = self.random_policy(bucket, f"{bucket}-session")
        parent = rng.choice(["root", f"{bucket}-user"])
        policy = self.policies[bucket][session]
        if "NotAction" not in str(policy):  # MinIO denies such a session every request
            self.sessions[session] = parent, policy
            self.clients[bucket].append(session)

    def disable_some(self, mc):
        for bucket in self.accounts["groups"]:
            if self.rng.random() < 0.15:
                kinds = [("group", ""), ("user", "-user"), ("user svcacct", "-key")]
                command, suffix = self.rng.choice(kinds)
                mc("admin", *command.split(), "disable", "old", bucket + suffix)

    def allowed(self, session):
        """Return the requests that a server does not deny."""
        rng = random.Random(SEED)
        found = set()
        for bucket, users in self.clients.items():
            status, policy = session.ask("root", "GET", f"/{bucket}?policy=")
            for user in users:
                probes = sorted(rng.sample(PROBES, self.requests), key=PROBES.index)
                clients = rng.choices(CLIENTS, k=len(probes))
                if user in self.sessions and not session.assume_role(user, *self.sessions[user]):
                    continue
                for probe, client in zip(probes, clients, strict=True):
                    headers = {name: text.replace("@", bucket) for name, text in probe.headers}
                    request = (probe.method, probe.target.replace("@", bucket), probe.body)
                    code, body = session.ask(user, *request, headers | client)
                    assert code not in (500, 503), (request, body)
                    if code != 403 and b"AccessDenied" not in body:
                        found.add(
                            (bucket, user, *request[:2], str(headers), str(client), probe.body)
                        )
                if status == 200 and code != 403 and probe == PROBES[-1]:  # it deleted the policy
                    session.as_root("PUT", f"/{bucket}?policy=", policy)
        return found

    def explain(self, requests):
        by_client = defaultdict(list)
        for bucket, user, *request, _ in sorted(requests):
            by_client[bucket, user].append(" ".join(request))
        lines = []
        for (bucket, user), each in by_client.items():
            policies = [
                text for name, text in self.policies[bucket].items() if bool(name) == bool(user)
            ]
            lines.append(f"{user or 'anonymous'}: {len(each)}, as in {each[:4]}\n    {policies}")
        return "\n".join(lines)


def allowed_after_swap(setups, volume, program=ZS3, **variables):
    """Change only the program. Whenever it stops, follow its advice."""
    command = [*program, "server", "--quiet", "--no-fsync", "--address=127.0.0.1:0", str(volume)]
    variables |= ROOT | {"ZS3_WORKERS": "1"}
    with contextlib.ExitStack() as stack:
        while True:
            try:
                server = stack.enter_context(started(*command, **variables))
                break
            except AssertionError as stop:
                advice = re.search(r"ZS3_IMPORT_WITHOUT=([a-z,]+)", str(stop))
                assert advice and "ZS3_IMPORT_WITHOUT" not in variables, stop
                words = set(advice[1].split(","))
                variables["ZS3_IMPORT_WITHOUT"] = ",".join(words - {"proxy"})
                if "ZS3_TRUSTED_PROXY" in str(stop):
                    variables["ZS3_TRUSTED_PROXY"] = "127.0.0.1"
        return setups.allowed(stack.enter_context(contextlib.closing(Session(server.port))))


@pytest.mark.heavy
def test_generated_setups_allow_nothing_more_than_minio_or_the_last_release(tmp_path):
    volume = tmp_path / "volume"
    buckets = [f"b{number:04}" for number in range(SETUPS)]
    entries = [name + random.Random(name).choice(["", ":download", ":public"]) for name in buckets]
    variables = {"MINIO_DEFAULT_BUCKETS": ",".join(entries)}
    with (
        running_minio(volume, **variables) as old,
        contextlib.closing(Session(old.port)) as session,
    ):
        setups = Setups(session, REQUESTS)
        for bucket in buckets:
            setups.add_random(bucket)
        session.import_accounts(setups.accounts)
        session.close()  # MinIO may close an idle connection
        setups.disable_some(old.mc)
        before = setups.allowed(session)
    copy = shutil.copytree(volume, tmp_path / "copy")
    after = allowed_after_swap(setups, volume, **variables)
    last = allowed_after_swap(
        setups, copy, released_command(RELEASES["1.10.0"], tmp_path), **variables
    )
    print(f"MinIO allows {len(before)} requests, 1.10.0 {len(last)}, and zs3 {len(after)}")
    for judge, allowed in ("MinIO", before), ("1.10.0", last):
        if after - allowed:
            pytest.fail(f"More than {judge}:\n{setups.explain(after - allowed)}")
    # In zs3, a Deny of s3:ListBucket covers versions, because an Allow of that action does.
    lost = {each for each in (before & last) - after if "?versions" not in each[3]}
    # Nor does a version ID take a session past a Deny for a stored tag.
    tagged = {
        name
        for name, (_, policy) in setups.sessions.items()
        if any(s["Effect"] == "Deny" and "ExistingObjectTag" in str(s) for s in policy["Statement"])
    }
    lost = {each for each in lost if not (each[1] in tagged and "versionId" in each[3])}
    if lost := {each for each in lost if each[1] in setups.sessions}:
        pytest.fail(f"Sessions get less than from both:\n{setups.explain(lost)}")
    assert len(before) / 2 < len(after) < 3 * SETUPS * REQUESTS
    assert any(user in setups.sessions for _, user, *_ in after)


@pytest.mark.heavy
def test_the_usual_policies_allow_the_same_as_in_minio(tmp_path):
    volume = tmp_path / "volume"
    with running_minio(volume) as old, contextlib.closing(Session(old.port)) as session:
        setups = Setups(session)
        setups.add_usual(old.mc)
        session.import_accounts(setups.accounts)
        before = setups.allowed(session)
    after = allowed_after_swap(setups, volume)
    if after != before:
        more = setups.explain(after - before)
        pytest.fail(f"More:\n{more}\nLess:\n{setups.explain(before - after)}")
    users = [user or bucket for bucket, user, *_ in before]
    assert users.count("readwrite-user") == len(PROBES)
    assert "none" not in users and "diagnostics-user" not in users


@pytest.mark.heavy
def test_the_comparison_finds_that_1_9_0_tested_the_address_of_the_proxy(tmp_path):
    volume = tmp_path / "volume"
    internal = {"IpAddress": {"aws:SourceIp": ["10.0.0.0/8", "127.0.0.0/8"]}}
    statements = [statement("Allow", "GetObject PutObject ListBucket", "@ @/*", Condition=internal)]
    with running_minio(volume) as old, contextlib.closing(Session(old.port)) as session:
        setups = Setups(session)
        assert setups.put_policy("other", "", statements)
        setups.clients["other"].append("")
        before = setups.allowed(session)
    copy = shutil.copytree(volume, tmp_path / "copy")
    wider = allowed_after_swap(setups, copy, first_release_with_takeover(tmp_path)) - before
    assert wider and all("203.0.113.7" in str(request) for request in wider)
    assert allowed_after_swap(setups, volume) == before
