"""What clients, health checks and `zs3 status` see for each layout of disks, in each state.

The invariants: a missing disk never looks like an empty bucket, nothing is written below its mount
point, other disks keep working, and the status is healthy exactly if uploads and reads work."""

import contextlib
import json
import os
import random
import shutil
import time
import types

import pytest

from support.mounts import private_mounts
from support.servers import ACL, Server, run_zs3, wait_until
from zs3_tools.server.serving.disk_status import OWN_DIRECTORIES, disk_reports
from zs3_tools.server.storage import bucket_disks
from zs3_tools.server.storage.store import ServerStore

LAYOUTS = ("data directory", "mounted bucket", "linked bucket", "linked subdirectory")


class Machine:
    """A server whose bucket `usb` is on a small disk. `home` is beside it, on the main disk."""

    def __init__(self, layout, top, mounts, *flags):
        self.layout = layout
        self.mounts = mounts
        self.flags = flags
        self.data = top / "data"
        self.disk = top / "shelf"  # the disk stays mounted here, so that it can come back
        self.point = {"data directory": self.data, "mounted bucket": self.data / "usb"}.get(
            layout, top / "disk"
        )
        self.server = None
        for path in (self.disk, self.point, self.data):
            path.mkdir(parents=True, exist_ok=True)
        mounts.run("mount", "-t", "tmpfs", "-o", "size=4m,nr_inodes=400", "tmpfs", self.disk)
        (top / "fstab").write_text(f"LABEL=usb {self.point} ext4 nofail 0 2\n")
        if os.path.exists("/etc/fstab"):
            mounts.run("mount", "--bind", top / "fstab", "/etc/fstab")
        self.mount()
        if layout == "linked bucket":
            (self.data / "usb").symlink_to(self.point)
        if layout == "linked subdirectory":
            mounts.inside(self.point / "s3").mkdir()
            (self.data / "usb").symlink_to(self.point / "s3")
        self.start("--bucket=usb,home")
        self.usb.put("monday", b"1").ok()

    def start(self, *flags):
        self.stop()
        flags = ACL, "--workers=2", "--extension=metrics", *self.flags, *flags
        variables = {"MINIO_PROMETHEUS_AUTH_TYPE": "public"}
        prelude = self.mounts.prelude()
        self.server = Server(*flags, data=self.data, prelude=prelude, environment=variables)
        self.usb = self.server.client("usb")
        self.home = self.server.client("home")

    def stop(self):
        if self.server:
            self.usb.close()
            self.home.close()
            with self.server:
                self.server = None

    def mount(self):
        self.mounts.run("mount", "--bind", self.disk, self.point)

    def remount(self, mode):
        self.mounts.run("mount", "-o", f"remount,{mode}", "tmpfs", self.disk)

    def unmount(self):
        self.mounts.run("umount", "--lazy", self.point)

    def fill(self, with_inodes):
        directory = self.mounts.inside(self.disk / ".filler")
        directory.mkdir()
        with pytest.raises(OSError, match="No space"):
            for number in range(10_000):
                (directory / str(number)).write_bytes(b"" if with_inodes else bytes(2**20))

    def empty(self):
        shutil.rmtree(self.mounts.inside(self.disk / ".filler"))

    def report(self):
        return json.loads(self.home.request("GET", "/_zs3/status").ok().body)

    def health(self):
        return self.home.unsigned("GET", "/_zs3/ready").status

    def metrics(self):
        return self.home.unsigned("GET", "/_zs3/metrics").ok().body.decode()

    def assert_needs_attention(self, text):
        shown = run_zs3("status", ACL, f"--port={self.server.port}")
        assert shown.returncode == 1 and text in " ".join(shown.stdout.split()), shown.stdout
        lines = [line for line in self.metrics().splitlines() if line.startswith("zs3_problems{")]
        assert any(not line.endswith(" 0") for line in lines)

    def assert_missing(self):
        usb = self.usb
        responses = [
            usb.on_bucket("GET"),
            usb.get("monday"),
            usb.head("none"),
            usb.delete("monday"),
        ]
        responses += [usb.put(key, b"2") for key in ("tuesday", "a/b", "a//b")]
        responses += [usb.on_bucket("HEAD"), usb.on_bucket("DELETE"), usb.copy("monday", "copy")]
        assert [response.status for response in responses] == [503] * len(responses)
        assert os.listdir(self.point) == []
        if self.layout == "data directory":
            assert self.health() == 503
        else:
            assert self.health() == 200
            self.home.put("k").ok()
            assert self.home.service().texts("Buckets/Bucket/Name") == ["home", "usb"]

    def assert_private(self, key):
        assert {self.usb.unsigned("GET", path).status for path in ("/usb", f"/usb/{key}")} == {403}

    def assert_healthy(self):
        wait_until(lambda: self.usb.get("monday").status == 200)
        assert self.usb.get("monday").body == b"1"
        self.assert_private("monday")
        self.usb.put("tuesday", b"2").ok()
        report = self.report()
        assert report["problems"] == [] and self.health() == 200
        assert report["disks"][-1]["total_inodes"] == 400 and report["disks"][-1]["writable"]


@pytest.fixture
def new_machine(tmp_path):
    with private_mounts() as mounts, contextlib.ExitStack() as stack:

        def create(layout, *flags):
            machine = Machine(layout, tmp_path, mounts, *flags)
            stack.callback(machine.stop)
            return machine

        yield create


@pytest.fixture(params=LAYOUTS)
def machine(request, new_machine):
    return new_machine(request.param)


@pytest.mark.slow
def test_a_disk_unmounted_while_running_is_reported_until_it_is_mounted(machine):
    machine.unmount()
    machine.assert_missing()
    machine.assert_needs_attention("Mount")
    machine.mount()
    machine.assert_healthy()


@pytest.mark.slow
@pytest.mark.heavy_after_first
def test_a_disk_missing_at_startup_is_reported_until_it_is_mounted(machine):
    if machine.layout == "data directory" and not os.path.exists("/etc/fstab"):
        pytest.skip("only /etc/fstab can say that the data directory has a disk")
    machine.stop()
    machine.unmount()
    if machine.layout == "data directory":
        with pytest.raises(AssertionError, match="which is not mounted"):
            machine.start()
        assert os.listdir(machine.point) == []
        machine.mount()
        machine.start()
    else:
        machine.start("--bucket=usb")
        machine.assert_missing()
        machine.assert_needs_attention("The disk of the bucket usb is missing")
        machine.mount()
    machine.assert_healthy()


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize(("with_inodes", "text"), [(False, "is full"), (True, "inodes left")])
def test_a_full_disk_serves_reads_and_is_reported_until_space_is_freed(machine, with_inodes, text):
    machine.fill(with_inodes)
    assert machine.usb.put("tuesday", b"2").error == "InsufficientStorage"
    assert machine.usb.get("monday").ok().body == b"1" and machine.health() == 200
    machine.assert_needs_attention(text)
    assert not machine.report()["disks"][-1]["writable"]
    machine.empty()
    assert machine.report()["problems"] == []  # even before the next upload
    machine.assert_healthy()


@pytest.mark.heavy
def test_a_read_only_disk_serves_reads_and_is_reported_until_it_is_writable(machine):
    machine.stop()
    machine.remount("ro")
    machine.start()
    assert "read-only" in machine.usb.put("tuesday", b"2").text("Message")
    assert machine.usb.get("monday").ok().body == b"1" and machine.health() == 200
    machine.assert_needs_attention("is read-only")
    machine.remount("rw")
    machine.assert_healthy()
    machine.stop()
    machine.remount("ro")
    machine.start("--read-only")
    assert run_zs3("status", ACL, f"--port={machine.server.port}").returncode == 0


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["mounted bucket", "linked bucket"])
def test_a_different_disk_is_not_served_until_the_operator_accepts_it(new_machine, layout):
    machine = new_machine(layout)
    machine.unmount()
    machine.mounts.run("mount", "-t", "tmpfs", "tmpfs", machine.point)
    machine.mounts.inside(machine.point / "other").touch()
    machine.assert_missing()
    machine.assert_needs_attention(".disks/usb")
    (machine.data / ".disks/usb").unlink()
    wait_until(lambda: machine.usb.on_bucket("GET").status == 200)
    assert machine.usb.keys() == ["other"] and machine.report()["problems"] == []
    machine.assert_private("other")


@pytest.mark.slow
def test_accepting_a_different_disk_does_not_publish_its_files(new_machine):
    machine = new_machine("mounted bucket")
    machine.usb.on_bucket("PUT", "acl", headers={"x-amz-acl": "public-read"}).ok()
    machine.unmount()
    machine.mounts.run("mount", "-t", "tmpfs", "tmpfs", machine.point)
    machine.mounts.inside(machine.point / "other").touch()
    machine.assert_needs_attention(".disks/usb")
    (machine.data / ".disks/usb").unlink()
    wait_until(lambda: machine.usb.get("other").status == 200)
    assert machine.usb.unsigned("GET", "/usb").status == 403
    machine.assert_needs_attention("was replaced")


def test_a_disk_that_is_mounted_later_is_guarded_before_any_request(new_machine):
    machine = new_machine("mounted bucket")
    later = machine.data / "later"
    later.mkdir()
    machine.mounts.run("mount", "-t", "tmpfs", "tmpfs", later)
    wait_until((machine.data / ".disks/later").exists)
    machine.mounts.run("umount", "--lazy", later)
    client = machine.server.client("later")
    wait_until(lambda: client.on_bucket("GET").status == 503)
    client.close()


@pytest.mark.skipif(not os.path.exists("/etc/fstab"), reason="the test replaces this file")
@pytest.mark.parametrize("flags", [(), ("--read-only",)])
def test_a_disk_in_fstab_is_expected_although_it_was_never_recorded(new_machine, flags):
    machine = new_machine("mounted bucket")
    machine.stop()
    shutil.rmtree(machine.data / ".disks")
    machine.unmount()
    machine.start(*flags)
    assert machine.usb.on_bucket("GET").status == 503
    assert os.listdir(machine.point) == []
    machine.assert_needs_attention("/etc/fstab")


@pytest.mark.slow
@pytest.mark.skipif(not os.path.exists("/etc/fstab"), reason="the test replaces this file")
def test_deleting_its_line_in_fstab_and_its_record_gives_up_a_disk(new_machine, tmp_path):
    machine = new_machine("mounted bucket")
    machine.unmount()
    machine.assert_needs_attention("delete its line in /etc/fstab")
    (tmp_path / "fstab").write_text("")
    (machine.data / ".disks/usb").unlink()
    wait_until(lambda: machine.usb.put("tuesday", b"2").status == 200)
    wait_until(lambda: machine.report()["problems"] == [])
    machine.assert_private("tuesday")
    assert machine.mounts.inside(machine.disk / "monday").read_bytes() == b"1"


def wait_for_the_next_second():
    """Wait until the server's one-second cache of the mount points expires."""
    time.sleep(1 - time.monotonic() % 1)


@pytest.mark.slow
def test_a_disk_that_is_given_up_right_after_it_was_unmounted_is_not_recorded_again(new_machine):
    machine = new_machine("mounted bucket", "--workers=1")
    wait_for_the_next_second()
    machine.usb.get("monday").ok()
    machine.unmount()
    machine.data.with_name("fstab").write_text("")
    (machine.data / ".disks/usb").unlink()
    wait_until(lambda: machine.usb.put("tuesday", b"2").status == 200)
    assert not (machine.data / ".disks/usb").exists()


@pytest.mark.slow
def test_a_bucket_that_is_mounted_right_after_another_on_its_disk_stays_guarded(new_machine):
    machine = new_machine("mounted bucket", "--workers=1")
    directories = [machine.disk / ".second", machine.data / "second"]
    machine.mounts.run("mkdir", *directories)
    machine.mounts.run("mount", "--bind", *directories)
    with contextlib.closing(machine.server.client("second")) as second:
        second.put("monday", b"1").ok()
        wait_until((machine.data / ".disks/second").exists)
        machine.mounts.run("umount", "--lazy", machine.data / "second")
        wait_for_the_next_second()
        machine.home.on_bucket("GET").ok()
        machine.usb.get("monday").ok()
        machine.mounts.run("mount", "--bind", *directories)
        second.get("monday").ok()
        machine.mounts.run("umount", "--lazy", machine.data / "second")
        assert second.on_bucket("GET").status == second.put("tuesday", b"2").status == 503


def test_a_marker_below_the_mount_point_does_not_replace_the_disk(new_machine):
    machine = new_machine("mounted bucket")
    machine.stop()
    machine.unmount()
    shutil.copytree(machine.mounts.inside(machine.disk / ".zs3-tmp"), machine.point / ".zs3-tmp")
    machine.start()
    assert machine.usb.on_bucket("GET").status == 503
    machine.mount()
    machine.assert_healthy()


def test_a_file_system_id_that_is_only_the_device_number_identifies_nothing(tmp_path, monkeypatch):
    device = tmp_path.stat().st_dev
    monkeypatch.setattr(os, "statvfs", lambda _: types.SimpleNamespace(f_fsid=device))
    assert bucket_disks.disk_identity(str(tmp_path)) != f"{device:08x}"


@pytest.mark.parametrize("name", OWN_DIRECTORIES)
def test_an_internal_directory_that_the_server_cannot_write_is_a_problem(
    tmp_path, monkeypatch, name
):
    with contextlib.closing(ServerStore(str(tmp_path))) as store:
        (tmp_path / name).mkdir(exist_ok=True)
        access = os.access  # root may write everywhere, so a chmod would not do
        denied = str(tmp_path / name), os.W_OK
        monkeypatch.setattr(os, "access", lambda *given: given != denied and access(*given))
        (report,) = disk_reports(str(tmp_path), store.files)
    assert not report["writable"] and name in report["problems"][-1]


def test_an_upload_that_does_not_fit_is_a_problem_until_an_upload_succeeds(new_machine):
    machine = new_machine("mounted bucket")
    assert machine.usb.put("large", bytes(5 * 2**20)).error == "InsufficientStorage"
    machine.assert_needs_attention("Uploads to the bucket usb fail: No space")
    machine.assert_healthy()


def test_a_part_that_does_not_fit_in_the_data_directory_is_a_problem(new_machine):
    machine = new_machine("data directory")
    roomy = machine.data / "roomy"
    machine.mounts.inside(roomy).mkdir()
    machine.mounts.run("mount", "-t", "tmpfs", "tmpfs", roomy)
    with contextlib.closing(machine.server.client("roomy")) as s3:
        assert s3.put_part("k", s3.create_upload("k"), 1, bytes(5 * 2**20)).status == 507
    machine.assert_needs_attention("Uploads to the bucket roomy fail")


def test_an_upload_into_a_nested_disk_names_the_cause(new_machine):
    machine = new_machine("mounted bucket")
    (machine.data / "home/nested").mkdir()
    machine.mounts.run("mount", "-t", "tmpfs", "tmpfs", machine.data / "home/nested")
    assert "Another disk is mounted" in machine.home.put("nested/k").text("Message")


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize("layout", LAYOUTS[1:])
def test_random_mounts_restarts_and_requests_agree_with_a_model(new_machine, layout):
    machine = new_machine(layout)
    chance = random.Random(layout)
    objects = {"monday": b"1"}
    is_mounted = True
    for number in range(60):
        step = chance.choice(["toggle", "toggle", "restart", "put", "put", "delete", "clean"])
        key = chance.choice(["a", "b/c", "d//e"])
        expected = {200, 204} if is_mounted else {503}
        if step == "toggle":
            machine.unmount() if is_mounted else machine.mount()
            is_mounted = not is_mounted
        elif step == "restart":
            machine.start()
        elif step == "clean":  # as `rsync --delete` into the bucket does
            for path in machine.mounts.inside(machine.disk).rglob(".zs3-tmp"):
                # After a restart, the server may be creating and deleting its test files in it.
                shutil.rmtree(path, ignore_errors=True)
            time.sleep(1.1)  # the server looks for its temporary directory once a second
        elif step == "put":
            body = chance.choice([b"same", b"%d" % number])
            assert machine.usb.put(key, body).status in expected
            objects |= {key: body} if is_mounted else {}
        else:
            assert machine.usb.delete(key).status in expected
            objects = {
                name: data for name, data in objects.items() if name != key or not is_mounted
            }
        if is_mounted:
            assert {name: machine.usb.get(name).body for name in machine.usb.keys()} == objects  # noqa: SIM118
        else:
            assert machine.usb.on_bucket("GET").status == 503
        assert os.listdir(machine.point) == []
        assert (machine.report()["problems"] == []) == is_mounted
