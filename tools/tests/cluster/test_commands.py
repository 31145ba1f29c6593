"""Each command of the log changes only what it names, and only if its conditions hold."""

import contextlib
import dataclasses
import functools
import random

import pytest

import zs3
import zs3_dist
from support.cluster_logs import NODES, commit, configure, content, erase, etags, new_log, write
from support.stores import raises
from zs3_tools.cluster.database.protections import LEGAL_HOLD


@pytest.fixture
def log():
    with new_log() as log:
        yield log


def test_versions_and_their_blocks_match_a_model_whatever_the_clocks_say(log):
    pick = random.Random(1)
    model = []  # the ID and the ETag of each version, the newest first
    for state in ["", *[zs3.ENABLED, "Suspended"] * 20]:
        configure(log, zs3.VERSIONING, state)
        for etag in pick.choices(["a", "b", ""], k=3):
            name = write(log, content(etag) if etag else None, moment=pick.randrange(9))
            version = name if state == zs3.ENABLED else "null"
            model = [each for each in model if each[0] != version]
            if etag or state:
                model.insert(0, (version, etag))
            while model and pick.random() < 0.45:
                erase(log, model.pop(pick.randrange(len(model)))[0])
            assert etags(log) == [etag for _, etag in model]
            assert set(log.used_blocks()) == {etag * 64 for _, etag in model if etag}


def test_a_copy_whose_condition_is_false_replaces_no_object(cluster):
    store = cluster.stores["a"]
    info, source = store.open_object("bucket", "a1")
    describe = functools.partial(dataclasses.replace, info, key="a0")
    with contextlib.closing(source), raises("PreconditionFailed"):
        store.copy_object("bucket", "a0", source, describe, zs3.Condition(if_none_match="*"))
    assert cluster.objects("b") == cluster.written


def test_any_version_under_any_key_keeps_its_bucket_from_being_deleted(log):
    configure(log, zs3.VERSIONING, zs3.ENABLED)
    for key in "\0", "key", "\x7f", "é", "\U0010ffff":
        for value in content("a"), None:
            name = write(log, value, key)
            assert commit(log, "drop", bucket="bucket") == {"error": "BucketNotEmpty"}
            commit(log, "erase", bucket="bucket", key=key, version=name)
    assert commit(log, "drop", bucket="bucket") == {}


@pytest.mark.parametrize("change", ["nothing", "legal hold", "upload", "deletion"])
def test_a_noncurrent_version_expires_only_if_nothing_has_changed_since_the_decision(log, change):
    configure(log, zs3.VERSIONING, zs3.ENABLED)
    old, latest = (write(log, content(etag)) for etag in "ab")
    seen = zs3_dist.revision(log.find("bucket", "key", old))
    if change == "legal hold":
        configure(log, LEGAL_HOLD, "ON", "key", version=old)
    elif change == "upload":
        write(log, content("c"))
    elif change == "deletion":
        erase(log, latest)
    erase(log, old, latest=latest, seen=seen)
    assert ("a" in etags(log)) == (change != "nothing")


@pytest.mark.parametrize(
    ("do", "fields", "voters"),
    [
        ("vote", {"node": NODES[2]}, {1, 2, 3}),
        ("vote", {"node": zs3_dist.node_hex(4)}, {1, 2}),
        ("retire", {"node": NODES[1], "epoch": 1}, {1}),
        ("retire", {"node": NODES[1], "epoch": 0}, {1, 2}),
        ("leave", {"nodes": NODES[1:]}, {1}),
        ("leave", {"nodes": NODES[:2]}, {1, 2}),
        ("join", {"node": zs3_dist.node_hex(4), "address": "node2:9000"}, {1}),
        ("join", {"node": NODES[2], "address": "node2:9000"}, {1, 2}),
    ],
)
def test_the_voters_change_only_by_a_valid_command_that_both_have_accepted(log, do, fields, voters):
    log.advance_term(zs3_dist.next_term("", 1))
    log.accept(log.term, zs3_dist.pack([zs3_dist.new_command(do, **fields)]).decode())
    member = zs3_dist.Member(log.members[0], log, float, random.Random(1))
    assert not member.catch_up_alone() and log.voters == {1, 2}
    commit(log, do, **fields)
    assert log.voters == voters
