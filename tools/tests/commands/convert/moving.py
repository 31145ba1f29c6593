"""A server in this process that becomes a cluster node, and a clock that can run or jump."""

import contextlib
import os
import re
import sys
import tempfile
import time
from pathlib import Path

import pytest

import zs3
import zs3_dist
from support.checksums import md5_base64
from support.client import Client
from support.flushes import replace_syncfs
from support.mirror_site import run_command
from support.signatures import ADMIN
from zs3_tools.commands import convert
from zs3_tools.program.running_servers import RUNNING
from zs3_tools.server.features.expiration import sweep_at_once
from zs3_tools.server.storage import clock
from zs3_tools.server.storage.clock import record_time

DAY = 86400
LIMITED = ("read-write@photos+locked/pets/", "keeper", "keeper-secret")
ACL = ",".join(map(":".join, (ADMIN, LIMITED)))
EXTENSIONS = "object-lock,users"


class Md5Client(Client):
    """Sends Content-MD5, which a test server requires for locks and configurations, as S3 does."""

    def request(self, method, path, query="", body=b"", headers=None):
        md5 = {"content-md5": md5_base64(body)} if method == "PUT" else {}
        return super().request(method, path, query, body, md5 | dict(headers or {}))


class Move(contextlib.ExitStack):
    """`s3` is an admin's client for the bucket "photos". `output` is from the last conversion."""

    def __init__(self, days_ago=0):
        super().__init__()
        if sys.platform != "linux":
            pytest.skip("zs3 convert needs Linux")
        self.top = Path(self.enter_context(tempfile.TemporaryDirectory())).resolve()
        self.top.chmod(0o755)
        self.old = self.top / "old"
        self.new = self.top / "new"
        self.patch = self.enter_context(pytest.MonkeyPatch.context())
        self.patch.setattr(os, "fsync", lambda _: None)
        replace_syncfs(self.patch, lambda _: True)
        self.patch.setattr(zs3_dist, "KEY_ROUNDS", 1)
        self._fake_clocks(days_ago)
        self.running = self.enter_context(contextlib.ExitStack())
        self.start_old(bucket="photos")

    def _fake_clocks(self, days_ago):
        self.ahead = -days_ago * DAY  # of the system clock
        self.waited = 0  # the seconds that have been added to the uptime
        time_ns, clock_gettime = time.time_ns, time.clock_gettime
        self.patch.setattr(time, "time_ns", lambda: time_ns() + int(self.ahead * 1e9))
        self.patch.setattr(time, "time", lambda: time.time_ns() / 1e9)
        self.patch.setattr(time, "clock_gettime", lambda kind: clock_gettime(kind) + self.waited)
        self.callback(vars(clock.CLOCK).update, vars(clock.CLOCK).copy())
        self.callback(vars(clock.CLOCK).clear)

    def wait(self, days):
        """Let time pass."""
        self.waited += days * DAY
        self.jump(days)

    def jump(self, days):
        """Set the system clock, which a running server notices."""
        self.ahead += days * DAY
        zs3.forget_buckets()
        record_time(self.service.store)

    def stop(self):
        self.running.close()

    def _start(self, data, **options):
        self.stop()
        vars(clock.CLOCK).clear()  # as in a new process
        options = {"acl": ACL, "extension": EXTENSIONS, "min_part_size": 1} | options
        self.server = self.running.enter_context(zs3.start(data_dir=data, no_page=True, **options))
        self.service = RUNNING[self.server].service
        self.port = int(self.server.url.rpartition(":")[2])
        self.s3 = self.client("photos")
        self.jump(0)

    def start_old(self, **options):
        self._start(self.old, **options)

    def start_node(self, **options):
        self._start(self.new, distributed=True, **options)

    def client(self, bucket, credential=ADMIN):
        s3 = Md5Client([self.port], bucket, credential)
        return self.running.enter_context(contextlib.closing(s3))

    def convert(self, *options):
        """Stop the server, and return the exit status of `zs3 convert`."""
        self.stop()
        status, self.output = run_command(convert, str(self.old), str(self.new), *options)
        return status

    def switch(self, *options):
        """Convert, and start the node."""
        assert self.convert(*options) == 0, self.output
        self.start_node()

    def lines(self, start):
        """Return the lines of the output that begin with a text."""
        return re.findall(f"(?m)^{re.escape(start)}.*", self.output)

    def sweep(self):
        """Apply the lifecycle rules."""
        sweep_at_once(self.service, time.time())

    def is_refused_by_nodes(self):
        try:
            self.start_node()
        except OSError as error:
            return "is unfinished" in str(error)
        return False


def set_versioning(s3, state="Enabled"):
    body = f"<VersioningConfiguration><Status>{state}</Status></VersioningConfiguration>"
    return s3.on_bucket("PUT", "versioning", body.encode())


def set_rules(s3, **rules):
    """Set lifecycle rules for all keys. Each argument has a rule's ID and its action."""
    body = "".join(
        f"<Rule><ID>{name}</ID><Status>Enabled</Status><Filter/>{action}</Rule>"
        for name, action in rules.items()
    )
    document = f"<LifecycleConfiguration>{body}</LifecycleConfiguration>"
    s3.on_bucket("PUT", "lifecycle", document.encode()).ok()


def expiration(days):
    return f"<Expiration><Days>{days}</Days></Expiration>"


def noncurrent_expiration(days):
    element = "NoncurrentVersionExpiration"
    return f"<{element}><NoncurrentDays>{days}</NoncurrentDays></{element}>"


def retention(days, mode="COMPLIANCE"):
    """Return the headers that lock an upload."""
    until = zs3.iso_date(time.time() + days * DAY)
    return {"x_amz_object_lock_mode": mode, "x_amz_object_lock_retain_until_date": until}


def locked_bucket(move):
    s3 = move.client("locked")
    s3.on_bucket("PUT", headers={"x-amz-bucket-object-lock-enabled": "true"}).ok()
    return s3


def put_version(s3, key, body=b"", **headers):
    return s3.put(key, body, **headers).ok().headers["x-amz-version-id"]


def erase(s3, key, version):
    return s3.on_key("DELETE", key, {"versionId": version})


def versions_of(s3):
    """Return (key, version ID, "Version" or "DeleteMarker") for each entry of a listing."""
    listing = s3.on_bucket("GET", "versions").ok().xml
    rows = (row for row in listing if row.tag in ("Version", "DeleteMarker"))
    return [(row.findtext("Key"), row.findtext("VersionId"), row.tag) for row in rows]


def write_by_hand(path, data, days_old=0):
    """Replace a file, as `mv` does."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.unlink(missing_ok=True)
    path.write_bytes(data)
    os.utime(path, (time.time() - days_old * DAY,) * 2)
