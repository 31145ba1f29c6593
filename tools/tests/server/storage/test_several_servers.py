"""Two servers on one directory: retention, lost file locks, remounts and the cost of being idle.

tools/dev/check_gluster.py checks the same on a real GlusterFS."""

import contextlib
import errno
import os
import shutil
import subprocess
import sys
import threading
import time

import pytest

import zs3
from support.mirrors import ENABLED, Pair, error, history, report_of, setup_code
from support.mounts import private_mounts
from support.servers import CHANGED, wait_until
from support.webhooks import webhook
from tools.tests.server.storage.network_disk import on_network_disk
from tools.tests.server.storage.unmounts import with_own_mounts
from zs3_tools.extensions._mirror.records import Receipt, Receipts
from zs3_tools.extensions._queues.durable_queue import DurableQueue

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has /proc")

RETENTION = (
    b"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule>"
    b"<DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention>"
    b"</Rule></ObjectLockConfiguration>"
)
COUNT_LISTINGS = """
sys.addaudithook(lambda event, arguments: event in ("os.listdir", "os.scandir")
    and ".locks" not in str(arguments[0]) and os.write(2, b"listed\\n"))
"""


class Machine:
    """A server on the shared directory. Its file locks are lost while `broken` exists."""

    def __init__(self, pair, name, *options, code="", error=errno.ENOTCONN, idle_seconds=0):
        self.broken = pair.folder / f"{name}-is-broken"
        code += on_network_disk(self.broken, error)
        code += setup_code(NETWORK_ELECTION_SECONDS=0.05, IDLE_SECONDS=idle_seconds)
        options = "--bucket=photos", "--workers=1", *options
        self.server, self.s3 = pair.serve("shared", *options, prelude=CHANGED.format(code))

    def catch_up(self):
        wait_until(lambda: report_of(self.server)["caught_up"])


@pytest.fixture
def pair(tmp_path):
    with Pair(tmp_path) as pair:
        yield pair


def keys_of(events):
    return [event["Key"].removeprefix("photos/") for event in events]


def settings_for(directory):
    return zs3.Settings({}, zs3.API, options={"data_dir": str(directory), "fsync": False})


# --- Default retention ---


def test_a_new_default_retention_applies_on_the_other_server(pair):
    first, second = (Machine(pair, name, "--extension=object-lock").s3 for name in "ab")
    first.on_bucket("PUT", "versioning", ENABLED).ok()
    time.sleep(-time.monotonic() % 1)  # the caches last until the next whole second
    second.on_bucket("HEAD").ok()
    first.on_bucket("PUT", "object-lock", RETENTION).ok()
    version = second.put("deed").ok().headers["x-amz-version-id"]
    assert first.on_key("DELETE", "deed", {"versionId": version}).error == "AccessDenied"


def test_a_single_server_sets_a_default_retention_without_waiting(pair):
    s3 = Machine(pair, "a", "--extension=object-lock", "--workers=2").s3
    s3.on_bucket("PUT", "versioning", ENABLED).ok()
    began = time.monotonic()
    for _ in range(5):
        s3.on_bucket("PUT", "object-lock", RETENTION).ok()
    assert time.monotonic() - began < 5


# --- One sender ---


def test_a_server_that_loses_its_lock_sends_no_further_event_of_its_backlog(pair):
    may_respond = threading.Event()
    first_url, first_events = pair.enter_context(webhook(gate=may_respond))
    second_url, second_events = pair.enter_context(webhook())
    (pair.folder / "writer-is-broken").touch()  # so that it only queues
    writer = Machine(pair, "writer", f"--events={first_url}")
    for key in "123":
        writer.s3.put(key).ok()
    writer.server.stop()

    first = Machine(pair, "a", f"--events={first_url}")
    wait_until(lambda: first_events)
    second = Machine(pair, "b", f"--events={second_url}")
    first.broken.touch()
    may_respond.set()
    wait_until(lambda: not report_of(second.server, "events")["queued"])
    first.broken.unlink()
    first.s3.put("4").ok()
    wait_until(lambda: not report_of(second.server, "events")["queued"])
    second.server.stop()
    first.s3.put("5").ok()
    wait_until(lambda: len(first_events) > 1)
    assert keys_of(first_events) == ["1", "5"]
    assert keys_of(second_events) == ["2", "3", "4"]


def test_a_mirror_that_takes_over_again_sends_what_the_other_server_could_not(pair):
    target = pair.provider()
    first = Machine(pair, "a", f"--mirror={target.url}")
    first.s3.on_bucket("PUT", "versioning", ENABLED).ok()
    first.s3.put("cat", b"1").ok()
    first.catch_up()
    second = Machine(pair, "b", f"--mirror={target.url}")
    first.broken.touch()
    second.server.wait_for_line("resync finished")
    first.broken.unlink()
    first.s3.put("cat", b"2").ok()
    first.catch_up()

    denied = error(403, "AccessDenied")
    target.answer = lambda asked: denied if asked.method == "DELETE" else target.forward(asked)
    first.s3.delete("cat").ok()
    wait_until(lambda: report_of(first.server)["rejected"])
    second.server.stop()
    target.answer = target.forward
    first.catch_up()
    assert history(pair.there, "cat") == [b"1", b"2", None]


def test_a_mirror_that_loses_its_lock_in_a_resync_stops_and_later_finishes_it(pair):
    (pair.folder / "shared/photos").mkdir(parents=True)
    for number in range(60):
        (pair.folder / f"shared/photos/clip{number}").write_text("1")
    target = pair.provider()
    clips = []

    def lose_lock_at_first_clip(asked):
        if asked.method == "PUT" and "clip" in asked.target:
            if not clips:
                (pair.folder / "a-is-broken").touch()
            clips.append(asked.target)
        return target.forward(asked)

    target.answer = lose_lock_at_first_clip
    machine = Machine(pair, "a", f"--mirror={target.url}", code=setup_code(MAX_RESYNC_KEYS=40))
    machine.server.wait_for_line("mirror: cannot write")
    assert len(clips) <= 16  # one for each thread
    assert not report_of(machine.server)["caught_up"]
    assert not any("resync" in line for line in machine.server.lines)
    machine.broken.unlink()
    machine.catch_up()
    assert len(clips) == len(set(clips)) == 60


def test_mirror_overwrite_accepts_no_loss_when_the_server_gets_its_lock_back(pair):
    machine = Machine(
        pair, "a", f"--mirror={pair.line.url}", "--mirror-overwrite", "--bucket=other"
    )
    machine.s3.request("PUT", "/other/dog").ok()  # an empty volume is always reported
    machine.s3.put("cat").ok()
    machine.catch_up()
    machine.broken.touch()
    machine.server.wait_for_line("mirror: cannot write")
    (pair.folder / "shared/photos/cat").unlink()
    machine.broken.unlink()
    machine.server.wait_for_line("1 only on the target")
    assert report_of(machine.server)["lost_buckets"] == ["photos"]


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
def test_a_former_senders_late_request_does_not_undo_a_newer_upload(pair, method):
    target = pair.provider()
    is_held, may_arrive, has_arrived = (threading.Event() for _ in range(3))

    def hold_first_request(asked):
        if asked.method != method or is_held.is_set():
            return target.forward(asked)
        is_held.set()
        may_arrive.wait(30)
        answer = target.forward(asked)
        has_arrived.set()
        return answer

    first = Machine(pair, "a", f"--mirror={target.url}")
    first.s3.put("cat", b"oldest").ok()
    first.catch_up()
    target.answer = hold_first_request
    late = first.s3.put("cat", b"old") if method == "PUT" else first.s3.delete("cat")
    late.ok()
    assert is_held.wait(30)
    second = Machine(pair, "b", f"--mirror={target.url}")
    first.broken.touch()
    second.s3.put("cat", b"new").ok()
    second.catch_up()
    may_arrive.set()
    assert has_arrived.wait(30)
    wait_until(lambda: pair.there.get("cat").body == b"new")
    second.catch_up()
    assert not report_of(second.server)["saved"]


def test_a_backup_that_is_restored_during_an_outage_replaces_no_newer_copy(pair):
    shared, backup = pair.folder / "shared", pair.folder / "backup"
    machine = Machine(pair, "a", f"--mirror={pair.line.url}")
    machine.catch_up()
    port, pair.line.port = pair.line.port, 0
    machine.s3.put("cat", b"old").ok()
    shutil.copytree(shared, backup)
    pair.line.port = port
    machine.s3.put("cat", b"new").ok()
    machine.catch_up()
    machine.broken.touch()
    machine.server.wait_for_line("mirror: cannot write")
    for name in "photos/cat", ".mirror/pairing", ".mirror/notes", ".mirror/receipts":
        (shared / name).rename(pair.folder / name.replace("/", "-"))
        if (backup / name).exists():
            (backup / name).rename(shared / name)
    machine.broken.unlink()
    wait_until(lambda: report_of(machine.server)["differences"])
    assert pair.there.get("cat").body == b"new"


def test_a_server_on_smb_keeps_sending_although_it_cannot_take_its_lock_twice(pair):
    url, events = pair.enter_context(webhook())
    machine = Machine(pair, "a", f"--events={url}", error=errno.EACCES)
    machine.s3.put("1").ok()
    wait_until(lambda: events)
    machine.broken.touch()
    machine.s3.put("2").ok()
    wait_until(lambda: keys_of(events) == ["1", "2"])


def test_a_sender_whose_directory_is_unmounted_lets_another_server_send(pair):
    url, events = pair.enter_context(webhook())
    Machine(pair, "a", f"--events={url}").s3.put("1").ok()
    wait_until(lambda: events)
    (pair.folder / "shared").rename(pair.folder / "elsewhere")  # its open files keep their locks
    _, s3 = pair.serve("elsewhere", "--workers=1", f"--events={url}")
    s3.put("2").ok()
    wait_until(lambda: "2" in keys_of(events))


def test_the_outbox_of_an_extension_stops_sending_until_it_has_its_lock_again(pair):
    code = """
@zs3.step(zs3.STARTED)
def send(service):
    zs3.Outbox(service.settings, "own").keep_sending(lambda: os.write(2, b"sending\\n"))
"""
    first = Machine(pair, "a", code=code)
    first.server.wait_for_line("sending")
    second = Machine(pair, "b", code=code)
    first.broken.touch()
    second.server.wait_for_line("sending")
    count = first.server.lines.count("sending")
    first.broken.unlink()
    second.server.stop()
    wait_until(lambda: first.server.lines.count("sending") > count)


def test_a_message_that_the_sender_took_before_its_change_is_queued_again(tmp_path):
    outbox = zs3.Outbox(settings_for(tmp_path), "own")
    with outbox.adding("upload"):
        [name] = outbox.names()
        outbox.remove(name)
    assert list(outbox) == [("upload", True)]


def test_a_server_that_returns_keeps_the_state_that_another_server_has_stored(tmp_path):
    (tmp_path / "mount").symlink_to("nowhere")
    away = DurableQueue(settings_for(tmp_path / "mount/data"), "own").state
    other = DurableQueue(settings_for(tmp_path / "share/data"), "own").state
    away.set(last_error="no mount")
    other.set(lost=3)
    (tmp_path / "nowhere").symlink_to("share")
    assert away.read() == {"last_error": "no mount", "lost": 3}
    away.save_unsaved()
    assert other.read() == {"last_error": "no mount", "lost": 3}


@pytest.mark.skipif(not shutil.which("bindfs"), reason="needs bindfs")
def test_servers_see_each_others_updates_although_their_mounts_cache_content(tmp_path):
    points = [tmp_path / "first", tmp_path / "second"]
    (tmp_path / "share/.mirror").mkdir(parents=True)

    def increment(point):
        settings = settings_for(point)
        value = zs3.shared_value(settings, "count", lambda count: (count or 0) + 1)
        state = DurableQueue(settings, "own").state
        state.add("lost", 1)
        receipts = Receipts(str(point), "target")
        receipts.update(("b", "k"), lambda old: Receipt(b"", b"", old.changed + 1 if old else 1, 0))
        for path in point.rglob("*"):
            os.utime(path, (0, 0))  # unlike GlusterFS, bindfs may notice a new date
        return {value, state.read()["lost"], receipts.get(("b", "k")).changed}

    def check():
        with contextlib.ExitStack() as stack:
            for point in points:
                point.mkdir()
                options = "kernel_cache,attr_timeout=0,entry_timeout=0"
                subprocess.run(["bindfs", "-o", options, tmp_path / "share", point], check=True)
                stack.callback(subprocess.run, ["umount", "--lazy", point], check=True)
            assert [increment(point) for point in points * 2] == [{1}, {2}, {3}, {4}]

    with_own_mounts(check)


# --- Remounts ---


def test_a_server_replaces_its_lock_file_and_stops_cleanly_without_its_mount(pair):
    machine = Machine(pair, "a")
    root = str(pair.folder / "shared")
    [name] = zs3.server_names(root)
    (pair.folder / "shared/.locks" / name).unlink()
    wait_until(lambda: zs3.is_locked(root, name))
    machine.broken.touch()
    wait_until(lambda: not zs3.is_locked(root, name))
    machine.broken.unlink()
    wait_until(lambda: zs3.is_locked(root, name))
    machine.broken.touch()
    assert machine.server.stop() == 0


@pytest.mark.skipif(not shutil.which("bindfs"), reason="needs bindfs")
def test_a_server_resumes_after_each_remount_but_not_on_a_copy(pair):
    share, copy, point = (pair.folder / name for name in ("share", "copy", "point"))
    share.mkdir()
    point.mkdir()
    mounts = pair.enter_context(private_mounts())

    def mount(source):
        mounts.run("bindfs", "-o", "attr_timeout=0,entry_timeout=0", source, point)

    mount(share)
    pair.callback(mounts.run, "umount", "--lazy", point)  # this ends bindfs
    _, s3 = pair.serve("point/data", "--bucket=photos", "--workers=1", prelude=mounts.prelude())
    s3.put("cat").ok()
    shutil.copytree(share, copy, ignore=shutil.ignore_patterns("temp-*"))
    for source, status in ((share, 200), (copy, 503), (share, 200), (share, 200)):
        mounts.run("umount", "--lazy", point)
        assert s3.head("cat").status == 503
        for leftover in share.glob("data/.locks/temp-*"):
            leftover.unlink()  # as another server does
        mount(source)
        assert s3.head("cat").status == status


# --- Being idle ---


def test_an_idle_server_leaves_its_queues_alone_but_sends_its_own_changes_at_once(pair):
    url, events = pair.enter_context(webhook())
    options = f"--events={url}", f"--mirror={pair.line.url}", "--workers=2"
    machine = Machine(pair, "a", *options, code=COUNT_LISTINGS, idle_seconds=3600)

    def is_silent():
        count = len(machine.server.lines)
        time.sleep(0.4)
        return len(machine.server.lines) == count

    machine.s3.put("1").ok()
    wait_until(lambda: events and pair.there.head("1").status == 200)
    wait_until(is_silent)
    assert "listed" in machine.server.lines
    machine.s3.delete("1").ok()
    wait_until(lambda: len(events) == 2 and pair.there.head("1").status == 404)
