"""`zs3 quota` and `mc quota` change a quota while the server runs, and no server ignores it."""

import contextlib
import json
import shutil
import subprocess
from urllib.parse import urlsplit

import pytest

import zs3
from releases import RELEASES
from support.client import Client
from support.real_minio import released_command
from support.servers import (
    ACL,
    Server,
    distributed,
    lone_server,
    run_zs3,
    wait_until,
)
from support.signatures import ADMIN, READER
from zs3_tools.program.commands import run_command

TENANT = "admin@photos", "TENANT", "tenant-secret"
GOSSIP = "--gossip-interval-ms=100"


@pytest.fixture
def quota(capsys):
    """A function that runs `zs3 quota`, and returns its exit status and its output."""

    def run(server, *arguments):
        try:
            status = run_command("quota", [*arguments, f"--port={urlsplit(server.url).port}", ACL])
        except SystemExit as stop:
            status = stop.code
        return status, "".join(capsys.readouterr())

    return run


def start(**options):
    acl = f"{ACL.removeprefix('--acl=')},{':'.join(TENANT)}"
    return zs3.start(**{"acl": acl, "extension": "usage", "bucket": "photos"} | options)


def client_of(server, user=ADMIN):
    return Client([urlsplit(server.url).port], "photos", user)


def fits(server, size):
    """Return whether an upload to the bucket photos is accepted. It is deleted again."""
    with contextlib.closing(client_of(server)) as s3:
        answer = s3.put("probe", bytes(size))
        assert answer.status == 200 or answer.text("Code") == "QuotaExceeded", answer
        s3.delete("probe").ok()
        return answer.status == 200


def test_a_quota_is_set_shown_changed_and_removed(quota):
    with start() as server:
        server.client().put_object(Bucket="photos", Key="cat", Body=bytes(1000))
        assert quota(server, "photos", "2K") == (
            0,
            "The bucket photos has a quota of 2.0 KiB.\n"
            "It uses 1,000 bytes: 1,000 bytes in 1 current object.\n",
        )
        assert [fits(server, 1048), fits(server, 1049)] == [True, False]
        assert "It is full" in quota(server, "photos", "500")[1]
        shown = json.loads(quota(server, "photos", "--json")[1])
        assert shown.pop("usage")["current_bytes"] == 1000
        assert shown == {"bucket": "photos", "quota": 500, "stored": 500, "option": None}
        for _ in range(2):
            assert "has no quota" in quota(server, "photos", "none")[1]
        assert fits(server, 5000)


def test_a_stored_quota_takes_the_place_of_the_option_until_it_is_removed(quota):
    with start(quota="photos=1K") as server:
        assert "2.0 KiB, in place of 1.0 KiB from --quota." in quota(server, "photos", "2K")[1]
        assert [fits(server, 2048), fits(server, 2049)] == [True, False]
        assert "1.0 KiB, from the option --quota." in quota(server, "photos", "none")[1]
        assert [fits(server, 1024), fits(server, 1025)] == [True, False]


def test_a_new_bucket_does_not_get_the_quota_of_a_deleted_bucket(quota):
    with start() as server:
        quota(server, "photos", "1K")
        server.client().delete_bucket(Bucket="photos")
        server.client().create_bucket(Bucket="photos")
        assert fits(server, 2000)


@pytest.mark.parametrize(
    ("arguments", "status", "text"),
    [
        ("photos 0", 2, "To remove a quota, use none"),
        ("photos 10X", 2, "such as 10G"),
        ("photos=10G", 2, "name of a bucket"),
        ("photos 9000T", 1, "below 8 PiB"),
        ("missing 1G", 1, "does not exist"),
        ("missing none", 1, "does not exist"),
        ("cache 3M", 1, "at least 4.0 MiB, which is twice its size in --evict"),
    ],
)
def test_an_invalid_quota_changes_nothing(quota, arguments, status, text):
    with start(evict="cache=2M") as server:
        found, output = quota(server, *arguments.split())
        assert found == status and text in output
        assert all("has no quota" in quota(server, name)[1] for name in ("photos", "cache"))


@pytest.mark.parametrize("user", [TENANT, READER, None])
def test_only_an_admin_of_all_buckets_changes_a_quota(quota, user):
    with start() as server, contextlib.closing(client_of(server, user or ADMIN)) as s3:
        quota(server, "photos", "1K")
        send = s3.request if user else s3.unsigned
        for method in "PUT", "DELETE":
            target = ("/_zs3/quota", "bucket=photos&size=1G")
            answer = send(method, *target) if user else send(method, "?".join(target))
            assert answer.error == "AccessDenied"
        assert not fits(server, 1025)


def test_a_server_without_the_extension_says_how_to_get_it(quota):
    with start(extension="") as server:
        status, output = quota(server, "photos", "1K")
        assert status == 1 and "--extension=usage" in output


def test_a_restart_enforces_the_quota_without_any_option(quota, tmp_path):
    with start(data_dir=tmp_path) as server:
        quota(server, "photos", "1K")
    with start(data_dir=tmp_path, extension="") as server:
        assert [fits(server, 1024), fits(server, 1025)] == [True, False]
    with start(data_dir=tmp_path, read_only=True) as server:
        status, output = quota(server, "photos", "none")
        assert status == 1 and "read-only" in output
        assert "quota of 1.0 KiB" in quota(server, "photos")[1]


@pytest.mark.slow
def test_all_workers_apply_a_new_quota_at_once_to_what_is_already_stored(quota, tmp_path):
    options = ACL, "--extension=usage", "--bucket=photos", "--workers=3"
    with Server(*options, data=tmp_path / "data") as server:
        wait_until(lambda: "It is empty." in quota(server, "photos")[1])  # the first count
        with contextlib.closing(server.client("photos")) as s3:
            s3.put("cat", bytes(1000)).ok()
            for size, has_room in ("1K", False), ("2K", True), ("1K", False):
                s3.request("PUT", "/_zs3/quota", {"bucket": "photos", "size": size}).ok()
                assert [fits(server, 100) for _ in range(9)] == [has_room] * 9


@pytest.mark.slow
def test_the_lone_file_refuses_a_quota_until_it_is_removed(quota, tmp_path):
    data = tmp_path / "data"
    with start(data_dir=data) as server:
        quota(server, "photos", "1K")
        with pytest.raises(AssertionError, match="zs3 quota photos none"):
            lone_server(ACL, data=data)
        quota(server, "photos", "none")
    with lone_server(ACL, data=data) as lone:
        assert fits(lone, 2000)


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("mc"), reason="needs mc")
@pytest.mark.parametrize("kind", ["standalone", "cluster"])
def test_mc_sets_shows_and_clears_a_quota(quota, tmp_path, kind):
    options = ACL, "--extension=users,usage", "--bucket=photos"
    with Server(*options, *distributed([]) * (kind == "cluster"), data=tmp_path / "data") as server:

        def mc(line):
            alias = {"MC_HOST_s": f"http://{ADMIN[1]}:{ADMIN[2]}@127.0.0.1:{server.port}"}
            command = [shutil.which("mc"), "-C", tmp_path / "mc", "quota", *line.split()]
            return subprocess.check_output(command, env=alias | {"HOME": tmp_path}, text=True)

        mc("set s/photos --size=1KiB")
        assert not fits(server, 1025) and "quota of 1.0 KiB" in quota(server, "photos")[1]
        quota(server, "photos", "2K")
        assert "2.0 KiB" in mc("info s/photos")
        mc("clear s/photos")
        assert fits(server, 5000)


def wait_for_members(server, count):
    with contextlib.closing(client_of(server)) as s3:
        wait_until(lambda: json.loads(s3.unsigned("GET", "/_zs3/ping").body)["members"] == count)


def node(directory, *options, **more):
    directory.mkdir(exist_ok=True)
    return Server(ACL, GOSSIP, *options, data=directory / "data", **more)


@pytest.mark.heavy
def test_a_cluster_takes_a_quota_once_every_node_can_enforce_it(quota, tmp_path):
    with node(tmp_path / "a", "--extension=usage", "--bucket=photos", *distributed([])) as first:
        with node(tmp_path / "b", *distributed([first])) as second:
            wait_for_members(first, 2)
            status, output = quota(first, "photos", "1K")
            assert status == 1 and f":{second.port} with --extension=usage." in output
            assert fits(second, 2000)
        again = f"--port={second.port}", *distributed([first])
        with node(tmp_path / "b", "--extension=usage", *again) as second:
            wait_until(first.healthy)
            for size, has_room in ("1K", False), ("2K", True), ("1K", False):
                assert quota(first, "photos", size)[0] == 0
                assert [fits(second, 2000), fits(first, 2000)] == [has_room] * 2
        with node(tmp_path / "b", *again) as second:
            assert not fits(second, 2000)


@pytest.mark.heavy
def test_the_last_release_never_serves_a_bucket_with_a_quota(quota, tmp_path):
    _, script = released_command(next(iter(RELEASES.values())), tmp_path)
    with start(data_dir=tmp_path / "data") as server:
        quota(server, "photos", "1K")
    with pytest.raises(AssertionError, match="requires --extension=quota"):
        Server(ACL, "--extension=usage", data=tmp_path / "data", script=script)
    with (
        node(tmp_path / "a", "--extension=usage", "--bucket=photos", *distributed([])) as first,
        node(tmp_path / "b", "--extension=usage", *distributed([first]), script=script) as second,
    ):
        wait_for_members(first, 2)
        for asked, text in (first, "has an earlier release"), (second, "Upgrade it"):
            status, output = quota(asked, "photos", "1K")
            assert status == 1 and text in output
        assert fits(second, 2000)
    with node(tmp_path / "c", "--extension=usage", "--bucket=photos", *distributed([])) as alone:
        assert quota(alone, "photos", "1K")[0] == 0
    with (
        node(tmp_path / "c", "--extension=usage", *distributed([]), script=script) as alone,
        contextlib.closing(alone.client("photos")) as s3,
    ):
        assert s3.put("k", b"x").error == "NotImplemented"


@pytest.mark.heavy
def test_a_quota_survives_a_backup_and_a_conversion(quota, tmp_path):
    data, backups, restored, converted = (tmp_path / name for name in ("data", "b", "r", "c"))
    with Server(ACL, "--extension=usage", "--bucket=photos", data=data) as server:
        quota(server, "photos", "1K")
    backups.mkdir()
    assert run_zs3("backup", str(backups), f"--data-dir={data}").returncode == 0
    [backup] = backups.glob("0*Z")
    assert run_zs3("restore-backup", str(backup), f"--data-dir={restored}").returncode == 0
    done = run_zs3("convert", str(restored), str(converted))
    assert "--distributed --extension=usage " in done.stdout
    with Server(ACL, *distributed([]), data=converted) as server:
        assert [fits(server, 1024), fits(server, 1025)] == [True, False]
