"""`zs3 convert` with real processes: its name, other clusters, earlier releases and the bundle."""

import contextlib
import json
import subprocess
import sys

import pytest

from releases import RELEASES
from support.backup_site import in_child, inside, served_by
from support.loop_disks import failing_disk
from support.mirror_site import run_command
from support.real_minio import released_command
from support.servers import Server, distributed, wait_until
from tools.tests.commands.convert.moving import ACL, set_versioning
from zs3_tools.commands import bundle, convert

OPTIONS = (f"--acl={ACL}", "--gossip-interval-ms=300")


def served(server):
    with contextlib.closing(server.client()) as s3:
        return served_by(s3)


def test_a_node_on_a_standalone_directory_names_the_command(move):
    move.new = move.old
    with pytest.raises(OSError, match="zs3 convert OLD NEW"):
        move.start_node()


@pytest.mark.slow
def test_a_converted_node_stops_instead_of_merging_into_another_cluster(move):
    assert move.convert() == 0
    with Server(*OPTIONS, *distributed([]), "--bucket=photos", data=move.top / "other") as other:
        with Server(*OPTIONS, *distributed([other]), data=move.new, ready=False) as node:
            node.wait_for_line("another cluster with the same secret")
        assert not any(len(name) == 3 for name in served(other))


@pytest.mark.heavy
def test_nodes_of_the_last_release_join_a_converted_node(move):
    set_versioning(move.s3).ok()
    move.s3.put("cat", b"purr" * 2000).ok()
    expected = served_by(move.s3)
    assert move.convert() == 0
    _, script = released_command(next(iter(RELEASES.values())), move.top)
    options = (*OPTIONS, "--extension=object-lock")
    with (
        Server(*options, *distributed([]), data=move.new) as first,
        Server(*options, *distributed([first]), data=move.top / "second", script=script) as second,
        contextlib.closing(second.client()) as s3,
    ):
        wait_until(lambda: json.loads(s3.unsigned("GET", "/_zs3/ping").body)["complete"], 120)
        first.kill()
        assert served(second) == expected


@pytest.mark.heavy
@pytest.mark.parametrize("release", RELEASES)
def test_the_data_of_each_release_converts(move, release):
    move.stop()
    move.old = move.top / "released"
    _, script = released_command(RELEASES[release], move.top)
    acl = f"--acl={ACL.partition(',')[0]}"
    with (
        Server(acl, "--min-part-size=1", data=move.old, script=script, ready=False) as old,
        contextlib.closing(old.client("photos")) as s3,
    ):
        s3.on_bucket("PUT").ok()
        s3.put("Cat", b"meow", x_amz_meta_a="b").ok()
        set_versioning(s3)  # the first releases have no versioning
        for key in ("Cat", "odd//Key", "odd//Key", "deleted"):
            s3.put(key, key.encode() * 1000).ok()
        s3.multipart("parts", [b"one", b"two"]).ok()
        s3.delete("deleted").ok()
    assert move.convert() == 0 and not move.lines("Changed") and not move.lines("Not copied")
    move.start_old()
    expected = served_by(move.s3)
    move.start_node()
    assert served_by(move.s3) == expected


@pytest.mark.heavy
def test_a_bundle_without_extensions_converts(move):
    move.stop()
    archive = move.top / "zs3.pyz"
    assert run_command(bundle, f"--output={archive}", "--extension=")[0] == 0
    subprocess.run([sys.executable, archive, "convert", move.old, move.new], check=True)
    move.start_node()
    assert move.s3.get("cat").body == b"meow"


@pytest.mark.heavy
def test_a_disk_that_rejects_writes_fails_the_command_and_a_power_failure_loses_nothing(move):
    move.s3.put("large", bytes(range(251)) * 20_000).ok()
    expected = served_by(move.s3)
    move.stop()
    move.patch.undo()  # the flushes must be real
    with failing_disk(move.top / "disk") as disk:
        arguments = convert, move.old, disk.point / "new"
        disk.fail(after_bytes=1 << 20)
        assert in_child(*arguments, prepare=inside(disk.mounts))[0] == 2
        disk.repair()
        disk.remount()
        status, output = in_child(*arguments, prepare=inside(disk.mounts))
        assert status == 0, output
        disk.lose_power()
        subprocess.run(["cp", "-a", disk.mounts.inside(disk.point / "new"), move.new], check=True)
    move.start_node()
    assert served_by(move.s3) == expected
