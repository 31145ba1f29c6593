"""What `zs3 restore-backup` brings back, says, rejects and leaves alone."""

import base64
import errno
import hashlib
import itertools
import json
import os
import shutil
import subprocess
import sys

import pytest

import zs3
from support.backup_site import NOBODY, become, in_child, served_by, served_from, tree
from support.client import Client
from support.commands import ZS3, started
from support.corruption import flip_bit
from support.flushes import replace_syncfs
from support.minio_volumes import Old
from support.mirror_site import run_command
from support.users import Admin, keys_of
from zs3_tools.commands import backup, restore, restore_backup, verify

LOCKING = {"x-amz-bucket-object-lock-enabled": "true"}
READING_FUNCTIONS = ("open", "scandir", "stat", "getxattr")
EXPIRATION = (
    b"<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter/>"
    b"<Expiration><Days>30</Days></Expiration></Rule></LifecycleConfiguration>"
)


def policy(effect, bucket):
    statement = {"Effect": effect, "Principal": "*", "Action": "s3:GetObject"}
    return json.dumps(
        {"Statement": [statement | {"Resource": f"arn:aws:s3:::{bucket}/x"}]}
    ).encode()


def test_a_restore_serves_what_the_server_had_and_changes_nothing_else(home):
    s3 = home.client("locked", **LOCKING)
    version = (
        s3.put("k", b"held", x_amz_object_lock_legal_hold="ON").ok().headers["x-amz-version-id"]
    )
    home.client("empty")
    home.data.chmod(0o700)
    expected = served_by(home.s3)
    assert home.back_up() == 0
    home.s3.put("later", b"").ok()
    before = tree(home.data) | tree(home.destination)
    assert home.restore() == 0
    assert tree(home.data) | tree(home.destination) == before
    assert {path.stat().st_nlink for path in tree(home.restored)} == {1}
    assert home.restored.stat().st_mode & 0o77 == 0
    home.start(home.restored)
    assert served_by(home.s3) == expected and home.problems() == ""
    assert home.client("locked").on_key("DELETE", "k", {"versionId": version}).status == 403
    for home.days in (3, 300):
        assert "have stopped" in home.problems()


def test_a_restore_is_flushed_before_a_server_can_use_it(home):
    assert home.back_up() == 0
    new = home.top / "new"
    replace_syncfs(home.patch, lambda _: False)
    assert home.restore(into=new) == 2
    assert (new / "photos/cat").exists() and (new / zs3.UNFINISHED_RESTORE).exists()


def test_a_private_folder_stays_private(home):
    (home.data / "photos/pets").chmod(0o700)
    assert (home.back_up(), home.restore()) == (0, 0)
    for copy in home.backups()[0], home.restored:
        assert (copy / "photos/pets").stat().st_mode & 0o77 == 0


def test_the_mirror_gets_the_record_by_which_it_recognizes_an_old_backup(home):
    (home.data / ".mirror").mkdir()
    (home.data / ".mirror/pairing").write_text("{}")
    assert (home.back_up(), home.restore()) == (0, 0)
    assert (home.restored / ".mirror/pairing").read_text() == "{}"


def test_a_restore_says_what_goes_back_in_time(home):
    home.s3.put("public", b"", x_amz_acl="public-read").ok()
    home.client("by-acl", **{"x-amz-acl": "public-read"})
    home.client("by-policy").on_bucket("PUT", "policy", policy("Allow", "by-policy")).ok()
    md5 = {"content-md5": base64.b64encode(hashlib.md5(EXPIRATION).digest()).decode()}
    home.client("expiring").on_bucket("PUT", "lifecycle", EXPIRATION, md5).ok()
    home.client("locked", **LOCKING)
    home.client("private").on_bucket("PUT", "policy", policy("Deny", "private")).ok()
    (home.top / "etc").mkdir()
    (home.top / "etc/credentials").write_text("secret")
    assert home.back_up(f"--include={home.top}/etc") == 0
    home.client("by-acl").on_bucket("DELETE").ok()
    home.s3.on_bucket("PUT", "policy", policy("Deny", "photos")).ok()
    assert home.restore() == 0
    assert home.output.splitlines()[:13] == [
        "by-acl: 0 objects",
        "  is public through its ACL",
        f"  no longer exists in {home.data}",
        "by-policy: 0 objects",
        "  has a policy that allows anonymous access",
        "expiring: 0 objects",
        "  has expiration rules, which delete whatever is due once the server starts",
        "locked: 0 objects",
        "  has Object Lock: retention and legal holds that were set after the backup are gone",
        "photos: 3 objects",
        "  has 1 object with a public ACL",
        f"  differs from {home.data} in: policy",
        "private: 0 objects",
    ]
    copy = home.backups()[0] / f".included{home.top}/etc"
    assert str(copy) in home.output and (copy / "credentials").read_text() == "secret"


def test_suspended_public_access_stays_suspended(home):
    s3 = home.client("site", **{"x-amz-acl": "public-read"})
    shutil.rmtree(home.data / "site")
    s3.service().ok()
    (home.data / "site").mkdir()
    (home.data / "site/secret").touch()
    assert home.back_up() == 0 and home.restore() == 0
    home.start(home.restored)
    assert home.s3.unsigned("GET", "/site/secret").status == 403


def working_keys(home):
    home.start(home.restored)
    clients = {name: home.s3.using(keys_of(name)) for name in ("old-key", "new-key")}
    statuses = {name: s3.get("cat").status for name, s3 in clients.items()}
    for s3 in clients.values():
        s3.close()
    return [name for name, status in statuses.items() if status == 200]


def rotate_key(home):
    Admin(home.s3).add_user("old-key", built_in="readwrite")
    assert home.back_up() == 0 and home.restore() == 0  # a rehearsal, which nobody deletes
    Admin(home.s3).add_user("new-key", built_in="readwrite")
    Admin(home.s3).call("remove-user", accessKey="old-key").ok()
    home.stop()


@pytest.mark.parametrize("place", ["data", "data.old", "far/away"])
def test_a_removed_key_stays_removed(home, place):
    rotate_key(home)
    (home.top / "far").mkdir()
    home.data.rename(home.top / place)
    options = [f"--old-data-dir={home.top / place}"] if place == "far/away" else []
    assert home.restore(*options) == 0 and "Not restored: old-key" in home.output
    assert working_keys(home) == ["new-key"]


def test_a_removed_key_stays_removed_if_a_link_leads_to_the_old_directory(home):
    rotate_key(home)
    (home.top / "far").mkdir()
    home.data.rename(home.top / "far/away")
    (home.top / "data.old").symlink_to("far/away")
    assert home.restore() == 0 and working_keys(home) == ["new-key"]


def test_a_second_restore_offers_the_keys_of_the_first_restores_directory(home):
    Admin(home.s3).add_user("old-key", built_in="readwrite")
    assert home.back_up() == 0 and home.restore() == 0
    home.start(home.restored)
    Admin(home.s3).call("remove-user", accessKey="old-key").ok()
    home.stop()
    option = f"--old-data-dir={home.data}"
    assert home.restore() == 2 and option in home.output
    assert home.restore(option) == 0 and working_keys(home) == []


def test_a_key_that_was_removed_after_a_move_stays_removed_in_an_earlier_backup(home):
    Admin(home.s3).add_user("old-key", built_in="readwrite")
    assert home.back_up() == 0
    home.stop()
    (home.top / "far").mkdir()
    home.start(home.data.rename(home.top / "far/away"))
    Admin(home.s3).call("remove-user", accessKey="old-key").ok()
    assert home.next_night() == 0
    assert home.restore(source=home.backups()[0]) == 0 and working_keys(home) == []


@pytest.mark.parametrize("loss", ["corrupted file", "new directory with a user"])
def test_without_the_old_keys_the_backups_keys_come_back_and_are_listed(home, loss):
    rotate_key(home)
    if loss == "corrupted file":
        flip_bit(home.data / ".users/accounts.json", 200)
    else:
        home.lose_data()
        home.start()
        Admin(home.s3).add_user("new-key", built_in="readwrite")
    assert home.restore() == 0
    assert "Access keys that come back from the backup: old-key\n" in home.output
    assert working_keys(home) == ["old-key"]


DAMAGE = {
    "rm photos/cat": "should have 3 objects and versions, but has 2",
    "rm -r photos": "photos",
    "touch photos/extra": "but has 4",
    "mv photos/cat photos/kitten": "have changed",
    "touch photos/cat": "have changed",
    "cp -p photos/plain x; echo TEXT > photos/plain; touch -r x photos/plain": "have changed",
    "cp -p photos/cat x; printf MEOW > photos/cat; touch -r x photos/cat": "corrupted",
    "cp -p photos/cat x; mv x photos/cat": "extended attributes of 1 file are lost",
    "rm .meta/photos/created": "created is missing",
    "rm .users/accounts.json": "accounts.json is missing",
    "rm .backup.json photos/cat": "cannot be checked",
    'sed -i \'s/"objects": 3/"objects": 2/\' .backup.json': "cannot be checked",
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_a_damaged_backup_is_rejected_and_nothing_can_be_served(home, damage):
    (home.data / "photos/plain").write_text("text\n")
    Admin(home.s3).add_user("app")
    assert home.back_up() == 0
    intact = home.top / "intact"
    subprocess.run(["cp", "-a", home.backups()[0], intact], check=True)
    subprocess.run(damage, shell=True, cwd=home.backups()[0], check=True)
    code, output = run_command(verify, f"--data-dir={home.backups()[0]}")
    assert code == (2 if ".backup.json" in damage else 1) and DAMAGE[damage] in output
    assert run_command(verify, f"--data-dir={intact}")[0] == 0
    assert home.restore() == 2 and DAMAGE[damage] in home.output
    if home.restored.exists():
        for options in ({}, {"read_only": True}):
            with pytest.raises(OSError, match="restore is unfinished"):
                served_from(home.restored, **options)
        assert run_command(verify, f"--data-dir={home.restored}")[0] == 2
    assert home.restore(source=intact, into=home.restored) == 0
    assert served_from(home.restored) == served_by(home.s3)
    assert home.restore("--accept-damage") == (2 if ".backup.json" in damage else 1)


@pytest.mark.heavy_after_first
@pytest.mark.parametrize(
    "function",
    ["pread", *(pytest.param(name, marks=pytest.mark.slow) for name in READING_FUNCTIONS)],
)
@pytest.mark.parametrize("is_brief", [False, True])
def test_an_outage_never_makes_a_backup_damaged(home, function, is_brief):
    """Each call of a function in turn is the first that fails, as on a soft NFS mount."""
    Admin(home.s3).add_user("app")
    assert home.back_up() == 0
    expected = served_by(home.s3)
    home.stop()
    real = getattr(os, function)

    def outage_from(first):
        numbers = itertools.count()

        def call(file, *arguments, **options):
            path = os.readlink(f"/proc/self/fd/{file}") if isinstance(file, int) else str(file)
            if path.startswith(f"{source}/"):
                number = next(numbers)
                if number == first or (number > first and not is_brief):
                    failures.append(path)
                    raise OSError(errno.EIO, os.strerror(errno.EIO), path)
            return real(file, *arguments, **options)

        return call

    source = home.backups()[0]
    for first in itertools.count():
        failures = []
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(os, function, outage_from(first))
            code = home.restore(source=source)
            patch.setattr(os, function, outage_from(first))
            _, verdict = run_command(verify, f"--data-dir={source}")
        assert "damaged" not in home.output + verdict and "has 1 corrupted" not in home.output
        if code == 0:
            assert served_from(home.restored) == expected
        if not failures:
            break
    assert first > 0


def test_a_backup_that_is_unmounted_during_the_restore_is_not_called_damaged(home):
    assert home.back_up() == 0
    write = os.write

    def unmount_first(file, data):
        if home.destination.exists():
            home.destination.rename(home.top / "away")
        return write(file, data)

    home.patch.setattr(os, "write", unmount_first)
    assert home.restore() == 2 and "damaged" not in home.output and "repeat" in home.output


@pytest.mark.parametrize("field", ["files", "buckets"])
def test_no_name_in_a_manifest_leads_out_of_the_new_directory(home, field):
    assert home.back_up() == 0
    path = home.backups()[0] / ".backup.json"
    stored = json.loads(path.read_text())
    names = stored["backup"][field]
    names["../.lock"] = names.popitem()[1]
    stored["sha256"] = zs3.sha256_hex(json.dumps(stored["backup"]).encode())
    path.write_text(json.dumps(stored))
    assert home.restore("--accept-damage") == 2 and not (home.top / ".lock").exists()


def test_a_bucket_whose_configuration_is_lost_is_not_served_without_its_deny(home):
    home.s3.on_bucket("PUT", "policy", policy("Deny", "photos")).ok()
    assert home.back_up() == 0
    (home.backups()[0] / ".meta/photos/created").unlink()
    assert home.restore("--accept-damage") == 1
    home.start(home.restored)
    assert home.s3.get("cat").status == 503


PLACES = {
    "touch new/file": "not empty",
    "mkdir new/.meta": "not empty",
    "mkdir new/other; touch new/other/x": "not empty",
    "ln -s ../data/photos new/photos": "not empty",
    "ln -s ../missing new/photos": "Mount its disk",
    "mkdir disk; ln -s ../disk new/photos; ln -s ../disk new/other": "overlap",
    "rmdir new; ln -s data new": "not empty",
    "rmdir new; ln -s backups/0* new": "overlap",
}


@pytest.mark.parametrize("place", PLACES)
def test_a_directory_with_data_is_rejected_unchanged(home, place):
    assert home.back_up() == 0
    subprocess.run(f"mkdir new; {place}", shell=True, cwd=home.top, check=True)
    before = tree(home.top)
    assert home.restore(into=home.top / "new") == 2 and PLACES[place] in home.output
    assert tree(home.top) == before


def test_a_repeated_restore_spares_a_disk_that_was_linked_in_the_meantime(home):
    assert home.back_up() == 0
    (home.backups()[0] / "photos/cat").unlink()
    assert home.restore() == 2 and home.back_up() == 0
    shutil.rmtree(home.restored / "photos")
    (home.top / "disk").mkdir()
    (home.top / "disk/cat").write_text("the owner's only copy")
    (home.restored / "photos").symlink_to(home.top / "disk")
    before = tree(home.top / "disk")
    assert home.restore(into=home.restored) == 2 and "not empty" in home.output
    assert tree(home.top / "disk") == before


def test_a_bucket_is_restored_onto_an_empty_link_whose_absence_is_then_noticed(home):
    home.s3.put("lost+found/a", b"an ordinary key").ok()
    disk = home.other_disk()
    (disk / "lost+found").mkdir()
    (home.top / "new").mkdir()
    (home.top / "new/photos").symlink_to(disk)
    assert home.back_up() == 0 and home.restore(into=home.top / "new") == 0
    assert (disk / "cat").read_bytes() == b"meow" and (home.restored / ".disks/photos").exists()
    assert served_from(home.restored) == served_by(home.s3)


def test_the_destination_lists_its_backups_and_unfinished_backups_are_rejected(home, capsys):
    assert home.back_up() == 0
    code, output = run_command(restore_backup, str(home.destination))
    assert code == 2 and f"{home.backups()[0]}  2 objects" in output
    with pytest.raises(SystemExit):
        restore.main([str(home.backups()[0])])
    assert "zs3 restore-backup" in capsys.readouterr().err
    unfinished = home.backups()[0].rename(home.destination / ".unfinished")
    assert home.restore(source=unfinished) == 2 and home.restore(source=home.data) == 2


@pytest.mark.skipif(sys.platform != "linux" or os.geteuid(), reason="needs root")
def test_a_restore_leaves_no_file_that_the_server_cannot_use(home):
    def as_user(uid, module, *arguments):
        return in_child(module, *arguments, prepare=lambda: become(uid))

    assert home.back_up() == 0 and home.restore() == 0  # this also imports all that they need
    home.stop()
    subprocess.run(["chown", "-R", str(NOBODY), home.data, home.destination], check=True)
    assert as_user(NOBODY, backup, home.destination, f"--data-dir={home.data}")[0] == 0
    assert home.restore() == 2 and "runuser -u nobody" in home.output
    assert not home.restored.exists()

    new_user = 54321  # on another machine; each piece of advice is followed
    arguments = restore_backup, home.backups()[-1], f"--data-dir={home.restored}"
    for advice in ("chown -R", "install -d"):
        code, output = as_user(new_user, *arguments)
        assert code == 2 and advice in output
        subprocess.run(output.split("`")[1], shell=True, check=True)
    assert as_user(new_user, *arguments)[0] == 0
    assert {path.stat().st_uid for path in home.restored.rglob("*")} == {new_user}


@pytest.mark.heavy
def test_a_volume_from_minio_behaves_as_before(home):
    def answers(volume):
        with started(*ZS3, "server", "--address=127.0.0.1:0", str(volume)) as server:
            s3 = Client([server.port], "photos", ("admin", "minioadmin", "minioadmin"))
            s3.put("dog", b"woof", x_amz_acl="public-read").ok()
            found = s3.get("/cat").body, s3.unsigned("GET", "/photos/dog").status
            found += (s3.put("large", bytes(2000)).status,)
            s3.close()
            return found

    home.stop()
    home.patch.undo()  # the server is another process, with the real time
    old = Old(home.top)
    old.put_settings("photos")
    old.put("photos/cat", b"meow")
    home.data = old.drives[0]
    answers(home.data)
    (home.data / ".zs3/photos/large").unlink()
    (home.data / ".zs3/.minio.env").write_text("ZS3_QUOTA=photos=1000\n")
    expected = answers(home.data)
    assert expected[:2] == (b"meow", 403) and expected[2] != 200
    (home.top / "new").mkdir()
    (home.top / "new" / zs3.UNFINISHED_RESTORE).touch()  # as in the chart
    assert home.back_up() == 0 and home.restore(into=home.top / "new") == 0
    assert not list(home.restored.rglob(zs3.UNFINISHED_RESTORE))
    assert answers(home.restored) == expected
