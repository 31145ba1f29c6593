"""Seeded random requests to a server with all extensions. None may hit a bug."""

import base64
import hashlib
import hmac
import json
import random
from urllib.parse import quote

import pytest

from support.client import head_bytes
from support.servers import ACL, Server, without_tracebacks
from support.signatures import ADMIN, amz_date

EXTENSIONS = "events,https,metrics,mirror,object-lock,temporary-keys,usage,watch"
WORDS = [
    "", "0", "-1", "1e999", "9" * 5000, "null", "true", "*", "a", "é", "%", "%ff", "%00", ".", "..",
    "/", "a.b.c", "=", "${", "${aws:username}", "[", "{}", "[]", '"', "<a>", "photos/k", "ASIA1",
    "COMPLIANCE", "2030-01-01T00:00:00Z", "0000-00-00T00:00:00Z", "s3:ObjectCreated:*",
]  # fmt: skip
PATHS = [
    "/", "/photos", "/photos/k", "/none/k", "/_zs3/x", "/_zs3/status", "/_zs3/usage",
    "/_zs3/metrics", "/minio/v2/metrics/cluster", "/minio/health/cluster", "/minio/admin/v3/info",
]  # fmt: skip
PARAMETERS = [
    "prefix", "suffix", "delimiter", "ping", "versionId", "retention", "legal-hold", "object-lock",
    "notification", "policy", "tagging", "uploads", "uploadId", "partNumber", "delete", "max-keys",
    "X-Amz-Security-Token", "X-Amz-Signature", "maintenance", "lifecycle", "acl",
]  # fmt: skip
HEADERS = [
    "x-amz-security-token", "x-amz-copy-source", "x-amz-object-lock-mode", "x-amz-tagging",
    "x-amz-object-lock-retain-until-date", "x-amz-bypass-governance-retention", "x-forwarded-for",
    "range", "if-match", "origin", "content-type", "x-amz-checksum-crc32", "user-agent",
]  # fmt: skip
JSON_NAMES = [
    "Statement", "Effect", "Action", "NotAction", "Resource", "NotResource", "Principal", "AWS",
    "Condition", "IpAddress", "aws:SourceIp", "DateLessThan", "aws:CurrentTime", "Version",
    "NumericEquals", "s3:max-keys", "exp", "sub", "alg",
]  # fmt: skip


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    data = tmp_path_factory.mktemp("fuzz") / "data"
    flags = f"--extension={EXTENSIONS}", "--trusted-proxy=127.0.0.1", "--workers=1", "--quiet"
    with Server(ACL, *flags, data=data) as running:
        yield running


def random_json(rng, depth=0):
    kind = rng.randrange(5 if depth < 3 else 3)
    if kind < 3:
        return rng.choice([rng.choice(WORDS)[:50], "Allow", "s3:*", None, True, 1.5, 10**30])
    if kind == 3:
        return [random_json(rng, depth + 1) for _ in range(rng.randrange(3))]
    return {rng.choice(JSON_NAMES): random_json(rng, depth + 1) for _ in range(rng.randrange(3))}


def random_policy(rng, **statement):
    """Return a valid policy with one random part."""
    statement |= {"Effect": "Deny", "Action": "s3:List*", "Resource": "arn:aws:s3:::photos"}
    operator, key = rng.choice(
        [
            ("IpAddress", "aws:SourceIp"),
            ("DateLessThan", "aws:CurrentTime"),
            ("NumericEquals", "s3:max-keys"),
            ("StringLike", "s3:prefix"),
        ]
    )
    if rng.random() < 0.5:
        statement["Condition"] = {operator: {key: random_json(rng, 2)}}
    else:
        statement[rng.choice(JSON_NAMES[1:9])] = random_json(rng)
    return json.dumps({"Version": "2012-10-17", "Statement": statement})


def random_token(rng):
    """Return something like a session token, a bearer token or Basic credentials."""
    pieces = [
        json.dumps(random_json(rng, 1)).encode(),
        "\n".join([ADMIN[1], *rng.choices(WORDS, k=3)]).encode()[:200],
        rng.randbytes(8),
    ]
    encoded = [base64.urlsafe_b64encode(piece).decode() for piece in pieces]
    return ".".join(rng.choices([*encoded, "é", ""], k=rng.randint(1, 3)))


def sts_request(s3, rng):
    fields = {"Action": rng.choice(["AssumeRole", "GetSessionToken", "GetCallerIdentity", "é"])}
    for name in rng.sample(["DurationSeconds", "RoleArn", "RoleSessionName", "PolicyArns.1"], 1):
        fields[name] = rng.choice(WORDS)
    fields["Policy"] = random_policy(rng)
    body = "&".join(f"{name}={quote(text, '%')}" for name, text in fields.items()).encode()
    date = amz_date()
    scope = f"{date[:8]}/us-east-1/sts/aws4_request"
    canonical = f"POST\n/\n\nhost:{s3.host}\n\nhost\n{hashlib.sha256(body).hexdigest()}"
    text = f"AWS4-HMAC-SHA256\n{date}\n{scope}\n{hashlib.sha256(canonical.encode()).hexdigest()}"
    key = f"AWS4{ADMIN[2]}".encode()
    for part in (*scope.split("/"), text):
        key = hmac.digest(key, part.encode(), "sha256")
    proof = f"Credential={ADMIN[1]}/{scope}, SignedHeaders=host, Signature={key.hex()}"
    headers = {"x-amz-date": date, "authorization": f"AWS4-HMAC-SHA256 {proof}"}
    return s3.unsigned("POST", "/", headers, body)


def listener_status(s3, rng):
    """Start a listener with a random query, make a change, and return the listener's status."""
    names = ["events", *rng.sample(["events", "prefix", "suffix", "delimiter", "ping"], 2)]
    query = "&".join(f"{name}={quote(rng.choice(WORDS)[:50], '')}" for name in sorted(set(names)))
    path = rng.choice(["/", "/photos", "/none"])
    with s3.connect() as connection:
        connection.send(head_bytes("GET", f"{path}?{query}", s3.signed_head("GET", path, query)))
        status = int(connection.file.readline().split()[1])
        s3.put("k", b"x")
    return status


def random_status(s3, rng):
    kind = rng.randrange(20)
    if kind == 0:
        return listener_status(s3, rng)
    if kind < 4:
        return sts_request(s3, rng).status
    if kind < 7:
        return s3.on_bucket("PUT", "policy", random_policy(rng, Principal="*").encode()).status
    method = rng.choice(["GET", "GET", "HEAD", "PUT", "POST", "DELETE"])
    path = rng.choice(PATHS)
    query = {name: rng.choice(WORDS) for name in rng.sample(PARAMETERS, rng.randrange(3))}
    headers = {name: rng.choice(WORDS)[:99] for name in rng.sample(HEADERS, rng.randrange(3))}
    if kind < 10:
        headers["authorization"] = rng.choice(["Bearer ", "Basic ", "AWS "]) + random_token(rng)
        return s3.unsigned("GET", path, headers).status
    if kind < 12:
        session = s3.using(("", "ASIA1", "secret"))
        answer = session.request(method, path, headers={"x-amz-security-token": random_token(rng)})
        session.close()
        return answer.status
    body = rng.choice(WORDS).encode() if method in ("PUT", "POST") else b""
    return s3.request(method, path, query, body, headers).status


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 8))]
)
def test_every_request_gets_an_answer_without_a_traceback(server, seed):
    rng = random.Random(seed)
    s3 = server.client("photos")
    statuses = []
    with without_tracebacks(server):
        for number in range(800):
            if number % 50 == 0:
                s3.on_bucket("PUT", headers={"x-amz-bucket-object-lock-enabled": "true"})
                s3.put("k", b"x")
            statuses.append(random_status(s3, rng))
    s3.close()
    assert 500 not in statuses and {200, 400, 403, 404} <= set(statuses)
