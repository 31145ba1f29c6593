"""A declared append-only key prepares its bucket, and destroys no version in any state of it."""

import itertools
import json
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote

import pytest

import zs3
from support.boto import raw_client
from support.checksums import md5_base64
from support.client import signed_put
from support.forms import post_form, signed_form
from support.presets import add_key
from support.servers import (
    CHANGED,
    HERE,
    QUICK_FOUNDING,
    QUICK_KEY,
    Server,
    distributed,
    single_server,
    wait_until,
)
from support.sessions import assume_role
from support.signatures import ADMIN
from support.versions import delete, delete_versions, set_versioning, state_of, versions

BUCKETS = [f"backups-{number}" for number in range(40)]
LAPTOP = (f"append-only@{'+'.join(BUCKETS)}", "laptop", "laptop-secret")
KOPIA = ("append-only-object-lock@backups", "kopia", "kopia-secret")
ACL = ",".join(map(":".join, [ADMIN, LAPTOP]))
WRITES = {
    "put": lambda s3: s3.put("db", b"new"),
    "copy": lambda s3: s3.copy("other", "db"),
    "form": lambda s3: post_form(s3, signed_form(s3.bucket, {"key": "db"}, credential=LAPTOP)),
    "delete": lambda s3: s3.delete("db"),
    "batch": lambda s3: s3.delete_objects(["missing", "db"]),
    "session": lambda s3: assume_role(s3).put("db", b"new"),
}
KINDS = ["standalone", pytest.param("cluster", marks=pytest.mark.slow)]


@pytest.fixture(scope="module", params=KINDS)
def server(request, tmp_path_factory):
    data = tmp_path_factory.mktemp("append") / "data"
    with single_server(request.param, f"--acl={ACL}", "--extension=temporary-keys", data=data) as s:
        s.unused_buckets = iter(BUCKETS)
        yield s


@pytest.fixture
def root(server):
    return filled(server.client(next(server.unused_buckets)))


def filled(root):
    root.on_bucket("PUT").ok()
    root.put("db", b"original").ok()
    root.put("other", b"other").ok()
    return root


def has_original(root, key="db"):
    return root.get(key, {"versionId": "null"}).body == b"original"


def suspend(root):
    set_versioning(root, "Suspended")


def recreate(root):
    for row in versions(root):
        delete(root, row.key, row.id).ok()
    root.on_bucket("DELETE").ok()
    filled(root)


@pytest.mark.parametrize("write", WRITES)
def test_the_first_write_enables_versioning_also_in_a_recreated_bucket(server, root, write):
    for _ in range(2):
        assert b"<Error>" not in WRITES[write](root.using(LAPTOP)).ok().body
        assert state_of(root) == "Enabled" and has_original(root)
        assert root.get("db").body != b"original"
        recreate(root)
    server.wait_for_line(f"enabled versioning in the bucket {root.bucket} .* 'laptop'")


def test_a_suspension_stops_writes_until_an_admin_ends_it(root):
    laptop = root.using(LAPTOP)
    upload, abandoned = laptop.create_upload("db"), laptop.create_upload("db")
    parts = [(1, laptop.put_part("db", upload, 1, b"new").ok().etag)]
    suspend(root)
    for write in (*WRITES.values(), lambda s3: s3.complete("db", upload, parts)):
        assert "until an admin enables versioning" in write(laptop).text("Message")
    assert state_of(root) == "Suspended" and has_original(laptop)
    laptop.on_key("DELETE", "db", {"uploadId": abandoned}).ok()

    def is_reported():
        report = json.loads(root.request("GET", "/_zs3/status").body)
        return f"{root.bucket}," in str(report["accounts"]["problems"])

    assert is_reported()
    set_versioning(root, "Enabled")
    laptop.complete("db", upload, parts).ok()
    assert has_original(root) and not is_reported()


def test_the_null_version_of_an_unversioned_bucket_cannot_be_deleted(root):
    laptop = root.using(LAPTOP)
    assert delete(laptop, "db", "null").error == "AccessDenied"
    assert has_original(laptop) and not state_of(root)
    assert b"AccessDenied" in delete_versions(laptop, [("db", "null")]).body
    assert has_original(root)


def test_the_key_does_not_configure_another_bucket(server):
    root = filled(server.client("foreign"))
    for write in WRITES.values():
        assert b"AccessDenied" in write(root.using(LAPTOP)).body
    assert not state_of(root)


@pytest.mark.parametrize("size", [10, 100_000])
@pytest.mark.parametrize("change", [suspend, recreate])
def test_a_change_during_an_upload_refuses_that_upload(root, change, size):
    laptop = root.using(LAPTOP)
    with laptop.connect() as connection:
        connection.send(signed_put(laptop, "db", size, expect="100-continue"))
        assert connection.file.peek().startswith(b"HTTP/1.1 100")
        change(root)
        connection.send(bytes(size))
        assert connection.answer().error == "AccessDenied"
    assert has_original(root)


@pytest.mark.slow
def test_no_version_is_lost_while_an_admin_switches_versioning(root):
    keys = [f"key-{number}" for number in range(150)]
    for key in keys:
        root.put(key, b"original").ok()
    is_done = threading.Event()

    def switch():
        while not is_done.is_set():
            set_versioning(root, "Enabled")
            suspend(root)

    laptop = root.using(LAPTOP)
    writes = itertools.cycle([laptop.put, laptop.delete, lambda key: laptop.delete_objects([key])])
    with ThreadPoolExecutor(1) as thread:
        switching = thread.submit(switch)
        try:
            assert {next(writes)(key).status for key in keys} <= {200, 204, 403}
        finally:
            is_done.set()
    switching.result()
    assert [key for key in keys if not has_original(root, key)] == []


# Holds back a node's next command while the file `hold` exists, as a slow link to the leader would.
SLOW_LINK = """
import time
change = zs3_dist.Cluster.change
def delayed(*arguments, **fields):
    if os.path.exists("hold"):
        os.rename("hold", "held")
        while os.path.exists("held"):
            time.sleep(0.01)
    return change(*arguments, **fields)
zs3_dist.Cluster.change = delayed
"""


def test_a_suspension_that_overtakes_a_nodes_command_costs_no_version(tmp_path):
    prelude = CHANGED.format(f"{QUICK_KEY}; {QUICK_FOUNDING}{SLOW_LINK}")
    cases = itertools.product(["put", "batch"], [True, False])
    with (
        ThreadPoolExecutor(1) as thread,
        Server(f"--acl={ACL}", *distributed([]), data=tmp_path / "data", prelude=prelude) as node,
    ):
        for bucket, (write, is_new) in zip(BUCKETS, cases, strict=False):
            root = filled(node.client(bucket))
            if is_new:
                root.delete("db").ok()
            set_versioning(root, "Enabled")
            (tmp_path / "hold").touch()
            writing = thread.submit(WRITES[write], root.using(LAPTOP))
            wait_until((tmp_path / "held").exists)
            suspend(root)
            if is_new:
                root.put("db", b"original").ok()
            (tmp_path / "held").unlink()
            assert (b"AccessDenied" in writing.result().body) == is_new
            assert has_original(root)


def test_a_read_only_server_does_not_enable_versioning(tmp_path):
    (tmp_path / BUCKETS[0]).mkdir()
    with zs3.start(acl=ACL, data_dir=tmp_path, read_only=True) as server:
        laptop = raw_client(server, BUCKETS[0], LAPTOP)
        assert laptop.put("db").error == "AccessDenied" and not state_of(laptop)


@pytest.mark.parametrize("is_declared", [True, False])
def test_the_mirror_saves_what_a_key_enables_in_an_existing_bucket(is_declared):
    acl = ",".join(map(":".join, [ADMIN, KOPIA]))
    with zs3.start(acl=":".join(ADMIN)) as target:
        url = target.url.replace("//", f"//{ADMIN[1]}:{quote(ADMIN[2], safe='')}@")
        with zs3.start(
            acl=acl, extension="mirror", mirror=url, mirror_configuration=True
        ) as source:
            root = filled(raw_client(source, "backups", ADMIN))
            if is_declared:
                root.using(KOPIA).put("db").ok()
            else:
                add_key(root, "stored", buckets=["backups"], preset="append-only-object-lock")
            copy = raw_client(target, "backups", ADMIN)
            saved = [copy.get(key).body for key in copy.keys("")]
    assert b"Enabled" in saved and any(b"<ObjectLockEnabled>" in each for each in saved)


@pytest.mark.parametrize("kind", KINDS)
def test_the_guides_policy_for_kopia_limits_a_declared_keys_retention(kind, tmp_path):
    guide = (HERE / "docs/guides/object-lock.md").read_text(encoding="utf-8")
    policy = re.search(r"--policy '([^']+)'", guide)[1]
    acl = ",".join(map(":".join, [ADMIN, KOPIA]))

    def until(days):
        return zs3.iso_date(time.time() + days * 86400)

    def upload(days):
        lock = {"x-amz-object-lock-mode": "COMPLIANCE", "content-md5": md5_base64(b"")}
        lock["x-amz-object-lock-retain-until-date"] = until(days)
        return kopia.put("db", x_amz_acl="public-read", **lock)

    def extend(days):
        body = zs3.xml(Retention=zs3.xml(Mode="COMPLIANCE", RetainUntilDate=until(days))).encode()
        return kopia.on_key("PUT", "db", "retention", body, {"content-md5": md5_base64(body)})

    with single_server(kind, f"--acl={acl}", "--bucket=backups", data=tmp_path / "data") as server:
        root = server.client("backups")
        root.on_bucket("PUT", "policy", policy.encode()).ok()
        kopia = root.using(KOPIA)
        version = upload(30).ok().headers["x-amz-version-id"]
        server.wait_for_line("enabled Object Lock in the bucket backups")
        assert [extend(days).status for days in (35, 36, 1)] == [200, 403, 403]
        assert upload(36).status == root.unsigned("GET", "/backups/db").status == 403
        assert delete(root, "db", version).error == "AccessDenied"
