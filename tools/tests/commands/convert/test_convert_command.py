"""What `zs3 convert` checks, how it fails, and what it says."""

import errno
import itertools
import json
import os
import shutil
import sqlite3
import subprocess
import sys

import pytest

import zs3
import zs3_dist
from support.backup_site import KILLED, NOBODY, become, in_child, killed_at, served_by, tree
from support.corruption import find_file, flip_bit, keeping_times
from support.flushes import replace_syncfs
from support.minio_volumes import Old
from support.mirror_site import run_command
from support.patches import patch_zs3
from support.servers import program
from tools.tests.commands.convert.moving import put_version, set_versioning, write_by_hand
from zs3_tools._minio.marks import COPIED, OWN_ACCESS
from zs3_tools._minio.migration.inventory import take_inventory, write_record
from zs3_tools._minio.volume.volume import Volume
from zs3_tools.cluster.node.identity import RESTORED
from zs3_tools.commands import backup, convert

needs_root = pytest.mark.skipif(getattr(os, "geteuid", lambda: 1)() != 0, reason="needs root")


def stops_before_copying(move, *texts):
    status = move.convert()
    return status == 2 and not move.new.exists() and all(text in move.output for text in texts)


def while_flushing(move, act):
    """Call a function during the last step of the next conversion."""

    def syncfs(_):
        replace_syncfs(move.patch, lambda _: True)
        return act() is not False

    replace_syncfs(move.patch, syncfs)


def as_imported_volume(move):
    """Make OLD a MinIO volume, with the data directory as its import. Return the volume."""
    move.stop()
    minio = Old(move.top / "minio")
    minio.put("photos/cat", b"meow")
    volume = minio.drives[0]
    write_record(move.old.rename(volume / ".zs3"), take_inventory(Volume([str(volume)]), []))
    move.old = volume
    return minio


def convert_as_nobody(move):
    move.stop()
    if os.geteuid() != 0:
        return move.convert()
    for path in (move.top, *move.top.rglob("*")):
        os.lchown(path, NOBODY, NOBODY)
    status, move.output = in_child(convert, move.old, move.new, prepare=lambda: become(NOBODY))
    return status


def test_a_conversion_changes_nothing_in_the_old_directory_and_is_private(move):
    move.stop()
    before = tree(move.old), sorted(move.old.rglob("*"))
    assert move.convert() == 0
    assert (tree(move.old), sorted(move.old.rglob("*"))) == before
    assert move.new.stat().st_mode & 0o77 == 0
    assert move.output.splitlines()[:3] == [
        "Converting 2 files with 7.8 KiB.",
        "photos: 2 objects",
        f"Converted and verified 1 bucket. {move.old} is unchanged.",
    ]
    assert f"zs3 --distributed --data-dir={move.new} " in move.output
    assert "start each node with `zs3 server` too" in move.output


def test_a_terminal_shows_the_progress(move, capsys):
    move.stop()
    move.patch.setattr(sys.stderr, "isatty", lambda: True)
    assert convert.main([str(move.old), str(move.new)]) == 0
    shown = capsys.readouterr().err
    assert all(
        f"\r{text}" in shown for text in ("listing: ", "copying: 0 of 2 files", "verifying: ")
    )


@pytest.mark.parametrize(("options", "replicas"), [((), 3), (("--replicas=5",), 5)])
def test_the_cluster_gets_the_chosen_number_of_replicas(move, options, replicas):
    move.switch(*options)
    assert json.loads(move.s3.unsigned("GET", "/_zs3/ping").body)["replicas"] == replicas
    assert ("--replicas=5 --data-dir" in move.output) == bool(options)


def test_the_node_has_the_mark_that_keeps_it_from_merging_into_another_cluster(move):
    move.switch()
    assert move.service.store.cluster.log.meta(RESTORED)


def test_what_is_left_out_is_named(move):
    move.s3.create_upload("movie\n")
    move.s3.multipart("done", [b"x"]).ok()
    write_by_hand(move.old / "Not_A_Bucket/file", b"")
    write_by_hand(move.old.joinpath("photos", *["d" * 200] * 6, "file"), b"")
    assert move.convert() == 0
    long, *others = move.lines("Not copied")
    assert "too long" in long
    assert others == [
        f"Not copied: {move.old}/Not_A_Bucket, which is not a bucket.",
        "Not copied: the incomplete multipart upload of photos/movie\\n.",
    ]


def test_a_bucket_of_evict_is_named(move):
    move.start_old(evict="photos=1G", extension="eviction")
    move.s3.put("built", b"x").ok()
    move.s3.get("built").ok()
    assert move.convert() == 0 and "If photos relies on it" in move.output


def test_an_imported_volume_is_found_and_its_habits_are_named(move):
    move.stop()
    volume = move.top / "volume"
    volume.mkdir()
    move.old.rename(volume / ".zs3")
    move.old = volume
    move.switch()
    assert "--extension=minio-policies" in move.output
    assert move.lines("Check: the cluster gives imported policies MinIO's meaning")
    assert "--extension=minio-policies" in move.s3.get("cat").text("Message")


def test_an_import_under_another_name_is_converted_once_its_owner_has_said_how_it_is_served(move):
    as_imported_volume(move)
    move.old = (move.old / ".zs3").rename(move.top / "copy")
    choice = move.old / ".amazon-rules"
    assert stops_before_copying(move, "give this command the volume", f"touch {choice}")
    choice.touch()
    move.switch()
    assert "minio-policies" not in move.output
    move.s3.get("cat").ok()


def test_a_bucket_whose_host_name_a_node_reserves_is_named(move):
    move.s3.request("PUT", "/minio").ok()
    assert move.convert() == 0 and "path-style requests for the bucket minio" in move.output


def test_an_imported_bucket_that_only_plain_zs3_published_by_minios_variable_is_named(move):
    move.service.store.create_bucket("copied", {COPIED: "id", OWN_ACCESS: "1"})  # by import-minio
    move.service.store.create_bucket("created", {OWN_ACCESS: "1"})  # by `zs3 server`
    assert move.convert() == 0
    (line,) = move.lines("Check: a node ignores :download")
    assert "buckets: copied." in line


# --- Before copying ---


def test_a_running_server_is_refused(move):
    status, output = run_command(convert, str(move.old), str(move.new))
    assert status == 2 and "Stop it" in output and not move.new.exists()


@pytest.mark.parametrize("linked", ["nothing", "OLD", ".zs3"])
def test_a_volume_that_minio_has_used_since_its_import_is_refused(move, linked):
    minio = as_imported_volume(move)
    imported = move.old / ".zs3"
    if linked == "OLD":
        move.old = move.top / "link"
        move.old.symlink_to(imported)
    elif linked == ".zs3":
        imported.symlink_to(imported.rename(move.top / "disk"))
    assert move.convert() == 0
    shutil.rmtree(move.new)
    minio.put("photos/newer", b"only in MinIO")
    assert stops_before_copying(move, "MinIO has written")


def test_a_volume_whose_files_only_have_new_dates_is_accepted_and_not_changed(move):
    as_imported_volume(move)
    os.utime(move.old / "photos/cat/xl.meta", (1e9, 1e9))
    before = tree(move.old)
    assert move.convert() == 0
    assert tree(move.old) == before


def test_a_missing_disk_is_refused(move):
    (move.old / "videos").symlink_to(move.top / "unmounted")
    assert stops_before_copying(move, "The disk of the bucket videos is missing")


def test_an_even_number_of_replicas_is_refused(move):
    assert move.convert("--replicas=2") == 2 and "--replicas" in move.output
    assert not move.new.exists()


def test_a_directory_that_is_not_a_standalone_servers_is_refused(move):
    (move.top / "backups").mkdir()
    assert run_command(backup, str(move.top / "backups"), f"--data-dir={move.old}")[0] == 0
    assert move.convert() == 0
    (move.top / "empty").mkdir()
    node, move.new = move.new, move.top / "other"
    directories = {
        move.top / "empty": "no server has used",
        move.top / "missing": "No such file",
        next(move.top.glob("backups/0*")): "is a backup",
        node: "belongs to a cluster node",
    }
    for directory, text in directories.items():
        move.old = directory
        assert stops_before_copying(move, text)


def test_an_object_that_is_too_large_for_a_cluster_is_named_before_copying(move):
    with open(move.old / "photos/huge", "wb") as file:
        file.truncate(128 * 2**30 + 1)
    assert stops_before_copying(move, "too large: photos/huge", "128.0 GiB")


@pytest.mark.parametrize("place", ["old/photos/node", "old/node", "linked/node", "linked/a/node"])
def test_a_new_directory_that_the_old_server_would_serve_is_refused(move, place):
    (move.top / "linked").mkdir()
    (move.old / "photos/link").symlink_to(move.top / "linked")
    move.new = move.top / place
    assert stops_before_copying(move, "Choose")


def test_a_blank_disk_is_accepted_but_no_data_is_overwritten(move):
    (move.new / "lost+found").mkdir(parents=True)
    assert move.convert() == 0
    before = tree(move.new)
    assert move.convert() == 2 and "is not empty" in move.output
    assert tree(move.new) == before


def test_a_disk_on_which_no_node_would_start_is_refused(move):
    move.stop()
    patch_zs3(move.patch, "find_mount", lambda _: ("nfs4", "/", "rw"))
    assert move.convert() == 2 and "a node needs a local disk" in move.output
    assert not move.lines("photos")


@needs_root
def test_root_is_told_to_run_the_command_as_the_servers_user(move):
    os.chown(move.old / ".locks", NOBODY, NOBODY)
    assert stops_before_copying(move, "Run this command as the server's user")


def test_without_blake3_the_command_says_how_to_install_it(move):
    move.stop()
    command = program("sys.modules['blake3'] = None; import zs3; sys.exit(zs3.main())")
    arguments = [*command, "convert", move.old, move.new]
    done = subprocess.run(arguments, capture_output=True, text=True, check=False)
    assert done.returncode == 2 and "pip install blake3" in done.stderr and not move.new.exists()


@pytest.mark.parametrize(
    ("queue", "text"),
    [
        ("events/%2A", "1 event notification for a webhook"),
        ("events/photos/.plans", "1 event notification for a webhook"),
        ("mirror/notes", "1 change for the mirror"),
        ("mirror/refused", "1 change that the mirror's target has rejected"),
    ],
)
def test_queued_changes_stop_the_command_until_they_are_abandoned(move, queue, text):
    zs3.Outbox(move.service.settings, queue).add({})
    assert stops_before_copying(move, text, "--abandon-queues")
    assert move.convert("--abandon-queues") == 0
    assert move.lines("Not copied") == [f"Not copied: {text}."]


@pytest.mark.parametrize(("unqueued", "status"), [([1.0, 2.0], 2), (None, 0)])
def test_changes_that_wait_for_a_resync_stop_the_command_but_empty_queues_do_not(
    move, unqueued, status
):
    write_by_hand(move.old / ".mirror/notes.state", json.dumps({"unqueued": unqueued}).encode())
    write_by_hand(move.old / ".events/%2A.state", b"{}")
    (move.old / ".events/%2A").mkdir()
    assert move.convert() == status


# --- Failures ---


def test_all_corrupted_objects_are_named_in_one_run(move):
    set_versioning(move.s3).ok()
    noncurrent = put_version(move.s3, "notes", b"noncurrent")
    for key in ("notes", "short", "unknown"):
        move.s3.put(key, b"current").ok()
    move.client("broken").on_bucket("PUT").ok()
    move.client("broken").multipart("parts", [b"one", b"two"]).ok()
    move.stop()
    for path in ("photos/cat", "photos/pets/dog", "broken/parts"):
        flip_bit(move.old / path)
    flip_bit(find_file(move.old, b"noncurrent"))
    with keeping_times(move.old / "photos/short"):
        os.truncate(move.old / "photos/short", 1)
    os.setxattr(move.old / "photos/unknown", zs3.XATTR, b"?")
    (move.old / ".meta/broken/created").write_text("?")
    assert move.convert() == 2
    assert [line.split(": ")[1] for line in move.lines("corrupted")] == [
        "broken/parts", "photos/cat", f"photos/notes (version {noncurrent})", "photos/pets/dog",
        "photos/short", "photos/unknown",
    ]  # fmt: skip
    assert "6 corrupted objects" in move.output and "bucket broken" in move.lines("unreadable")[0]
    assert move.is_refused_by_nodes()


@pytest.mark.parametrize(
    "path", ["photos/cat", "photos/pets", ".versions/photos/!", ".versions/photos/!/cat!!"]
)
def test_an_unreadable_path_fails_the_command_until_it_is_readable(move, path):
    set_versioning(move.s3).ok()
    move.s3.put("cat", b"purr").ok()
    assert move.convert() == 0  # another user may be unable to import the modules
    shutil.rmtree(move.new)
    (move.old / path).chmod(0)
    assert convert_as_nobody(move) == 2
    assert move.lines("unreadable") and not move.lines("Changed") and not move.lines("corrupted")
    (move.old / path).chmod(0o700)
    assert convert_as_nobody(move) == 0


CHANGES = {
    "added": lambda old: (old / "photos/new").write_bytes(b""),
    "edited": lambda old: flip_bit(old / "photos/cat"),
    "removed": lambda old: (old / "photos/pets/dog").unlink(),
    "noncurrent": lambda old: find_file(old, b"meow").unlink(),
    "configured": lambda old: (old / ".meta/photos/created").write_text("{}"),
    "new bucket": lambda old: (old / "videos").mkdir(),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_during_the_conversion_fails_it_until_it_is_repeated(move, change):
    set_versioning(move.s3).ok()
    move.s3.put("cat", b"purr").ok()
    while_flushing(move, lambda: CHANGES[change](move.old))
    assert move.convert() == 2 and "has changed during the conversion" in move.output
    assert move.is_refused_by_nodes()
    (move.old / "photos/cat").touch()
    assert move.convert() == 0


def test_a_server_that_starts_during_the_conversion_fails_it(move):
    while_flushing(move, move.start_old)
    assert move.convert() == 2 and "Stop it" in move.output


def test_a_write_by_minio_during_the_conversion_fails_it(move):
    minio = as_imported_volume(move)
    while_flushing(move, lambda: minio.put("photos/newer", b"only in MinIO"))
    assert move.convert() == 2 and "MinIO has written" in move.output
    assert move.is_refused_by_nodes()


def test_a_read_only_server_can_keep_serving_during_the_conversion(move):
    move.start_old(read_only=True)
    while_flushing(move, lambda: move.s3.get("cat").ok())
    assert run_command(convert, str(move.old), str(move.new))[0] == 0


def test_a_failed_flush_is_no_success(move):
    while_flushing(move, lambda: False)
    assert move.convert() == 2 and "Converted" not in move.output
    assert move.is_refused_by_nodes()


@pytest.mark.parametrize("fault", ["a block", "a version", "a row", "a full disk"])
def test_a_copy_that_does_not_arrive_is_no_success(move, fault):
    commit = zs3_dist.Log.commit

    def commit_with_fault(log, entry):
        commit(log, entry)
        if "pets/dog" not in entry:
            return
        if fault == "a block":
            next(move.new.glob(".cas/*/*.blob")).unlink()
        elif fault == "a version":
            commit(
                log,
                json.dumps(
                    [zs3_dist.new_command("erase", bucket="photos", key="cat", version="null")]
                ),
            )
        elif fault == "a row":
            log.rows("UPDATE versions SET head = replace(head, 'text/cat', 'text/bat')")
        else:
            raise sqlite3.OperationalError(os.strerror(errno.ENOSPC))

    move.patch.setattr(zs3_dist.Log, "commit", commit_with_fault)
    assert move.convert() == 2 and "Check that" in move.output
    assert move.is_refused_by_nodes()


@pytest.mark.slow
def test_after_a_crash_at_any_step_no_node_serves_a_part_and_the_command_can_be_repeated(move):
    expected = served_by(move.s3)
    move.stop()
    for step in itertools.count():
        shutil.rmtree(move.new, ignore_errors=True)
        status, _ = in_child(convert, move.old, move.new, prepare=killed_at(step))
        assert status in (0, KILLED)
        if any(move.new.glob("*")) and not move.is_refused_by_nodes():
            break
        assert move.convert() == 0, (step, move.output)
    assert served_by(move.s3) == expected and step > 15
