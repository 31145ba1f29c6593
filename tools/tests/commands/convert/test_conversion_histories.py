"""Generated histories: clients get the same answers, and nothing expires or unlocks earlier."""

import contextlib
import email.utils
import json
import random
import re
import shutil
import time

import pytest

import zs3
from support.client import tagging, upload_with_checksums
from support.public_buckets import publish_as_1_21
from support.servers import Server, distributed, wait_until
from tools.tests.commands.convert.answers import answers, differences
from tools.tests.commands.convert.moving import (
    ACL,
    DAY,
    EXTENSIONS,
    Move,
    erase,
    expiration,
    locked_bucket,
    noncurrent_expiration,
    retention,
    set_rules,
    set_versioning,
    versions_of,
    write_by_hand,
)

KEYS = ("cat", "pets/dog", "pets/é x.html", "odd//key")
FILES = KEYS[:3]  # the keys that have plain paths
STEPS = 45
LATER_DAYS = (0, 1, 2, 3, 5, 8, 13, 21, 34, 55)  # the waits between two looks into the future


class History:
    """Random requests, changes by hand and changes of the clock."""

    def __init__(self, move, seed):
        self.move = move
        self.pick = random.Random(seed)
        self.clients = [move.s3, locked_bucket(move), move.client("plain")]
        self.clients[2].on_bucket("PUT").ok()
        publish_as_1_21(move.old, "plain")
        set_versioning(move.s3).ok()
        self.copies = {}  # a file -> a copy that the owner has made with `cp -a`
        steps = {
            self.put: 10, self.put_in_parts: 2, self.delete: 2, self.erase: 2, self.annotate: 2,
            self.switch_versioning: 2, self.set_rules: 2, self.set_policy: 1, self.add_file: 2,
            self.edit_file: 1, self.remove_file: 1, self.copy_or_put_back: 3, self.wait: 4,
            self.set_clock: seed % 2,
        }  # fmt: skip
        for step in self.pick.choices([*steps], [*steps.values()], k=STEPS):
            step(self.pick.choice([*self.clients, move.s3]))

    def body(self):
        return self.pick.randbytes(self.pick.choice([0, 5, 5, 4096, 4097, 2**20 + 1]))

    def path(self, s3):
        return self.move.old / s3.bucket / self.pick.choice(FILES)

    def put(self, s3):
        choices = [{}, {"x_amz_acl": "public-read"}, {"x_amz_acl": "private"}]
        choices += [{"x_amz_meta_a": "b", "content_type": "text/x"}, {"x_amz_tagging": "a=b"}]
        headers = self.pick.choice(choices)
        if s3.bucket == "locked":
            headers |= retention(
                self.pick.randint(1, 90), self.pick.choice(["COMPLIANCE", "GOVERNANCE"])
            )
        s3.put(self.pick.choice(KEYS), self.body(), **headers).ok()

    def put_in_parts(self, s3):
        parts = [b"1" + self.body(), self.body()]
        kind = self.pick.choice(["COMPOSITE", "FULL_OBJECT"])
        upload_with_checksums(s3, self.pick.choice(KEYS), parts, "CRC32", kind).ok()

    def delete(self, s3):
        s3.delete(self.pick.choice(KEYS)).ok()

    def erase(self, s3):
        if versions := versions_of(s3):
            assert erase(s3, *self.pick.choice(versions)[:2]).status in (204, 403)

    def annotate(self, s3):
        if versions := [each for each in versions_of(s3) if each[2] == "Version"]:
            key, version, _ = self.pick.choice(versions)
            name, body = "tagging", tagging([("c", "d")])
            if s3.bucket == "locked":
                name, body = "legal-hold", b"<LegalHold><Status>ON</Status></LegalHold>"
            s3.on_key("PUT", key, {name: "", "versionId": version}, body).ok()

    def switch_versioning(self, _):
        set_versioning(self.move.s3, self.pick.choice(["Enabled", "Suspended"])).ok()

    def set_rules(self, s3):
        date = zs3.iso_date((time.time() // DAY + self.pick.randint(20, 90)) * DAY)
        by_date = f"<Expiration><Date>{date}</Date></Expiration>"
        current = self.pick.choice([expiration(self.pick.randint(20, 90)), by_date])
        set_rules(s3, current=current, old=noncurrent_expiration(self.pick.randint(5, 60)))

    def set_policy(self, s3):
        reads = ["s3:GetObject", "s3:GetObjectVersion"]
        statements = [
            {
                "Effect": effect,
                "Principal": "*",
                "Action": reads,
                "Resource": f"arn:aws:s3:::{name}",
            }
            for effect, name in (("Allow", f"{s3.bucket}/*"), ("Deny", f"{s3.bucket}/pets/dog"))
        ]
        s3.on_bucket("PUT", "policy", json.dumps({"Statement": statements}).encode()).ok()

    def add_file(self, s3):
        write_by_hand(self.path(s3), self.body(), self.pick.choice([0, 100, -100]))

    def edit_file(self, s3):
        if (path := self.path(s3)).exists():
            with path.open("ab") as file:
                file.write(b"edited")

    def remove_file(self, s3):
        self.path(s3).unlink(missing_ok=True)

    def copy_or_put_back(self, s3):
        if copy := self.copies.pop(path := self.path(s3), None):
            path.parent.mkdir(exist_ok=True)
            copy.replace(path)
        elif path.exists():
            self.copies[path] = self.move.top / f"copy-{self.pick.random()}"
            shutil.copy2(path, self.copies[path])

    def wait(self, _):
        self.move.wait(self.pick.uniform(0, 12))
        if self.pick.random() < 0.3:
            self.move.sweep()

    def set_clock(self, _):
        self.move.jump(self.pick.choice([0.1, 15, 40, -3]))


class Exceptions:
    """The changes that the command has named."""

    def __init__(self, output):
        def named(pattern):
            return re.findall(f"(?m)^Changed: {pattern}", output)

        self.markers = set(named(r"(\w+)/(.*) gets a delete marker"))
        ids = named(r"the current version of (\w+)/(.*) gets the ID (\w+) instead of (\w+),")
        self.old_ids = {(bucket, key, new): old for bucket, key, new, old in ids}
        self.locks = set(named(r"in (\w+), the retention"))
        self.rules = set(named(r"in (\w+), the lifecycle rule"))

    def with_old_ids(self, seen):
        """Return the answers of the cluster as if no version had got a new ID."""
        result = {}
        for (who, bucket, key, version, query), (status, headers, body) in seen.items():
            text = json.dumps(headers)
            for (_, _, new), old in self.old_ids.items():
                text = text.replace(new, old)
                body = body.replace(new.encode(), old.encode())  # noqa: PLW2901
            old_id = self.old_ids.get((bucket, key, version), version)
            result[who, bucket, key, old_id, query] = status, json.loads(text), body
        return result

    def without_named(self, request, answer, old_versions):
        """Return a response without what the command has named, or None if that is all of it."""
        _, bucket, key, version, query = request
        has_marker = (bucket, key) in self.markers
        if has_marker and version and (bucket, key, version) not in old_versions:
            return None
        status, headers, body = answer
        ignored = ["content-length"] if query else []
        if has_marker and not version:
            ignored += ["x-amz-delete-marker", "x-amz-version-id", "last-modified"]
        if query == "versions":
            for name in (name for place, name in self.markers if place == bucket):
                marker = f"<DeleteMarker><Key>{name}</Key><VersionId>\\w+</VersionId><IsLatest>true"
                body = re.sub(f"{marker}.*?</DeleteMarker>".encode(), b"", body)
        if bucket in self.locks:
            ignored.append("x-amz-object-lock-retain-until-date")
            body = re.sub(rb"<RetainUntilDate>.*?<", b"<", body)
        if bucket in self.rules and query == "lifecycle":
            body = re.sub(rb"(Days|Date)>[^<]+<", b"<", body)
        ignored.append("x-amz-expiration")  # see check_same
        return status, {name: headers[name] for name in headers if name not in ignored}, body


def expiry_date(answer):
    found = re.search('expiry-date="(.*?)"', answer[1].get("x-amz-expiration", ""))
    return found and email.utils.parsedate_to_datetime(found[1]).timestamp()


def check_same(before, after, exceptions):
    """Check that the answers differ only in what the command has named."""
    after = exceptions.with_old_ids(after)
    old_versions = {request[1:4] for request in before}
    for request, (old, new) in differences(before, after).items():
        reduced = [
            each and exceptions.without_named(request, each, old_versions) for each in (old, new)
        ]
        assert reduced[0] == reduced[1], request
        if old and expiry_date(old) != expiry_date(new):
            is_due = expiry_date(old) <= time.time()
            assert is_due or (
                request[1] in exceptions.rules and expiry_date(new) >= expiry_date(old)
            )


def all_versions(move):
    buckets = move.s3.service().ok().texts("Buckets/Bucket/Name")
    listed = {bucket: versions_of(move.client(bucket)) for bucket in buckets}
    return {
        (name, *row[:2]) for name, rows in listed.items() for row in rows if row[2] == "Version"
    }


def survivors(move):
    """Return the versions that are left at later dates, if an admin deletes what is not locked."""
    present = move.ahead, move.waited
    left = []
    for days in LATER_DAYS:
        move.wait(days)
        move.sweep()
        s3 = move.client("locked")
        for key, version, kind in versions_of(s3):
            if kind == "Version":
                erase(s3, key, version)
        left.append(all_versions(move))
    move.stop()
    move.ahead, move.waited = present
    return left


def live(move, seed):
    """Go through a history, and end at the real time."""
    History(move, seed)
    (move.wait if move.ahead < 0 else move.jump)(-move.ahead / DAY)


def converted(move):
    assert move.convert() == 0, move.output
    return Exceptions(move.output)


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize("seed", range(1, 13))
def test_a_node_gives_the_same_answers_and_loses_nothing_earlier(seed):
    with Move(days_ago=60) as move:
        live(move, seed)
        before = answers(move.port, KEYS)
        exceptions = converted(move)
        move.start_old()
        assert not differences(before, answers(move.port, KEYS))
        in_old_server = survivors(move)
        move.start_node()
        check_same(before, answers(move.port, KEYS), exceptions)
        for old, new in zip(in_old_server, survivors(move), strict=True):
            kept = {(*row[:2], exceptions.old_ids.get(row, row[2])) for row in new}
            assert old <= kept


def ping(node):
    with contextlib.closing(node.client()) as s3:
        return json.loads(s3.unsigned("GET", "/_zs3/ping").ok().body)


def block_files(nodes):
    return {path for node in nodes for path in node.data.glob(".cas/??/*.blob")}


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(101, 105))
def test_the_answers_outlast_new_nodes_garbage_collection_and_the_first_node(seed):
    options = (
        f"--acl={ACL}",
        f"--extension={EXTENSIONS}",
        "--gc-grace=1",
        "--gossip-interval-ms=300",
    )
    with Move(days_ago=60) as move, contextlib.ExitStack() as stack:
        live(move, seed)
        move.stop()
        with Server(*options[:2], data=move.old) as old:
            before = answers(old.port, KEYS)
        exceptions = converted(move)
        nodes = []
        for data in (move.new, move.top / "second", move.top / "third"):
            nodes.append(stack.enter_context(Server(*options, *distributed(nodes), data=data)))
        wait_until(lambda: all(ping(n)["complete"] and ping(n)["members"] == 3 for n in nodes), 120)

        needed = block_files(nodes)
        s3 = stack.enter_context(contextlib.closing(nodes[0].client("scratch")))
        s3.on_bucket("PUT").ok()
        s3.put("garbage", b"garbage" * 1000).ok()
        wait_until(lambda: len(block_files(nodes) - needed) == 3)
        s3.delete("garbage").ok()
        s3.on_bucket("DELETE").ok()
        wait_until(lambda: block_files(nodes) <= needed, 120)

        nodes[0].kill()
        shutil.rmtree(move.new)
        for node in nodes[1:]:
            check_same(before, answers(node.port, KEYS), exceptions)
