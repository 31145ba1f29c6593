"""Whatever deletes a node's data deletes only what it should."""

import pytest

import zs3
from support.cluster_logs import NODES, commit, content, erase, etags, new_log, write
from support.stores import raises, stored
from zs3 import VersionName
from zs3_tools.cluster.database.replaceable_log import finish_swap
from zs3_tools.server.features.noncurrent_deletions import NoncurrentCheck


@pytest.fixture
def store(lonely):
    lonely.store.create_bucket("bucket")
    return lonely.store


@pytest.fixture
def fsync():
    return False


def sizes(store):
    return [version.info.size for version in store.versions.scan("bucket", "", "", "", "")]


def test_a_deletion_spares_other_versions_and_an_object_that_fails_its_condition(store):
    store.versions.set_state("bucket", zs3.ENABLED)
    old, _ = stored(store, b"1"), stored(store, b"22")
    with raises("PreconditionFailed"):
        store.delete_object("bucket", "k", zs3.Condition(if_match=old.etag))
    store.delete_object("bucket", "k", zs3.NO_CONDITION, old.headers[zs3.VERSION_ID])
    assert sizes(store) == [2]


def test_a_deletion_of_a_noncurrent_version_spares_it_if_it_becomes_current_meanwhile(store):
    store.versions.set_state("bucket", zs3.ENABLED)
    old, new = (stored(store, body).headers[zs3.VERSION_ID] for body in (b"1", b"22"))

    def delete_newer(_):
        store.delete_object("bucket", "k", zs3.NO_CONDITION, new)

    checks = NoncurrentCheck(store, "bucket", "k", old), delete_newer
    with raises("PreconditionFailed"):
        store.delete_object("bucket", "k", zs3.Condition(guards=checks), old)
    assert sizes(store) == [1]


def test_a_batch_that_repeats_a_key_checks_each_condition(store):
    etag = stored(store, b"1").etag
    wanted = [("k", "", zs3.Condition(if_match=each)) for each in (etag, "other")]
    deleted, refused = store.delete_objects("bucket", wanted)
    assert not deleted and isinstance(refused, zs3.S3Error)


def test_a_sweep_removes_only_the_chosen_version_and_only_if_the_key_is_unchanged(store):
    def choose_and_upload(versions):
        stored(store, b"4444")
        return {versions[-1].mark}

    store.versions.set_state("bucket", zs3.ENABLED)
    for body in b"1", b"22", b"333":
        stored(store, body)
    store.versions.prune("bucket", lambda versions: {versions[-1].mark})
    assert sizes(store) == [3, 2]
    store.versions.prune("bucket", choose_and_upload)
    assert sizes(store) == [4, 3, 2]


def test_a_block_stays_in_use_until_its_last_object_is_deleted():
    with new_log() as log:
        for key in "key", "copy":
            write(log, content("a"), key)
        erase(log, "null")
        assert list(log.used_blocks()) == ["a" * 64]


def test_an_older_snapshot_replaces_nothing(tmp_path):
    with new_log(tmp_path / "log") as log:
        log.export(f"{tmp_path}/snapshot")
        write(log, content("a"))
        log.install(f"{tmp_path}/snapshot")
        assert etags(log) == ["a"]


def test_a_running_node_ignores_an_older_snapshot(lonely, tmp_path):
    lonely.cluster.log.export(f"{tmp_path}/snapshot")
    lonely.store.create_bucket("bucket")
    lonely.cluster.install_snapshot(f"{tmp_path}/snapshot")
    assert lonely.cluster.log.bucket_names() == ["bucket"]


def test_a_non_voter_whose_voters_have_lost_their_disks_keeps_its_buckets(copies):
    cluster = copies("--")
    cluster.upload("a", "key", "text")
    log = cluster.stores["b"].cluster.log
    assert cluster.objects("b")
    cluster.stop("a")
    commit(log, "retire", node=cluster.ping("b")["id"], epoch=log.epoch)
    assert len(log.voters) == 1
    cluster.replace("a")
    cluster.launch("a")
    cluster.run(30)
    assert log.find("bucket", "key")


def test_an_object_that_a_merge_brings_replaces_no_other_object():
    with new_log() as log:
        write(log, content("a"))
        newer = VersionName.of(10**9, "null")
        commit(log, "bring", bucket="bucket", key="key", name=newer, value=content("b"))
        assert etags(log) == ["a", "b"]


def test_an_import_from_release_1_4_keeps_the_object_with_the_highest_ballot():
    with new_log() as log:
        commit(log, "found", unread=NODES, spare=0)
        for node, (ballot, etag) in zip(NODES, ["1a", "3b", "2c"], strict=True):
            commit(log, "import", node=node, rows=[["bucket", "key", ballot, content(etag)]])
            commit(log, "imported", node=node, is_lost=False)
        assert etags(log) == ["b"]


def test_a_swap_that_was_never_begun_leaves_the_write_ahead_log_alone(tmp_path):
    (tmp_path / "db-wal").write_text("the latest changes")
    finish_swap(f"{tmp_path}/db")
    assert (tmp_path / "db-wal").exists()


def changes_members(cluster, seconds):
    """A node that was removed would join again at once, so count the changes."""
    log = cluster.stores["a"].cluster.log
    return cluster.run(seconds, lambda before=log.epoch: log.epoch != before)


def test_forget_removes_no_node_that_responds(copies):
    cluster = copies("--")
    cluster.launch("a", f"--forget={cluster.ping('b')['id']}")
    assert not changes_members(cluster, 20)


def test_a_node_that_a_majority_still_reaches_is_not_dropped(copies):
    cluster = copies("---", "--tombstone-grace=10")
    cluster.broken = {("a", "c"), ("c", "a")}
    assert not changes_members(cluster, 25)


@pytest.mark.parametrize("versioning", ["", zs3.ENABLED])
def test_a_batch_of_large_objects_takes_several_entries_and_a_small_batch_one(store, versioning):
    def entries_to_delete(size):
        wanted = []
        for key in "abcdef":
            value = {"info": {"size": size, "etag": "", "modified": 1.0}, "inline": ""}
            fields = {"bucket": "bucket", "key": key, "value": value, "moment": 1, "token": "0" * 8}
            name = VersionName(store.cluster.change("write", **fields)["name"])
            wanted.append((key, name.id if versioning else "", zs3.NO_CONDITION))
        before = store.cluster.log.applied.position
        outcomes = store.delete_objects("bucket", wanted)
        assert len(outcomes) == 6 and not sizes(store)
        return store.cluster.log.applied.position - before

    store.versions.set_state("bucket", versioning)
    assert entries_to_delete(1 << 20) == 1
    assert entries_to_delete(900 << 20) == 3
    assert entries_to_delete(100 << 30) == 6


def test_a_batch_that_loses_its_quorum_midway_reports_only_the_deleted_objects(copies):
    cluster = copies("--")
    store = cluster.stores["a"]
    value = {"info": {"size": 100 << 30, "etag": "", "modified": 1.0}, "inline": ""}
    for key in "xyz":
        store.cluster.change(
            "write", bucket="bucket", key=key, value=value, moment=1, token="0" * 8
        )

    def cut_off_after_one_deletion(_sender, _question):
        if not store.cluster.log.find("bucket", "x"):
            cluster.apart = {"b"}

    cluster.tap = cut_off_after_one_deletion
    outcomes = store.delete_objects("bucket", [(key, "", zs3.NO_CONDITION) for key in "xyz"])
    assert [getattr(outcome, "code", "") for outcome in outcomes] == ["", "SlowDown", "SlowDown"]
