"""Generated requests and faults: the events that arrive are exactly those of a model."""

import contextlib
import hashlib
import os
import random
import shutil
from urllib.parse import unquote_plus

import pytest

import zs3
from support.checksums import md5_base64
from support.client import signed_put, tagging
from support.loop_disks import loop_disk
from support.nodes import start_cluster
from support.servers import ACL, Server, wait_until
from support.versions import delete, set_versioning, versions
from support.webhooks import Receiver

KEYS = ["a", "b c", "d/e+f", "é"]
CONTENTS = [b"", b"same", b"x" * 300_000]
WRONG_ETAG = '"0123"'
WRONG_CLOCK = """import time
real_time_ns = time.time_ns
time.time_ns = lambda: real_time_ns() + {} * 10**9
time.time = lambda: time.time_ns() / 1e9"""


class History:
    """Sends random requests. The model is built from their responses alone."""

    def __init__(self, seed, receiver):
        self.random = random.Random(seed)
        self.receiver = receiver
        self.s3 = None
        self.is_versioned = False
        self.expected = set()
        self.statuses = set()

    def expect(self, response, name, key, etag=None, version=None):
        self.statuses.add(response.status)
        if response.status < 300:
            version = version or response.headers.get("x-amz-version-id", "null")
            etag = etag and etag.strip('"')
            self.expected.add((response.headers["x-amz-request-id"], name, key, etag, version))

    def delivered(self):
        events = set()
        for record in list(self.receiver.records):
            name = record["eventName"]
            fields = record["s3"]["object"]
            etag = None if name.startswith("ObjectRemoved") else fields["eTag"]
            about = unquote_plus(fields["key"]), etag, fields.get("versionId", "null")
            events.add((record["responseElements"]["x-amz-request-id"], name, *about))
        return events

    def compare(self, *data_directories):
        self.receiver.status = 200
        wait_until(lambda: not any([*each.glob(".events/*/0*")] for each in data_directories))
        delivered = self.delivered()
        found = {"missing": self.expected - delivered, "invented": delivered - self.expected}
        assert found == {"missing": set(), "invented": set()}

    def send(self, count):
        requests = [self.put, self.put, self.put, self.copy, self.complete, self.tag]
        requests += [self.delete, self.delete_version, self.delete_many]
        for request in self.random.choices(requests, k=count):
            request(self.random.choice(KEYS))

    def enable_versioning(self):
        set_versioning(self.s3, "Enabled")
        self.is_versioned = True

    def condition(self):
        return self.random.choice([{}, {}, {}, {"if_none_match": "*"}, {"if_match": WRONG_ETAG}])

    def put(self, key):
        self.upload(key, self.random.choice(CONTENTS), **self.condition())

    def upload(self, key, body, **headers):
        response = self.s3.put(key, body, **headers)
        self.expect(response, "ObjectCreated:Put", key, hashlib.md5(body).hexdigest())

    def copy(self, key):
        response = self.s3.copy(self.random.choice(KEYS), key, **self.condition())
        self.expect(response, "ObjectCreated:Copy", key, response.text("ETag"))

    def complete(self, key):
        upload = self.s3.on_key("POST", key, "uploads").text("UploadId")
        part = upload and self.s3.put_part(key, upload, 1, self.random.choice(CONTENTS))
        if part and part.status == 200:
            response = self.s3.complete(key, upload, [(1, part.etag)], **self.condition())
            name = "ObjectCreated:CompleteMultipartUpload"
            self.expect(response, name, key, response.text("ETag"))

    def tag(self, key):
        response = self.s3.on_key("PUT", key, "tagging", tagging([("t", self.random.choice("12"))]))
        self.expect(response, "ObjectTagging:Put", key, self.s3.head(key).headers.get("etag"))

    def deletion_name(self):
        return f"ObjectRemoved:{'DeleteMarkerCreated' if self.is_versioned else 'Delete'}"

    def delete(self, key):
        condition = self.random.choice([{}, {"if_match": WRONG_ETAG}])
        self.expect(self.s3.delete(key, **condition), self.deletion_name(), key)

    def delete_version(self, key):
        if self.is_versioned and (rows := versions(self.s3, prefix=key)):
            version = self.random.choice(rows)[1]
            self.expect(delete(self.s3, key, version), "ObjectRemoved:Delete", key)

    def delete_many(self, refused):
        objects = [zs3.xml(Key=key, ETag=WRONG_ETAG if key == refused else None) for key in KEYS]
        body = zs3.xml(Delete=zs3.xml(Object=objects)).encode()
        response = self.s3.on_bucket("POST", "delete", body, {"content-md5": md5_base64(body)})
        for node in response.xml.findall("Deleted"):
            version = node.findtext("DeleteMarkerVersionId")
            self.expect(response, self.deletion_name(), node.findtext("Key"), version=version)

    def crash_during_upload(self, server):
        with server.client().connect() as connection:
            key = self.random.choice(KEYS)
            connection.send(signed_put(server.client("photos"), key, 9**7, expect="100-continue"))
            assert b" 100 " in connection.file.readline()
            server.kill()

    def send_to_full_disk(self, point):
        with (point / "filler").open("wb") as filler:
            with contextlib.suppress(OSError):  # it gets all the space that there is
                os.posix_fallocate(filler.fileno(), 0, shutil.disk_usage(point).total)
            filler.truncate(filler.seek(0, os.SEEK_END) - self.random.choice([0, 8192, 100_000]))
            os.fsync(filler.fileno())
        self.upload(self.random.choice(KEYS), CONTENTS[-1])
        self.send(8)
        (point / "filler").unlink()
        self.upload("room", b"")  # this also saves the events that have waited in memory


@pytest.fixture
def history(seed):
    receiver = Receiver()
    yield History(seed, receiver)
    receiver.stop()


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize("seed", range(8))
def test_power_failures_and_full_disks_neither_lose_nor_invent_events(tmp_path, history):
    options = ACL, "--bucket=photos", "--workers=1", "--fsync", f"--events={history.receiver.url}"
    choose = history.random.choice
    with loop_disk("ext4", tmp_path / "disk") as disk:
        point = disk.mounts.inside(disk.point)

        def start():
            prelude = disk.mounts.prelude(WRONG_CLOCK.format(choose([-600, 0, 600])))
            return Server(*options, data=disk.point / "data", prelude=prelude)

        for life in range(4):
            history.receiver.status = choose([200, 503, 503])
            with start() as server, contextlib.closing(server.client("photos")) as history.s3:
                if life == 2:
                    history.enable_versioning()
                history.send(10)
                history.send_to_full_disk(point)
                history.send(10)
                choose([Server.kill, history.crash_during_upload])(server)
            disk.lose_power()
        history.receiver.status = 200
        with start():
            history.compare(point / "data")
    assert {200, 412, 507} <= history.statuses


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0])
def test_a_cluster_that_loses_its_quorum_neither_loses_nor_invents_events(tmp_path, history):
    history.receiver.status = 503
    nodes = start_cluster(tmp_path, 3, ACL, f"--events={history.receiver.url}")
    first, second, third = nodes
    with first, second, third:
        for node in reversed(nodes):
            with contextlib.closing(node.client("photos")) as history.s3:
                if node is third:
                    history.s3.on_bucket("PUT").ok()
                if node is first:
                    history.enable_versioning()
                history.send(20)
                for key in KEYS:
                    history.upload(key, b"same")
        history.crash_during_upload(third)
        second.kill()
        with contextlib.closing(first.client("photos")) as history.s3:
            history.upload("a", b"refused")
        first.kill()
        history.receiver.status = 200
        for node in nodes:
            node.start()
        history.compare(*(node.data for node in nodes))
    assert {200, 412, 503} <= history.statuses
