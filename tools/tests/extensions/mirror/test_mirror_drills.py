"""Drills of the mirror and `zs3 restore` against real servers: zs3, MinIO and Garage.

Tests that need `minio`, `mc` or `garage` are skipped if the program is not on PATH. Run pytest with
-s to see the figures."""

import base64
import contextlib
import hashlib
import io
import itertools
import json
import os
import random
import re
import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from botocore.exceptions import ClientError

from support.client import Client
from support.mirrors import ENABLED, MIB, Line, report_of, restore, setup_code
from support.servers import CHANGED, HERE, Server, wait_until
from tools.tests.extensions.mirror.real_targets import (
    DEFAULT,
    Remote,
    garage,
    minio,
    other_zs3,
    skip_without,
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

BUCKETS = {"plain": 1600, "versioned": 400}  # with the number of keys
HEADERS = [
    {},
    {"x_amz_tagging": "project=a&path=x%2Fy%20z"},
    {"x_amz_meta_a": "b", "x_amz_meta_spaces": "two  spaces", "content_type": "text/plain"},
    {"cache_control": "no-cache", "content_encoding": "gzip", "content_language": "de"},
    {
        "expires": "Fri, 01 Jan 2100 00:00:00 GMT",
        "content_disposition": "inline",
        "x_amz_tagging": "a=1",
    },
]
ODD_KEYS = [
    "dir/", "dir/sub/", "a b+c%20&=?#.txt", "日本語/キー", "e\u0301", "\u00e9", "back\\slash",
    " space ",
    "logo.png", "/logo.png", "two//slashes", "report", "report/2026.pdf", "n" * 200, "<&'\">",
]  # fmt: skip


def start_source(data: Path, url: str, *others: str) -> Server:
    options = ("--extension=mirror", f"--mirror={url}", "--quiet", "--workers=1", *others)
    return Server(*options, data=data, prelude=CHANGED.format(setup_code()))


def client_of(server: Server, bucket: str) -> contextlib.closing[Client]:
    """Return a client for the thousands of requests that boto3 would take minutes to send."""
    return contextlib.closing(server.client(bucket, ("admin", DEFAULT, DEFAULT)))


def write_objects(s3: Client, count: int, wait_for_mirror: Callable[[], None]) -> list[str]:
    """Create the client's bucket, and fill it with varied objects. Returns their keys."""
    dice = random.Random(1)
    s3.on_bucket("PUT").ok()
    if s3.bucket == "versioned":
        s3.on_bucket("PUT", "versioning", ENABLED).ok()
    keys = ODD_KEYS + [f"d{number % 7}/{number}.bin" for number in range(count - len(ODD_KEYS))]
    for number, key in enumerate(keys):
        if number % 400 == 399:
            parts = map(dice.randbytes, (5 * MIB, dice.choice((5, 6)) * MIB, 7))
            s3.multipart(key, parts, **HEADERS[1] | HEADERS[2]).ok()
            continue
        steps = ["put"]
        if s3.bucket == "versioned" and key not in ODD_KEYS:
            steps += dice.choice(([], ["put"], ["delete"], ["delete", "put"], ["put", "put"]))
        for step in steps:
            if step == "delete":
                s3.delete(key).ok()
                continue
            size = 0 if key.endswith("/") else dice.choice((0, 1, 100, 5000, 100_000))
            s3.put(key, dice.randbytes(size), **dice.choice(HEADERS)).ok()
        if key == "logo.png":  # /logo.png is most dangerous once this object has arrived
            wait_for_mirror()
    return keys


def describe(s3: Client, key: str, has_tags: bool, **query: str) -> dict[str, Any] | None:
    """Everything that a client can see of an object or version, except its date and ID."""
    found = s3.get(key, query)
    if found.status == 404:
        return None
    fields: dict[str, Any] = {
        name: text
        for name, text in found.ok().headers.items()
        if name.startswith(("cache-", "content-", "etag", "expires", "x-amz-meta-"))
    }
    fields["content"] = hashlib.sha256(found.body).hexdigest()
    if has_tags and "x-amz-tagging-count" in found.headers:
        tags = s3.get(key, query | {"tagging": ""}).ok().xml.iter("Tag")
        fields["tags"] = {tag.findtext("Key"): tag.findtext("Value") for tag in tags}
    return fields


def describe_key(s3: Client, key: str, is_complete: bool) -> list[Any]:
    """A key's object. Where the server `is_complete`, also its tags, versions and markers."""
    found: list[Any] = [describe(s3, key, is_complete)]
    if is_complete and s3.bucket == "versioned" and key not in ODD_KEYS:
        page = s3.on_bucket("GET", {"versions": "", "prefix": key}).ok()
        found.append(len(page.texts("DeleteMarker")))
        for version in page.texts("Version/VersionId"):
            found.append(describe(s3, key, True, versionId=version))
    return found


def snapshot(server: Server, keys: dict[str, list[str]], is_complete: bool) -> dict[str, list[Any]]:
    """Describe the keys of each bucket."""
    found = {}
    for bucket, names in keys.items():
        with client_of(server, bucket) as s3:
            found |= {f"{bucket}/{key}": describe_key(s3, key, is_complete) for key in names}
    return found


class WatchedLine(Line):
    """Notes the requests that would change the server."""

    def __init__(self, port: int) -> None:
        super().__init__()
        self.port = port
        self.writes: list[bytes] = []

    def pass_on(self, source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                if data.startswith((b"PUT /", b"POST /", b"DELETE /")):
                    self.writes.append(data.partition(b"\r")[0])
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("start_target", "unstorable"),
    [
        (other_zs3, set()),
        (minio, {"/logo.png", "two//slashes"}),
        (garage, {"/logo.png"}),
    ],
)
def test_a_lost_source_is_restored_and_the_target_does_not_change(
    tmp_path: Path, start_target: Any, unstorable: set[str]
) -> None:
    is_complete = start_target is not garage  # it has neither tags nor versions
    data = tmp_path / "source"
    with start_target(tmp_path) as remote:
        with start_source(data, remote.url) as source:

            def wait_for_mirror() -> None:
                wait_until(lambda: not report_of(source)["queued"], 300)

            keys = {}
            for bucket, count in BUCKETS.items():
                with client_of(source, bucket) as s3:
                    keys[bucket] = write_objects(s3, count, wait_for_mirror)
            wait_for_mirror()
            report = report_of(source)
            assert report["rejected"] == len(unstorable) * len(BUCKETS), source.lines
            hidden = {"report/2026.pdf"} if start_target is minio else set()
            assert bool(hidden) == ("/report/2026.pdf'" in str(report["limitations"]))
            s3 = Remote(source.port).client()
            hidden_contents = {
                (bucket, key): s3.get_object(Bucket=bucket, Key=key)["Body"].read()
                for bucket in BUCKETS
                for key in hidden
            }
            keys = {
                bucket: [key for key in keys[bucket] if key not in unstorable | hidden]
                for bucket in keys
            }
            original = snapshot(source, keys, is_complete)
        shutil.rmtree(data)

        line = WatchedLine(remote.port)
        with line.listener:
            url = remote._replace(port=line.listener.getsockname()[1]).url
            began = time.monotonic()
            done = restore(url, data)
            print(
                f"\n{done.stdout.strip()} ({time.monotonic() - began:.1f} s)", report["limitations"]
            )
            # Only the noncurrent versions of a hidden key cannot be found.
            missing = re.findall("not restored: '(.*?)'", done.stdout)
            assert missing == [f"versioned/{key}" for key in hidden], done
            assert done.returncode == bool(hidden) and "only be checked" not in done.stdout, done
            with start_source(data, url) as source:
                print(source.wait_for_line("mirror: resync (finished|incomplete)", 300))
                assert snapshot(source, keys, is_complete) == original
                s3 = Remote(source.port).client()
                for (bucket, key), content in hidden_contents.items():
                    assert s3.get_object(Bucket=bucket, Key=key)["Body"].read() == content
                assert report_of(source)["caught_up"], source.lines
            # The restore gives MinIO's buckets IgnorePublicAcls, which the mirror then saves.
            saved = [
                f"PUT /{bucket}/.zs3-mirror/configuration/publicAccessBlock HTTP/1.1".encode()
                for bucket in (BUCKETS if start_target is minio else ())
            ]
            assert sorted(line.writes) == sorted(saved)


def documented_actions() -> list[str]:
    """Return the permissions that the manual lists, except the two that MinIO lacks."""
    text = (HERE / "docs/reference/replication.md").read_text(encoding="utf-8")
    table = text.partition("## Permissions")[2].partition("\n## ")[0]
    names = re.findall(r"`([A-Z]\w+)`", table)
    return [f"s3:{name}" for name in names if not re.search("Website|PublicAccessBlock", name)]


def deny_uploads(bucket: str) -> str:
    statement = {"Effect": "Deny", "Principal": "*", "Action": "s3:PutObject"}
    statement["Resource"] = f"arn:aws:s3:::{bucket}/closed/*"
    return json.dumps({"Version": "2012-10-17", "Statement": [statement]})


def assert_protected(s3: Any, bucket: str, until: Any) -> None:
    """The bucket enforces deny_uploads(), and the retention of the key `locked`."""
    found = s3.head_object(Bucket=bucket, Key="locked")
    assert found["ObjectLockMode"] == "COMPLIANCE"
    assert 0 <= (found["ObjectLockRetainUntilDate"] - until).total_seconds() <= 1
    with pytest.raises(ClientError, match="object lock"):
        s3.delete_object(Bucket=bucket, Key="locked", VersionId=found["VersionId"])
    with pytest.raises(ClientError, match="AccessDenied"):
        s3.put_object(Bucket=bucket, Key="closed/k")


@pytest.mark.heavy
def test_locks_and_policies_come_back_from_a_locked_and_encrypted_MinIO(tmp_path: Path) -> None:
    skip_without("mc")
    kms_key = "key:" + base64.b64encode(bytes(32)).decode()
    options = ("--extension=object-lock", "--mirror-configuration")
    keys = {"vault": ["locked", "dir/", "e\u0301", "parts"]}
    with minio(tmp_path, MINIO_KMS_SECRET_KEY=kms_key) as root:
        allowed = {"Effect": "Allow", "Action": documented_actions(), "Resource": "arn:aws:s3:::*"}
        policy = tmp_path / "policy.json"
        policy.write_text(json.dumps({"Version": "2012-10-17", "Statement": [allowed]}))
        for command in (
            "mb --with-lock m/vault",
            "encrypt set sse-s3 m/vault",
            "retention set --default compliance 1d m/vault",
            "admin user add m alice correct-horse",
            f"admin policy create m listed {policy}",
            "admin policy attach m listed --user alice",
        ):
            arguments = ["mc", "-q", f"--config-dir={tmp_path}/mc", *command.split()]
            subprocess.run(arguments, env=os.environ | {"MC_HOST_m": root.url}, check=True)
        url = root._replace(access="alice", secret="correct-horse").url

        with start_source(tmp_path / "lost", url, *options) as source:
            s3 = Remote(source.port).client()
            s3.create_bucket(Bucket="vault", ObjectLockEnabledForBucket=True)
            s3.put_bucket_policy(Bucket="vault", Policy=deny_uploads("vault"))
            lock = {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": "2099-01-01"}
            for key in keys["vault"][:3]:
                s3.put_object(Bucket="vault", Key=key, Body=b"1" * (key != "dir/"), **lock)
            s3.upload_fileobj(io.BytesIO(random.randbytes(9 * MIB)), "vault", "parts")
            until = s3.head_object(Bucket="vault", Key="locked")["ObjectLockRetainUntilDate"]
            original = snapshot(source, keys, is_complete=True)
            wait_until(lambda: report_of(source)["caught_up"], 120)

        for option in ("--check", "--saved-configuration"):
            done = restore(url, tmp_path / "restored", option)
            assert done.returncode == 0, done.stdout
        with start_source(tmp_path / "restored", url, *options) as source:
            s3 = Remote(source.port).client()
            source.wait_for_line("resync finished.* sent 0, 0 differ, 0 only", 60)
            assert snapshot(source, keys, is_complete=True) == original
            assert len(s3.list_objects_v2(Bucket="vault")["Contents"]) == len(keys["vault"])
            assert_protected(s3, "vault", until)

        # A migration copies MinIO's own policy and default retention.
        s3 = root.client()
        s3.put_bucket_policy(Bucket="vault", Policy=deny_uploads("vault"))
        until = s3.head_object(Bucket="vault", Key="locked")["ObjectLockRetainUntilDate"]
        done = restore(url, tmp_path / "migrated", "--configuration")
        assert done.returncode == 0, done.stdout
        with Server(options[0], data=tmp_path / "migrated") as server:
            assert_protected(Remote(server.port).client(), "vault", until)


class CountingLine(Line):
    """Counts requests, and holds the first uploads back until `at_once` of them are waiting."""

    def __init__(self, at_once: int) -> None:
        self.methods: list[bytes] = []
        self.uploads = itertools.count(1)
        self.at_once = at_once
        self.is_busy = threading.Event()
        super().__init__()

    def pass_on(self, source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                self.methods += re.findall(rb"^([A-Z]+) /\S* HTTP/1.1\r\n", data)
                if re.match(rb"PUT /photos/\d", data):
                    if next(self.uploads) == self.at_once:
                        self.is_busy.set()
                    self.is_busy.wait(60)
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)


@pytest.mark.heavy
def test_a_first_sync_needs_two_round_trips_for_sixteen_objects(tmp_path: Path) -> None:
    """Round trips decide how long it takes over a slow line, whatever else this machine does."""
    count = 1000
    data = tmp_path / "source"
    with (
        Server("--quiet", "--bucket=photos", data=data) as source,
        client_of(source, "photos") as s3,
    ):
        for number in range(count):
            s3.put(f"{number % 10}/{number}", random.randbytes(1024)).ok()
    line = CountingLine(at_once=16)
    with minio(tmp_path) as remote, line.listener:
        line.port = remote.port
        with start_source(data, remote._replace(port=line.listener.getsockname()[1]).url) as source:
            assert line.is_busy.wait(50)
            source.wait_for_line(f"resync finished: compared {count} keys, sent {count},", 900)
            status = Path(f"/proc/{source.process.pid}/status")
            peak = status.read_text().split("VmHWM:")[1].split()[0] if status.exists() else "0"
        pages = remote.client().get_paginator("list_objects_v2").paginate(Bucket="photos")
        assert sum(page["KeyCount"] for page in pages) == count
    assert line.methods.count(b"PUT") == count + 1  # one creates the bucket
    assert len(line.methods) <= 2 * count + 50  # each upload follows a HEAD request
    assert int(peak) < 100 * 1024
