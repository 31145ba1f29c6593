"""What `zs3 backup`, `zs3 verify` and `zs3 restore-backup` do with a cluster, and reject."""

import contextlib
import itertools
import json
import os
import re
import shutil
import sqlite3
import subprocess
import sys
import time

import pytest

import zs3
from releases import RELEASES
from support.backup_site import ONE_DAY, in_child, inside, served_by, tree
from support.client import Client
from support.corruption import flip_bit
from support.key_commands import new_key, outcome, users
from support.loop_disks import failing_disk
from support.mirror_site import run_command
from support.mirrors import ENABLED
from support.nodes import BIG, DEFAULT_ADMIN, NODES, Process
from support.real_minio import released_command
from support.servers import wait_until
from zs3_tools.commands import backup, restore_backup, status, verify
from zs3_tools.server.serving.own_paths import STATUS_PATH

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="zs3 backup needs Linux")
OLD, NEW = (
    "--cluster-secret=the-old-secret-of-the-test",
    "--cluster-secret=a-new-secret-of-the-test",
)
DENY = {"Effect": "Deny", "Principal": "*", "Action": "s3:DeleteObject"}
POLICY = json.dumps({"Statement": [DENY | {"Resource": "arn:aws:s3:::photos/kept"}]}).encode()


class Site(contextlib.ExitStack):
    """A cluster of one node, which has the bucket "photos", and a destination."""

    def __init__(self, top):
        super().__init__()
        self.top = top
        self.destination = top / "backups"
        self.destination.mkdir()
        self.callback(self.kill_all)
        self.node = self.start("old", OLD, "--acl=admin:minioadmin:minioadmin,reader:bob:battery")
        self.s3 = self.client(self.node)
        self.s3.on_bucket("PUT").ok()
        self.s3.put("small", b"meow", x_amz_meta_a="b").ok()
        self.s3.put("large", BIG).ok()

    def kill_all(self):
        while NODES:
            NODES.pop().kill()

    def start(self, name, *flags):
        node = Process(self.top / name, "--no-fsync", *flags)
        node.wait(lambda ping: ping["ready"])
        return node

    def client(self, node):
        return self.enter_context(contextlib.closing(Client([node.port], "photos", DEFAULT_ADMIN)))

    def arguments(self, node=None):
        node = node or self.node
        return str(self.destination), f"--data-dir={node.data}", f"--port={node.port}"

    def run(self, module, *arguments):
        code, self.output = run_command(module, *map(str, arguments))
        return code

    def back_up(self, *options, node=None):
        return self.run(backup, *self.arguments(node), *options)

    def newest(self):
        return max(self.destination.glob("0*"))

    def restore(self, name, *options):
        return self.run(restore_backup, self.newest(), f"--data-dir={self.top / name}", *options)

    def blocks(self, directory=None):
        return sorted((directory or self.node.data).glob(".cas/??/*.blob"))


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path) as found:
        yield found


def refusal(command, data, *flags):
    """Return the message of a node that does not start."""
    command = [*command, "--distributed", "--port=0", f"--data-dir={data}", *flags]
    done = subprocess.run(command, capture_output=True, text=True, timeout=40, check=False)
    assert done.returncode
    return done.stderr


def test_a_restore_founds_a_cluster_that_serves_the_same_but_not_with_the_old_secret(site):
    site.s3.on_bucket("PUT", "versioning", ENABLED).ok()
    site.s3.on_bucket("PUT", "policy", POLICY).ok()
    site.s3.put("small", b"purr", x_amz_acl="public-read").ok()
    site.s3.delete("large").ok()
    expected = served_by(site.s3)
    assert site.back_up() == 0 and "Backed up 1 object " in site.output
    before = tree(site.destination)
    assert site.run(verify, f"--data-dir={site.newest()}") == 0 and "3 intact blocks" in site.output
    assert site.restore("new") == 0 and "--mirror" in site.output
    assert site.output.splitlines()[:2] == [
        "photos: 1 object, 2 noncurrent versions",
        "  has 1 object with a public ACL",
    ]
    assert {path.stat().st_nlink for path in site.blocks(site.top / "new")} == {1}
    assert "new --cluster-secret" in refusal(Process.program, site.top / "new", OLD)
    assert served_by(site.client(site.start("new", NEW))) == expected
    assert tree(site.destination) == before


@pytest.mark.slow
def test_a_restore_brings_back_the_stored_keys_and_names_them(site):
    keys = [new_key(site.node.port, name) for name in ("app", "revoked")]
    assert site.back_up() == 0 and ".users" not in site.output
    assert (site.newest() / "metadata.db").stat().st_mode & 0o077 == 0
    users(site.node.port, "remove", "revoked").ok()
    assert site.restore("new") == 0 and ".users" not in site.output
    assert "Access keys that come back from the backup: app, revoked\n" in site.output
    restored = site.start("new", NEW)
    assert [outcome(restored.port, key) for key in keys] == ["ok", "ok"]


@pytest.mark.slow
@pytest.mark.heavy
def test_a_backup_that_2_0_0_has_made_of_stored_keys_is_restored(site):
    key = new_key(site.node.port, "app")
    old = released_command(RELEASES["2.0.0"], site.top)
    subprocess.run([*old, "backup", *site.arguments()], check=True)
    assert site.restore("new") == 0, site.output
    assert outcome(site.start("new", NEW).port, key) == "ok"


@pytest.mark.slow
def test_a_restored_node_passes_the_probe_of_orchestrators_as_soon_as_it_serves(site):
    assert site.back_up() == 0 and site.restore("new") == 0
    restored = site.start("new", NEW)
    code, body = restored.ask("GET", "/_zs3/ready?replicated=true", credential=None)
    assert code == 200, body.decode()


def test_a_second_backup_and_a_scratch_restore_share_the_intact_blocks(site):
    assert site.back_up() == 0
    first = site.newest()
    flip_bit(site.blocks(first)[0])
    assert site.run(verify, f"--data-dir={first}") == 1 and "photos/large" in site.output
    assert site.restore("new") == 2 and "photos/large" in site.output
    assert site.back_up() == 1 and "Earlier backups have 1 corrupted" in site.output
    assert site.newest().name.endswith("Z")
    assert [path.stat().st_nlink for path in site.blocks(site.newest())] == [1, 2, 2]
    assert site.restore("backups/scratch") == 0
    assert [path.stat().st_nlink for path in site.blocks(site.newest())] == [2, 3, 3]
    assert site.restore("new") == 0  # it repeats the failed restore


def test_a_lost_block_makes_the_backup_incomplete_unless_an_earlier_backup_has_it(site):
    assert site.back_up() == 0
    site.blocks()[0].unlink()
    assert site.back_up() == 0
    for path in site.destination.glob("0*"):
        shutil.rmtree(path)
    assert site.back_up() == 1 and site.newest().name.endswith("-incomplete")
    assert site.run(status, f"--port={site.node.port}") == 1 and "photos/large" in site.output
    assert site.restore("new") == 2 and site.restore("new", "--accept-damage") == 1
    assert site.client(site.start("new", NEW)).get("small").body == b"meow"


def test_a_node_gets_the_blocks_that_it_lacks_from_another_node(site):
    other = Process(site.top / "other", "--no-fsync", OLD, bootstrap=site.node)
    wait_until(lambda: len(site.blocks(other.data)) == 3, 60)
    for path in site.blocks():
        flip_bit(path)
    assert site.back_up() == 0 and len(site.blocks(site.newest())) == 3


def test_a_node_without_a_quorum_makes_no_backup(site):
    other = Process(site.top / "other", "--no-fsync", OLD, bootstrap=site.node)
    other.members(2)
    wait_until(lambda: other.ask("GET", "/_zs3/ready?replicated=true", b"", None)[0] == 200, 60)
    other.kill()
    wait_until(lambda: site.node.ask("GET", "/_zs3/ready", b"", None)[0] == 503, 60)
    assert site.back_up() == 2 and "outdated" in site.output


def test_changed_metadata_is_neither_backed_up_nor_restored(site):
    assert site.back_up() == 0
    flip_bit(site.newest() / "metadata.db", 5000)
    assert site.run(verify, f"--data-dir={site.newest()}") == 1
    assert site.restore("new", "--accept-damage") == 2
    with contextlib.closing(sqlite3.connect(site.node.data / ".index/records.db")) as db, db:
        db.execute("DELETE FROM refs")
    assert site.back_up() == 2 and "corrupted" in site.output


def test_a_backup_keeps_deleted_blocks_only_while_it_runs_and_the_status_reports_a_stall(site):
    def problems():
        report = json.loads(site.node.ask("GET", STATUS_PATH)[1])
        return " ".join(report["backup"]["problems"])

    def hang():
        """The destination hangs at the first write after the snapshot."""
        site.s3.delete("large").ok()
        site.s3.put("unused", BIG[:5000]).ok()
        site.s3.delete("unused").ok()
        time.sleep(3)  # the grace period, and several rounds of garbage collection
        assert len(site.blocks()) == 4 and problems() == ""
        for path in site.node.data.glob(".locks/*"):
            os.utime(path, (time.time() - 61,) * 2)
        assert "has stalled" in problems() and "frees the space" in problems()
        with contextlib.closing(sqlite3.connect(site.node.data / ".index/records.db")) as db:
            assert db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()[0] == 0  # not busy

    def prepare():
        numbers = itertools.count()

        def audit(event, details):
            if event == "open" and str(details[0]).endswith("metadata.db") and not next(numbers):
                hang()

        sys.addaudithook(audit)

    site.s3.close()  # the child must not share a connection
    code, output = in_child(backup, *site.arguments(), prepare=prepare)
    assert code == 0 and len(site.blocks(site.newest())) == 3, output
    assert problems() == ""
    wait_until(lambda: not site.blocks())


@pytest.mark.heavy
def test_only_the_cluster_or_its_replacement_continues_a_destination(site):
    assert site.back_up() == 0 and site.restore("new") == 0
    restored, empty = site.start("new", NEW), site.start("empty", f"{NEW}-2")
    for node in (restored, empty):
        assert site.back_up(*ONE_DAY, node=node) == 2 and "not from this cluster" in site.output
    site.node.kill()
    assert site.back_up() == 2 and "No response" in site.output
    assert site.back_up(node=empty) == 2
    shutil.rmtree(site.node.data)
    Process(site.node.data, NEW, bootstrap=restored).members(2)  # in the old node's place
    assert site.back_up(node=restored) == 0
    assert site.run(restore_backup, site.destination) == 2
    assert len(set(re.findall(r"objects +cluster (\S+)", site.output))) == 2
    with zs3.start(data_dir=site.top / "standalone"):
        assert site.run(backup, site.destination, f"--data-dir={site.top}/standalone") == 2
    assert len(list(site.destination.glob("0*"))) == 2


@pytest.mark.heavy
@pytest.mark.parametrize("has_bootstrap", [True, False])
def test_a_restored_node_stops_when_it_meets_another_cluster(site, has_bootstrap):
    site.s3.on_bucket("PUT", "policy", POLICY).ok()
    assert site.back_up() == 0
    other = site.start("other", NEW, "--bucket=photos")
    third = Process(site.top / "third", NEW, bootstrap=other)
    third.members(2)
    assert site.restore("new") == 0
    restored = Process(site.top / "new", NEW, bootstrap=other if has_bootstrap else None)
    if not has_bootstrap:
        third.kill()
        third.join = [f"--bootstrap=127.0.0.1:{other.port},127.0.0.1:{restored.port}"]
        third.start()
    restored.logs("This node was restored")
    assert site.run(status, f"--port={restored.port}") == 1 and "was restored" in site.output
    assert restored.ask("GET", "/photos/small")[0] == 503
    assert other.ask("GET", "/photos/small")[0] == 404


def test_only_an_admin_gets_blocks_and_the_fingerprint(site):
    for path in (f"/_zs3/blocks/{site.blocks()[0].stem}", "/_zs3/key-fingerprint"):
        credentials = None, ("reader", "bob", "battery"), DEFAULT_ADMIN
        statuses = [site.node.ask("GET", path, credential=each)[0] for each in credentials]
        assert statuses == [403, 403, 200]


@pytest.mark.heavy
@pytest.mark.parametrize("command", [backup, restore_backup])
def test_a_disk_that_rejects_writes_fails_the_command_until_it_is_repeated(site, command):
    expected = served_by(site.s3)
    assert site.back_up() == 0
    with failing_disk(site.top / "disk") as disk:
        arguments = backup, disk.point, *site.arguments()[1:]
        if command is restore_backup:
            arguments = restore_backup, site.newest(), f"--data-dir={disk.point}/new"
        disk.fail(after_bytes=1 << 20)
        assert in_child(*arguments, prepare=inside(disk.mounts))[0] == 2
        disk.repair()
        disk.remount()
        code, output = in_child(*arguments, prepare=inside(disk.mounts))
        assert code == 0, output
        disk.lose_power()
        [copy] = disk.mounts.inside(disk.point).glob("[0n]*")
        place = site.top / "new" if command is restore_backup else site.destination / "000002-copy"
        subprocess.run(["cp", "-a", copy, place], check=True)
    assert command is restore_backup or site.restore("new") == 0
    assert served_by(site.client(site.start("new", NEW))) == expected
