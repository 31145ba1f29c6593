"""What docs/reading.md and the docstrings of Part 1 teach is what the server does."""

from __future__ import annotations

import contextlib
import hashlib
import hmac
import http.client
import json
import random
import re
from collections import Counter

import pytest

import zs3
from support.boto import raw_client
from support.docs import code_blocks, read
from support.minio_policies import VERSIONING
from support.sections import PARTS, load, serving
from support.servers import Server

TOUR = "docs/reading.md"
SECRET = "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY"
# The operations of Part 1, in the order in which their examples build on each other.
STORY = """create_bucket head_bucket list_buckets put_object head_object get_object list_objects
    list_objects_v2 create_multipart_upload upload_part complete_multipart_upload
    create_multipart_upload abort_multipart_upload delete_object delete_bucket"""


def marked_lines(docstring, mark):
    """Return the first line, the headers and the body of an example's request or response."""
    first, *lines = re.findall(rf"(?m)^ *{mark} +(.*)", docstring)
    headers = dict(line.split(": ") for line in lines if re.match(r"[\w-]+: ", line))
    return first, headers, "".join(lines[len(headers) :])


def replay(s3, docstring, upload_id):
    """Send the request in a docstring, and compare the response. Returns its body."""
    line, headers, body = marked_lines(docstring.replace("UPLOAD_ID", upload_id), ">")
    method, target = line.split()
    path, _, query = target.partition("?")
    answer = s3.request(method, path, query, body.encode(), headers)
    line, headers, body = marked_lines(docstring, "<")
    assert f"{answer.status} {http.client.responses[answer.status]}" == line
    assert {name: answer.headers.get(name.lower()) for name in headers} == headers
    text = answer.body.removeprefix(zs3.XML_DECLARATION).decode()
    assert re.fullmatch(re.sub(r"(\\\.){3}|UPLOAD_ID", ".*", re.escape(body)), text), text
    return text


@pytest.fixture(params=["Part 1", "full server"])
def s3(request, tmp_path, monkeypatch):
    if request.param == "Part 1":
        with serving(PARTS.core, tmp_path, monkeypatch) as s3:
            s3.on_bucket("DELETE").ok()
            yield s3
    else:
        with zs3.start() as server, contextlib.closing(raw_client(server)) as s3:
            yield s3


def test_each_operation_responds_as_its_docstring_shows(s3):
    upload_id = ""
    for name in STORY.split():
        if name == "list_objects":
            s3.put("2026/dog.txt").ok()
        if name == "delete_bucket":
            s3.delete("2026/dog.txt").ok()
            s3.delete("film.mp4").ok()
        text = replay(s3, getattr(zs3, name).__doc__, upload_id)
        upload_id = "".join(re.findall("<UploadId>(.*)</UploadId>", text)) or upload_id


def test_each_operation_of_part_1_has_an_example(monkeypatch):
    routes = load(PARTS.core, monkeypatch).API.routes.values()
    assert {route.operation.__name__ for route in routes} == set(STORY.split())


def test_the_worked_signatures_are_right_to_the_last_digit():
    [request] = code_blocks(TOUR, "http", "x-amz-date")
    canonical, text, header, chunk_text, chunks = [
        block.rstrip("\n") for block in code_blocks(TOUR, "text")
    ]
    head = request.replace("\n", "\r\n").encode() + b"\r\n"
    method, path, query, _, headers = zs3.parse_head(head)
    payload = headers["x-amz-content-sha256"]
    names = ";".join(headers)
    assert zs3.canonical_request(method, path, query, headers, names, payload) == canonical
    assert text.endswith(hashlib.sha256(canonical.encode()).hexdigest())
    key = b"AWS4" + SECRET.encode()
    for message, result in re.findall(r"\| `([\w-]+)` \| `([0-9a-f]{64})` \|", read(TOUR)):
        key = hmac.digest(key, message.encode(), "sha256")
        assert key.hex() == result
    assert header.endswith(zs3.signature(key, text))
    *start, previous, empty, _ = chunk_text.split("\n")
    assert chunk_text.endswith(hashlib.sha256(b"a" * 65536).hexdigest())
    for size, proof in re.findall(r"(\w+);chunk-signature=(\w+)", chunks):
        digest = hashlib.sha256(b"a" * int(size, 16)).hexdigest()
        previous = zs3.signature(key, "\n".join([*start, previous, empty, digest]))
        assert proof == previous


CLIENTS = {"": "anyone", "ann": "anyone", "bob": "reader", "wes": "writer", "root": "admin"}
KEYS = ("a", "b/c.txt", "b.txt")
PATTERNS = {
    "Action": ["s3:*", "s3:Get*", "s3:GetObject", "s3:*Object", "s3:ListBucket", "s3:*Version"],
    "Resource": [f"arn:aws:s3:::photos{end}" for end in ("", "/*", "/b/*", "/?", "/*.txt")],
}
REQUESTS = {  # an action -> its method and its query
    "s3:GetObject": ("GET", ""),
    "s3:GetObjectVersion": ("GET", "versionId=null"),
    "s3:GetObjectTagging": ("GET", "tagging="),
    "s3:PutObject": ("PUT", ""),
    "s3:DeleteObject": ("DELETE", ""),
    "s3:DeleteObjectVersion": ("DELETE", "versionId=null"),
    "s3:ListBucket": ("GET", ""),
}


def random_statement(rng):
    principal = rng.choice(["*", "*", {"AWS": "ann"}, {"AWS": ["bob", "root"]}])
    statement = {"Effect": rng.choice(["Allow", "Deny"]), "Principal": principal}
    for name, patterns in PATTERNS.items():
        chosen = rng.choice([rng.choice(patterns), rng.sample(patterns, 2)])
        statement[rng.choice([name, name, f"Not{name}"])] = chosen
    for key in rng.sample(["aws:Referer", "aws:username"], rng.choice([0, 0, 1, 2])):
        parts = ["String"], ["", "Not"], ["Equals", "Like"], ["", "IfExists"]
        tests = statement.setdefault("Condition", {}).setdefault(
            "".join(map(rng.choice, parts)), {}
        )
        tests[key] = rng.choice(["ann", "a*", ["bob", "ann"]])
    return statement


def decision_of(root, user, action, resource, facts):
    """Send a request, and return the server's decision in the words of the tour's evaluator."""
    method, query = REQUESTS[action]
    headers = {"referer": facts["aws:Referer"]} if facts["aws:Referer"] else {}
    if user:
        with contextlib.closing(root.using((CLIENTS[user], user, "secret-key"))) as s3:
            answer = s3.request(method, f"/{resource}", query, headers=headers)
    else:
        answer = root.unsigned(method, f"/{resource}?{query}", headers)
    if answer.status < 300:
        return "allowed"
    message = answer.text("Message")
    if denial := re.search(rf"The bucket policy denies {action}\. See (statement \d)", message):
        return f"denied by {denial[1]}"
    cause = f"The role {CLIENTS[user]} does not allow it" if user else "The request is anonymous"
    return "no grant" if cause in message else message


def random_request(rng, user):
    action = rng.choice([*REQUESTS])
    key = "" if action == "s3:ListBucket" else f"/{rng.choice(KEYS)}"
    facts = {"aws:Referer": rng.choice([None, "ann", "abc"]), "aws:username": user or None}
    return user, action, f"photos{key}", facts


def test_the_short_evaluator_agrees_with_the_server_on_the_decision_and_the_reason(
    capsys, tmp_path
):
    [source] = code_blocks(TOUR, "python", "def decide")
    assert f"An evaluator in {len(source.splitlines())} lines" in read(TOUR)
    names = {}
    exec(source, names)
    assert source.endswith(f"# {capsys.readouterr().out}")
    for role, patterns in zs3.ROLES.items():
        assert {each.removeprefix("s3:") for each in names["ROLES"][role]} == {*patterns.split()}
    rng = random.Random(0)
    outcomes = Counter()
    acl = ",".join(f"{role}:{user}:secret-key" for user, role in CLIENTS.items() if user)
    # A server of zs3.start() would give anonymous clients no reason.
    options = f"--acl={acl}", "--bucket=photos", "--no-fsync", "--workers=1"
    with Server(*options, data=tmp_path) as server:
        root = server.client("photos", ("admin", "root", "secret-key"))
        root.on_bucket("PUT", "versioning", VERSIONING.replace(b"Enabled", b"Suspended")).ok()
        for _ in range(60):
            root.on_bucket("DELETE", "policy").ok()
            for key in KEYS:
                root.put(key).ok()
            statements = [random_statement(rng) for _ in range(rng.randint(1, 3))]
            text = json.dumps({"Statement": statements}).encode()
            if b"MalformedPolicy" in root.on_bucket("PUT", "policy", text).body:
                continue  # an action fits none of its resources
            requests = [random_request(rng, user) for user in [*CLIENTS] * 2]
            for request in sorted(requests, key=lambda each: "Delete" in each[1]):
                expected = names["decide"](statements, CLIENTS[request[0]], *request)
                assert decision_of(root, *request) == expected, (statements, request)
                outcomes[expected.partition(" ")[0]] += 1
    assert min(outcomes[word] for word in ("allowed", "denied", "no")) > 30
