"""What `zs3 backup` copies, links and leaves out, and what makes a backup incomplete."""

import errno
import os
import shutil
import subprocess
import sys
import time

import pytest

import zs3
from support.backup_site import NOBODY, ONE_DAY, become, in_child, served_by, served_from, tree
from support.corruption import flip_bit, keeping_times
from support.mirror_site import run_command
from support.users import Admin
from zs3_tools.commands import backup, verify

KEYS = ("a", "a/b", "dir/", "x//y", ".tmp/x", "é & b", "lost+found/a", "n" * 300, "d/" * 511 + "x")
TAGS = b"<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>"
as_root = pytest.mark.skipif(sys.platform != "linux" or os.geteuid(), reason="needs root")


@pytest.mark.heavy
def test_a_backup_is_a_data_directory_that_can_be_served_and_verified_but_not_written(home):
    (home.data / "linked").symlink_to(home.other_disk())
    (home.data / "photos/copied-in").write_bytes(b"without metadata")
    (home.data / "photos/link").symlink_to("copied-in")
    os.mkfifo(home.data / "photos/fifo")
    s3 = home.client("linked", is_versioned=True)
    for key in KEYS:
        s3.put(key, b"old").ok()
        s3.put(key, b"new", x_amz_meta_a="b").ok()
    s3.delete("a/b").ok()
    s3.multipart("parts", [b"the only part"]).ok()
    assert home.back_up() == 0
    [path] = home.backups()
    assert served_from(path, read_only=True) == served_by(home.s3)
    assert subprocess.check_output(["find", path, "-type", "l"]) == b""
    assert path.stat().st_mode & 0o77 == 0
    assert run_command(verify, f"--data-dir={path}")[0] == 0
    with pytest.raises(OSError, match="it is a backup"):
        served_from(path)
    assert home.next_night(*ONE_DAY) == 0 and not path.exists() and home.restore() == 0


@pytest.mark.slow
def test_a_key_with_more_versions_than_are_opened_at_once_is_complete(home):
    s3 = home.client("many", is_versioned=True)
    for number in range(130):
        s3.put("k", b"%d" % number).ok()
    assert home.back_up() == 0 and home.restore() == 0
    assert "many: 1 object, 129 noncurrent versions" in home.output


def unsupported(*_):
    raise OSError(errno.ENOTSUP, "not supported")


def test_a_destination_without_extended_attributes_keeps_the_metadata(home):
    home.client("photos", is_versioned=True).put("cat", b"purr", x_amz_meta_a="c").ok()
    with (home.data / "photos/cat").open("ab") as file:
        file.write(b", edited")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "setxattr", unsupported)
        assert home.back_up() == 0 and home.back_up() == 0
    assert "(0 bytes new)" in home.output
    assert home.restore() == 0
    assert served_from(home.restored) == served_by(home.s3)


def test_a_disk_without_hard_links_is_rejected(home):
    home.patch.setattr(os, "link", unsupported)
    assert home.back_up() == 2 and "hard links" in home.output and "tar" in home.output
    assert home.backups() == []


def test_a_touched_file_can_be_restored_to_a_disk_without_extended_attributes(home):
    os.utime(home.data / "photos/cat", (5, 5))
    assert home.back_up() == 0
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "setxattr", unsupported)
        assert home.restore() == 0
    assert served_from(home.restored) == served_by(home.s3)


def edit_content(home):
    with keeping_times(home.data / "photos/plain"):
        (home.data / "photos/plain").write_bytes(b"TEXT")


CHANGES = {
    "content": ("plain", edit_content),
    "date": ("plain", lambda home: os.utime(home.data / "photos/plain", (5, 5))),
    "mode": ("cat", lambda home: (home.data / "photos/cat").chmod(0o600)),
    "tags": ("cat", lambda home: home.s3.on_key("PUT", "cat", "tagging", TAGS).ok()),
    "old copy": ("cat", lambda home: flip_bit(home.backups()[0] / "photos/cat")),
}


@pytest.mark.parametrize("change", CHANGES)
def test_only_files_that_are_identical_in_every_respect_are_linked(home, change):
    key, make = CHANGES[change]
    (home.data / "photos/plain").write_bytes(b"text")
    assert home.back_up() == 0
    make(home)
    before = tree(home.backups()[0])
    is_corrupted = change == "old copy"
    assert home.back_up() == is_corrupted
    assert ("corrupted in an earlier backup" in home.output) == is_corrupted
    assert ("Earlier backups have 1 corrupted" in home.problems()) == is_corrupted
    first, second = home.backups()
    for name in ("cat", "plain", "pets/dog"):
        assert (first / "photos" / name).samefile(second / "photos" / name) == (name != key)
    assert tree(first) == before
    assert second.name.endswith("Z")
    assert served_from(second, read_only=True) == served_by(home.s3)


def lose_attributes(home):
    home.stop()
    subprocess.run(
        "cp -r data copy && rm -r data && mv copy data", shell=True, cwd=home.top, check=True
    )
    home.start()


FAULTS = {
    "corrupted": lambda home: flip_bit(home.data / "photos/cat"),
    "malformed": lambda home: os.setxattr(home.data / "photos/cat", zs3.XATTR, b"?"),
    "attributes": lose_attributes,
    "is missing": lambda home: shutil.rmtree((home.data / "linked").resolve()),
    "accounts.json": lambda home: (home.data / ".users/accounts.json").write_text(""),
    "configuration": lambda home: (home.data / ".meta/photos/created").write_text("{"),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_after_a_fault_the_rest_is_saved_and_the_complete_backup_stays(home, fault):
    (home.top / "disk").mkdir()
    (home.data / "linked").symlink_to(home.top / "disk")
    Admin(home.s3).add_user("app")
    assert home.back_up(*ONE_DAY) == 0
    good = tree(home.backups()[0])
    home.client("other").put("new", b"since").ok()
    FAULTS[fault](home)
    for _ in range(3):
        assert home.next_night(*ONE_DAY) == 1
        assert fault in home.output and "incomplete" in home.problems()
    first, last = home.backups()
    assert tree(first) == good
    assert last.name.endswith("-incomplete") and (last / "other/new").read_bytes() == b"since"
    assert home.restore() == 2 and not home.restored.exists()
    assert home.restore("--accept-damage") == 1
    assert (home.restored / "other/new").read_bytes() == b"since"


def test_an_unreadable_included_file_needs_attention_but_leaves_the_backup_complete(home):
    (home.top / "etc").mkdir()
    (home.top / "etc/old.pem").symlink_to("removed.pem")
    assert home.back_up(f"--include={home.top}/etc") == 1 and "old.pem" in home.problems()
    assert home.backups()[0].name.endswith("Z") and home.restore() == 0


def test_the_advice_for_a_corrupted_version_ends_the_fault(home):
    s3 = home.client("photos", is_versioned=True)
    version = s3.put("k", b"hello").ok().headers["x-amz-version-id"]
    assert home.back_up() == 0
    flip_bit(home.data / "photos/k")
    s3.put("k", b"hello").ok()
    assert home.back_up() == 1 and "delete the corrupted version by its ID" in home.output
    [saved] = (home.data / ".versions").rglob(f"{version}*")
    subprocess.run(["cp", "-a", home.backups()[0] / "photos/k", saved], check=True)
    assert home.back_up() == 0
    flip_bit(saved)
    s3.on_key("DELETE", "k", {"versionId": version}).ok()
    assert home.back_up() == 0


OMITTED = (
    ".ledger/uploads", ".replaced/1/photos/cat", ".removed/old/1/x", ".meta/photos/quota",
    ".versions/removed-bucket/x", ".users/notes", "README.txt", "Not_A_Bucket/x",
)  # fmt: skip


@pytest.mark.parametrize("name", OMITTED)
def test_both_commands_name_what_a_backup_leaves_out_unless_it_is_included(home, name):
    def named():
        lines = home.output.splitlines()
        return [line.partition(": ")[2] for line in lines if line.startswith("Not in the backup")]

    (home.data / name).parent.mkdir(parents=True, exist_ok=True)
    (home.data / name).write_text("precious")
    assert home.back_up() == 0
    [path] = named()
    assert (home.data / name).is_relative_to(path) and path != str(home.data)
    assert home.restore() == 0 and named() == [path]
    assert home.back_up(f"--include={path}") == 0 and named() == []
    assert (home.backups()[-1] / f".included{home.data}" / name).read_text() == "precious"


def test_a_file_whose_path_is_too_long_for_a_key_is_named(home):
    deep = home.data.joinpath("photos", *["d" * 200] * 5)
    deep.mkdir(parents=True)
    (deep / ("f" * 200)).touch()
    assert home.back_up() == 0 and "because that path is too long" in home.output


def test_another_applications_extended_attribute_is_named(home):
    os.setxattr(home.data / "photos/cat", "user.comment", b"cute")
    assert home.back_up() == 0
    assert "Not in the backup: the extended attribute user.comment of 1 file" in home.output


def test_nothing_is_named_in_a_directory_that_only_zs3_has_used(home):
    home.start(extension="object-lock,users,metrics,usage,watch,events")
    Admin(home.s3).add_user("app")
    s3 = home.client("photos", is_versioned=True)
    for key in KEYS * 2:
        s3.put(key, b"", content_disposition="x" * 7000).ok()  # it needs a sidecar file
    s3.on_key("POST", "unfinished", "uploads", headers={"content-disposition": "x" * 7000}).ok()
    home.client("deleted", is_versioned=True).on_bucket("DELETE").ok()
    assert run_command(verify, f"--data-dir={home.data}")[0] == 0
    assert [home.back_up(), home.back_up()] == [0, 0] and "Not in" not in home.output


def test_the_marker_of_strict_validation_survives_without_its_file(home):
    (home.data / ".meta/.as-s3/keep").unlink()
    assert (home.back_up(), home.restore()) == (0, 0)
    assert (home.restored / ".meta/.as-s3").is_dir()


def test_deletions_by_clients_are_printed_and_raise_no_alarm(home):
    assert home.back_up() == 0
    home.s3.delete("cat").ok()
    assert home.next_night() == 0 and "photos: 1 object, down from 2" in home.output
    home.s3.delete("pets/dog").ok()
    home.s3.on_bucket("PUT", "acl", headers={"x-amz-acl": "public-read"}).ok()
    assert home.next_night() == 0 and "photos: 0 objects, down from 1" in home.output
    home.s3.put("cat", b"purr").ok()
    assert home.next_night() == 0
    home.s3.delete("cat").ok()
    home.s3.on_bucket("DELETE").ok()
    assert home.next_night() == 0 and "photos: not in this backup" in home.output
    assert home.problems() == ""


def test_included_links_are_followed_but_not_in_circles_or_to_the_backups(home):
    etc = home.top / "etc"
    etc.mkdir()
    (home.top / "certificates").mkdir()
    (home.top / "certificates/key").write_text("secret")
    for name, place in ("tls", "../certificates"), ("self", "."), ("backups", home.destination):
        (etc / name).symlink_to(place)
    for _ in range(2):
        assert home.back_up(f"--include={etc}") == 0
    included = home.backups()[-1] / ".included"
    assert list(tree(included)) == [included / etc.relative_to("/") / "tls/key"]


def test_a_vanished_configuration_file_is_printed(home):
    home.client("photos", is_versioned=True)
    assert home.back_up() == 0
    (home.data / ".meta/photos/created").unlink()
    assert home.back_up() == 0 and "photos: its configuration file is gone" in home.output


def test_a_backup_locks_no_idle_key(home):
    """So a suspended backup keeps no writer waiting."""
    home.client("photos", is_versioned=True).put("cat", b"purr").ok()
    (home.data / "photos/plain").touch()
    code, _ = in_child(
        backup,
        home.destination,
        f"--data-dir={home.data}",
        prepare=lambda: sys.addaudithook(
            lambda event, details: event == "open" and "/key-" in str(details[0]) and os._exit(9)
        ),
    )
    assert code == 0


@as_root
def test_only_the_servers_user_can_back_up_and_unreadable_files_are_faults(home):
    assert home.back_up() == 0
    home.stop()
    subprocess.run(["chown", "-R", str(NOBODY), home.data, home.destination], check=True)
    assert home.back_up() == 2 and "runuser -u nobody --" in home.output
    assert len(home.backups()) == 1 and "runuser -u nobody --" in home.problems()
    assert {path.stat().st_uid for path in home.data.rglob("*")} == {NOBODY}

    def as_user():
        arguments = home.destination, f"--data-dir={home.data}"
        return in_child(backup, *arguments, prepare=lambda: become(NOBODY))

    assert as_user()[0] == 0
    for name in ("photos/cat", "photos/pets", "photos"):
        mode = (home.data / name).stat().st_mode
        (home.data / name).chmod(0)
        code, output = as_user()
        assert code == 1 and name in output
        (home.data / name).chmod(mode)
    os.chown(home.destination, 0, 0)
    assert "make that user its owner" in as_user()[1]


def test_a_long_run_shows_its_progress(home):
    monotonic = time.monotonic
    seconds = iter(range(0, 10**9, 31))
    home.patch.setattr(time, "monotonic", lambda: monotonic() + next(seconds))
    assert home.back_up() == 0 and "1 file, " in home.output


@pytest.mark.slow
def test_a_directory_named_backup_does_not_hide_the_command(home, monkeypatch):
    (home.top / "backup").mkdir()
    monkeypatch.chdir(home.top)
    assert zs3.main(["backup", "--keep-daily=3", "backups"]) == 0 and home.backups()
