"""Backups and restores that meet busy writers, a kill at each step, or a failing disk."""

import contextlib
import errno
import itertools
import os
import random
import shutil
import subprocess
import sys
import threading

import pytest

import zs3
from support.backup_site import (
    KILLED,
    NOBODY,
    ONE_DAY,
    BackedUp,
    in_child,
    inside,
    killed_at,
    served_by,
    served_from,
    tree,
)
from support.client import Client
from support.loop_disks import failing_disk, loop_disk
from support.mirrors import ENABLED
from support.servers import ACL, Server
from zs3_tools.commands import backup, restore_backup


@pytest.mark.heavy
def test_a_backup_that_is_killed_at_any_step_leaves_only_whole_backups(home):
    assert home.back_up() == 0
    home.s3.put("new", b"since").ok()
    home.stop()
    home.days += 1
    subprocess.run(["cp", "-a", home.destination, home.top / "monday"], check=True)
    for step in itertools.count():
        arguments = home.destination, f"--data-dir={home.data}", *ONE_DAY
        code, output = in_child(backup, *arguments, prepare=killed_at(step))
        assert code in (0, KILLED), output
        assert home.backups()
        for path in home.backups():
            assert home.restore(source=path) == 0
            assert (home.restored / "photos/new").exists() == path.name.startswith("000002")
            shutil.rmtree(home.restored)
        assert home.back_up(*ONE_DAY) == 0 and not (home.destination / ".unfinished").exists()
        if code == 0:
            break
        shutil.rmtree(home.destination)
        subprocess.run(["cp", "-a", home.top / "monday", home.destination], check=True)
    assert step > 30


@pytest.mark.heavy
@pytest.mark.parametrize("is_repeated", [False, True])
def test_a_restore_that_is_killed_at_any_step_cannot_be_served_and_can_be_repeated(
    home, is_repeated
):
    home.client("linked", is_versioned=True).put("k", b"on its own disk").ok()
    expected = served_by(home.s3)
    assert home.back_up() == 0
    home.stop()
    for step in itertools.count():
        target, disk = home.top / f"new-{step}", home.top / f"disk-{step}"
        target.mkdir()
        disk.mkdir()
        (target / "linked").symlink_to(disk)
        arguments = restore_backup, home.backups()[0], f"--data-dir={target}"
        if is_repeated:  # so that the kills also hit the removal of an earlier attempt's files
            in_child(*arguments, prepare=killed_at(70))
            assert (disk / "k").exists() and (target / ".unfinished-restore").exists()
        code, output = in_child(*arguments, prepare=killed_at(step))
        assert code in (0, KILLED), output
        is_untouched = os.listdir(target) == ["linked"] and not os.listdir(disk)
        served = None
        with contextlib.suppress(OSError):  # the server does not start
            served = None if is_untouched else served_from(target)
        if served is None:
            assert home.restore(into=target) == 0, (step, home.output)
        else:
            assert served == expected
        if code == 0 or (is_repeated and step == 40):
            break
    assert step > 30


def test_a_key_that_is_undeleted_during_the_backup_is_not_missed(home):
    s3 = home.client("photos", is_versioned=True)
    marker = s3.delete("cat").ok().headers["x-amz-version-id"]
    setxattr = os.setxattr

    def undelete_after_cat(file, name, value, *rest):
        if threading.current_thread() is threading.main_thread() and b"text/cat" not in value:
            s3.on_key("DELETE", "cat", {"versionId": marker})
        return setxattr(file, name, value, *rest)

    home.patch.setattr(os, "setxattr", undelete_after_cat)
    assert home.back_up() == 0
    served = served_from(home.backups()[0], read_only=True)
    assert served["photos", "cat", "null"]["body"] == b"meow"


def test_a_file_that_is_edited_during_the_backup_is_not_called_corrupted(home):
    write = os.write

    def edit_first(file, data):
        if bytes(data) == b"meow":
            (home.data / "photos/cat").write_bytes(b"purr")
            data = b"mear"
        return write(file, data)

    home.patch.setattr(os, "write", edit_first)
    assert home.back_up() == 0 and home.restore() == 0


def test_a_copy_that_arrives_corrupted_fails_the_backup(home):
    write = os.write
    home.patch.setattr(os, "write", lambda file, data: write(file, bytes(data).upper()))
    assert home.back_up() == 2 and "is corrupted" in home.output and home.backups() == []


@pytest.mark.parametrize("lost", ["status", "content"])
def test_an_object_that_another_machine_replaces_during_its_copy_is_backed_up(home, lost):
    """On NFS, a replaced file has no status any more. On JuiceFS, it can lose its content too."""
    name = {"status": "fstat", "content": "pread"}[lost]
    real, fstat, write = getattr(os, name), os.fstat, os.write
    uploads = [b"new" * zs3.BLOCK_BYTES]

    def stale_if_replaced(file, *rest):
        status = fstat(file)
        if not status.st_nlink and status.st_size > zs3.BLOCK_BYTES:
            raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
        return real(file, *rest)

    def replace_first(file, data):
        if bytes(data[:3]) == b"old" and uploads:
            home.s3.put("dump", uploads.pop()).ok()
        return write(file, data)

    home.s3.put("dump", b"old" * zs3.BLOCK_BYTES).ok()
    home.patch.setattr(os, name, stale_if_replaced)
    home.patch.setattr(os, "write", replace_first)
    assert home.back_up() == 0 and uploads == []
    expected = {"status": b"old", "content": b"new"}[lost] * zs3.BLOCK_BYTES
    assert (home.backups()[0] / "photos/dump").read_bytes() == expected


def keep_writing(port, bucket, seed, stop, errors):
    """Change keys of which each always has an object or a version, and metadata to match."""
    pick = random.Random(seed)
    try:
        with contextlib.closing(Client([port], bucket)) as s3:
            for number in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
                key = f"{seed}-{pick.randrange(3)}"
                body = b"%d" % number
                padding = "x" * pick.choice([0, 7000])  # too large for an extended attribute
                extra = {"x_amz_meta_a": str(number), "content_disposition": padding}
                version = s3.put(key, body, **extra).ok().headers.get("x-amz-version-id")
                if version:
                    marker = s3.delete(key).ok().headers["x-amz-version-id"]
                    for each in (marker, version):
                        s3.on_key("DELETE", key, {"versionId": each}).ok()
                else:  # a file and a directory take turns
                    name = pick.choice([f"turn-{seed}", f"turn-{seed}/below"])
                    s3.put(name, body, x_amz_meta_a=str(number)).ok()
                    s3.delete(name).ok()
    except Exception as error:
        errors.append(error)


@pytest.mark.heavy
def test_with_busy_writers_every_backup_has_each_key_as_of_one_moment(home):
    home.stop()
    home.patch.undo()  # the server is another process, with the real time
    home.data = home.top / "busy"
    stop, errors = threading.Event(), []
    with Server(ACL, "--bucket=plain,versioned", data=home.data) as server:
        writers = []
        for seed, bucket in enumerate(["plain", "versioned"] * 2):
            with contextlib.closing(Client([server.port], bucket)) as s3:
                if bucket == "versioned":
                    s3.on_bucket("PUT", "versioning", ENABLED).ok()
                for number in range(3):
                    s3.put(f"{seed}-{number}", b"first", x_amz_meta_a="first").ok()
            arguments = server.port, bucket, seed, stop, errors
            writers.append(threading.Thread(target=keep_writing, args=arguments))
        for writer in writers:
            writer.start()
        try:
            for _ in range(int(os.environ.get("BUSY_BACKUPS", "15"))):
                assert home.back_up() == 0, home.output
        finally:
            stop.set()
            for writer in writers:
                writer.join()
    assert errors == []
    for path in home.backups():
        assert home.restore(source=path) == 0, home.output
        objects = {name: row for name, row in served_from(home.restored).items() if name[2:]}
        rows = {name: row for name, row in objects.items() if "body" in row}
        assert all(row["headers"]["x-amz-meta-a"] == row["body"].decode() for row in rows.values())
        assert len({name[:2] for name in rows if name[1][0] != "t"}) == 12
        assert (
            sum(name[0] == "versioned" and row["body"] == b"first" for name, row in rows.items())
            == 6
        )


@pytest.mark.slow
def test_a_backup_survives_a_power_failure_and_a_full_disk():
    with BackedUp(flushes=True) as home, loop_disk("ext4", home.destination) as disk:
        home.s3.put("cat", b"meow").ok()
        expected = served_by(home.s3)
        arguments = backup, home.destination, f"--data-dir={home.data}", *ONE_DAY
        assert in_child(*arguments, prepare=inside(disk.mounts))[0] == 0
        disk.lose_power()

        mounted = disk.mounts.inside(home.destination)
        before = tree(mounted)
        home.s3.put("large", bytes(8 << 20)).ok()
        room = shutil.disk_usage(mounted).free
        subprocess.run(
            ["fallocate", f"--length={room + (30 << 20)}", mounted / "filler"], check=False
        )
        home.days += 1
        code, output = in_child(*arguments, prepare=inside(disk.mounts))
        assert code == 2 and "No space left" in output and "No space left" in home.problems()
        (mounted / "filler").unlink()
        assert tree(mounted) == before

        [name] = [path.name for path in mounted.glob("0*")]
        arguments = home.destination / name, f"--data-dir={home.top}/new"
        assert in_child(restore_backup, *arguments, prepare=inside(disk.mounts))[0] == 0
        assert served_from(home.top / "new") == expected


@pytest.mark.slow
@pytest.mark.parametrize("is_flushed_by_another", [False, True])
@pytest.mark.parametrize("command", [backup, restore_backup])
def test_a_disk_that_rejects_writes_fails_the_command_and_repeating_it_repairs_the_result(
    command, is_flushed_by_another
):
    with BackedUp(flushes=True) as home, failing_disk(home.top / "disk") as disk:
        for key in "abc":
            home.s3.put(key, os.urandom(1 << 20)).ok()
        expected = served_by(home.s3)
        mounted = disk.mounts.inside(disk.point)
        arguments = backup, disk.point, f"--data-dir={home.data}"
        if command is restore_backup:
            assert home.back_up() == 0
            arguments = restore_backup, home.backups()[0], f"--data-dir={disk.point}/new"

        def prepare():
            def flush_first(event, details):  # the first flush is told of the failed writes
                if event == "open" and str(details[0]).endswith("photos/c"):
                    subprocess.run(["sync", "-f", disk.point], capture_output=True, check=False)

            inside(disk.mounts)()
            if is_flushed_by_another:
                sys.addaudithook(flush_first)

        disk.fail(after_bytes=1 << 20)
        code, output = in_child(*arguments, prepare=prepare)
        assert code == 2 and "cannot write" in output, output
        assert not list(mounted.glob("0*"))
        assert command is backup or (mounted / "new" / zs3.UNFINISHED_RESTORE).exists()
        disk.repair()
        disk.remount()
        code, output = in_child(*arguments, prepare=inside(disk.mounts))
        assert code == 0, output
        disk.lose_power()
        [copy] = mounted.glob("[0n]*")
        subprocess.run(["cp", "-a", copy, home.top / "copy"], check=True)
        assert served_from(home.top / "copy", read_only=True) == expected


@pytest.mark.slow
def test_a_new_ext4_disk_takes_a_restored_bucket_and_is_backed_up_by_the_servers_user():
    with BackedUp(flushes=True) as home, loop_disk("ext4", home.top / "new/photos") as disk:
        home.s3.put("cat", b"meow").ok()
        assert home.back_up() == 0 and home.restore() == 0  # this also imports all that they need
        home.lose_data()
        mounted = disk.mounts.inside(home.top / "new/photos")
        subprocess.run(["chown", "-R", str(NOBODY), home.destination, home.top / "new"], check=True)
        os.chown(mounted, NOBODY, NOBODY)  # but not its lost+found
        target = f"--data-dir={home.top}/new"
        code, output = in_child(
            restore_backup, home.backups()[0], target, prepare=inside(disk.mounts, NOBODY)
        )
        assert code == 0, output
        disk.lose_power()
        assert (mounted / "cat").read_bytes() == b"meow"
        code, output = in_child(
            backup, home.destination, target, prepare=inside(disk.mounts, NOBODY)
        )
        assert code == 0, output
        disk.unmount()
        code, output = in_child(
            backup, home.destination, target, prepare=inside(disk.mounts, NOBODY)
        )
        assert code == 1 and "The disk of the bucket photos is missing" in output

        # The directory is lost too. In its old place, the disk would hide a restored bucket.
        shutil.rmtree(home.top / "new")
        os.chown(home.top, NOBODY, NOBODY)
        code, output = in_child(
            restore_backup, home.backups()[1], target, prepare=inside(disk.mounts, NOBODY)
        )
        assert code == 2 and "would hide the restored objects" in output


@pytest.mark.slow
def test_a_missing_disk_is_a_fault_even_if_no_server_has_seen_that_disk():
    with BackedUp() as home, loop_disk("ext4", home.data / "mounted") as disk:
        home.stop()
        (disk.mounts.inside(home.data / "mounted") / "file").write_bytes(b"copied in")
        arguments = backup, home.destination, f"--data-dir={home.data}"
        assert in_child(*arguments, prepare=inside(disk.mounts))[0] == 0
        disk.unmount()
        code, output = in_child(*arguments, prepare=inside(disk.mounts))
        assert code == 1 and "The disk of the bucket mounted is missing" in output
