"""What owners do to their directories causes no error and no alarm."""

import contextlib

import pytest

from support import docs
from support.client import tagging
from support.loop_disks import FILE_SYSTEMS, loop_disk
from support.owners import Owner, need
from support.versions import set_versioning, versions
from support.writes import configure, deny_reading

pytestmark = pytest.mark.slow

OBJECTS = {"k": b"content", "dir/k": b"nested", "a//b": b"encoded"}
# How to create the bucket $b, and the real path of its directory. A second disk is mounted at disk.
LAYOUTS = {
    "plain": ("mkdir data/$b", "data/$b"),
    "mounted": ("mkdir data/$b disk/$b; mount --bind disk/$b data/$b", "data/$b"),
    "linked": ("mkdir disk/$b; ln -s $PWD/disk/$b data/$b", "disk/$b"),
}
# Changes to the directory $dir of the bucket $b, and the layouts that allow them. $tmp is unused.
ANY = tuple(LAYOUTS)
MOVABLE = "plain", "linked"
BUCKET_CHANGES = {
    "mv": ("mv $dir $tmp; mv $tmp $dir", MOVABLE),
    "cp-a": ("cp -a $dir $tmp; rm -r $dir; cp -a $tmp $dir", MOVABLE),
    "cp-r": ("cp -r $dir $tmp; rm -r $dir; cp -r $tmp $dir", MOVABLE),
    "rebuild": ("rsync -r --exclude='.*' $dir/ $tmp; rm -r $dir; mv $tmp $dir", MOVABLE),
    "refill-a": ("cp -a $dir $tmp; find $dir -mindepth 1 -delete; cp -a $tmp/. $dir", ANY),
    "refill-r": ("cp -r $dir $tmp; find $dir -mindepth 1 -delete; cp -r $tmp/. $dir", ANY),
    "rsync": ("rsync -r --exclude='.*' $dir/ $tmp; rsync -a --delete $tmp/ $dir", ANY),
    "edit": ("find $dir -name k -exec sed -i s/x/y/ {} +", ANY),
    "touch": ("find $dir -exec touch {} +", ANY),
    "relink": ("rsync -r --exclude='.*' $dir/ $dir.2; ln -sfn $PWD/$dir.2 data/$b", ["linked"]),
    "move-in": ("rm data/$b; mv $dir data/$b", ["linked"]),
    "move-out": ("mv $dir disk/$b; ln -s $PWD/disk/$b $dir", ["plain"]),
    "remount": ("umount $dir; mount --bind disk/$b $dir", ["mounted"]),
}


def from_manual(text):
    return docs.code_blocks("docs/guides/backup.md", "sh", text)[0]


RSYNC = from_manual("rsync --archive")
UNPACK = from_manual("tar --extract").splitlines()[0]
# Ways to make the data directory `restored`, and whether they keep the metadata.
RESTORES = {
    "tar": (from_manual("tar --create") + UNPACK + "; mv data-2 restored", True),
    "rsync": (RSYNC + "mv data-2 restored", True),
    "cp --link": ("cp --archive --link data restored", True),
    "cp -a": ("cp -a data restored", True),
    "cp -r": ("cp -r data restored", False),
    "mv": ("mv data restored", True),
}


@contextlib.contextmanager
def owner_with_disk(top, kind="ext4"):
    need("rsync")
    with loop_disk(kind, top / "disk") as disk, Owner(top, disk.mounts) as owner:
        owner.data.mkdir()
        yield owner


def names_of(layout, change="bucket"):
    return [f"{layout}-{change}-{content}" for content in ("full", "empty")]


def script_for(bucket, command):
    _, directory = LAYOUTS[bucket.partition("-")[0]]
    return f"b={bucket}; dir={directory}; tmp=tmp-$b; {command}\n"


def create_buckets(owner, buckets):
    owner.shell("".join(script_for(name, LAYOUTS[name.partition("-")[0]][0]) for name in buckets))
    owner.start()
    for bucket in buckets:
        s3 = owner.client(bucket)
        deny_reading(s3, "secret").ok()
        if bucket.endswith("full"):
            s3.put("k", b"old").ok()
            set_versioning(s3, "Enabled")
            for key, body in OBJECTS.items():
                s3.put(key, body, x_amz_meta_color="red").ok()


def assert_served(owner, buckets, has_metadata=False):
    assert owner.problems() == []
    for bucket in buckets:
        s3 = owner.client(bucket)
        expected = OBJECTS if bucket.endswith("full") else {}
        assert {key: s3.get(key).ok().body for key in s3.keys("")} == expected, bucket
        assert s3.get("secret").error == "AccessDenied", bucket
        if expected:
            ids = [{"versionId": row.id} for row in versions(s3, prefix="k")]
            assert [s3.get("k", each).ok().body for each in ids] == [b"content", b"old"], bucket
            assert not has_metadata or s3.head("k").headers["x-amz-meta-color"] == "red"
        s3.put("new").ok()
        s3.delete("new").ok()
    assert owner.problems() == []


def assert_verified(owner):
    status, output = owner.verify()
    assert status == 0, output


@pytest.mark.heavy
@pytest.mark.parametrize("kind", FILE_SYSTEMS)
def test_a_bucket_is_served_after_its_owner_has_changed_its_directory(tmp_path, kind):
    commands = {
        bucket: command
        for change, (command, layouts) in BUCKET_CHANGES.items()
        for layout in layouts
        for bucket in names_of(layout, change)
    }
    with owner_with_disk(tmp_path, kind) as owner:
        create_buckets(owner, commands)
        # For a directory that the server has seen missing, see test_removed_buckets.py.
        with owner.paused():
            owner.shell("".join(map(script_for, commands, commands.values())))
        assert_served(owner, commands)
        owner.start()
        assert_served(owner, commands)
        assert_verified(owner)


@pytest.mark.heavy
@pytest.mark.parametrize("name", RESTORES)
def test_a_copied_or_moved_data_directory_is_served(tmp_path, name):
    command, has_metadata = RESTORES[name]
    layouts = MOVABLE if name == "cp --link" else ANY  # hard links cannot cross file systems
    buckets = [bucket for layout in layouts for bucket in names_of(layout)]
    with owner_with_disk(tmp_path) as owner:
        create_buckets(owner, buckets)
        owner.close()
        owner.shell(command)
        owner.data = tmp_path / "restored"
        owner.start()
        assert_served(owner, buckets, has_metadata)
        assert_verified(owner)


@pytest.mark.heavy
@pytest.mark.parametrize("command", ["cp -a", "cp -r", "rsync -aXK --delete --modify-window=-1"])
def test_a_backup_can_be_copied_over_the_data_directory(tmp_path, command):
    buckets = [bucket for layout in LAYOUTS for bucket in names_of(layout)]
    with owner_with_disk(tmp_path) as owner:
        create_buckets(owner, buckets)
        s3 = owner.client("configured-later")
        s3.on_bucket("PUT").ok()
        owner.shell("cp -a data backup")
        configure(s3, "tagging", tagging([("a", "b")])).ok()
        owner.close()
        owner.shell(f"{command} backup/. data")
        owner.start()
        assert owner.client(s3.bucket).on_bucket("GET", "tagging").error == "NoSuchTagSet"
        assert_served(owner, buckets)
        assert_verified(owner)
