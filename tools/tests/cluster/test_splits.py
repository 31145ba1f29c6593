"""After a split, one log stays, and a merge into that log loses and publishes nothing."""

import itertools

import pytest

import zs3
import zs3_dist
from support.cluster_logs import commit, configure, content, erase, etags, new_log, write
from zs3_dist import LEGAL_HOLD, RETENTION


@pytest.fixture
def ours():
    with new_log() as log:
        yield log


@pytest.fixture
def theirs():
    with new_log() as log:
        yield log


def merge(ours, theirs, meanwhile=lambda: None):
    """Run one round of a merge, and return the reasons for which it has set changes aside."""
    plan = zs3_dist.Merge(ours, theirs, lambda _: True)
    commands = list(plan.commands())
    meanwhile()
    for command in commands:
        commit(theirs, **command)
    return [change.reason for change in plan.set_aside]


def test_exactly_one_side_keeps_its_log():
    nodes = frozenset("abcd")
    sides = [
        zs3_dist.Side(frozenset(members), nodes.difference(members), majority)
        for count in range(1, 5)
        for members in itertools.combinations(nodes, count)
        for majority in range(count + 1)
    ]
    for one, other in itertools.combinations(sides, 2):
        assert one.is_split_from(other) == (one.members != other.members)
        if one.is_split_from(other):
            assert one.keeps_log(other) != other.keeps_log(one), (one, other)


@pytest.mark.parametrize("changed", [zs3.POLICY, zs3.ACL, "publicAccessBlock", zs3.OWNERSHIP])
def test_access_settings_of_both_sides_are_never_combined(ours, theirs, changed):
    for name in zs3.POLICY, zs3.ACL, "publicAccessBlock", zs3.OWNERSHIP, "cors":
        configure(ours, name, "ours")
    configure(theirs, changed, "theirs")
    assert merge(ours, theirs) == [zs3_dist.CHANGED_BY_CLUSTER] * 4
    assert theirs.bucket("bucket")["settings"] == {changed: "theirs", "cors": "ours"}


@pytest.mark.parametrize("value", [None, content("b")], ids=["deletion", "upload"])
@pytest.mark.parametrize(
    ("headers", "is_locked"),
    [
        ({LEGAL_HOLD: "ON"}, True),
        ({RETENTION: "GOVERNANCE 9999-01-01T00:00:00.000Z"}, True),
        ({RETENTION: "COMPLIANCE 9999-01-01T00:00:00.000Z"}, True),
        ({RETENTION: "COMPLIANCE 2001-01-01T00:00:00.000Z", LEGAL_HOLD: "OFF"}, False),
    ],
)
def test_a_merge_removes_no_locked_version(ours, theirs, headers, is_locked, value):
    for log in ours, theirs:
        write(log, content("a", headers))
    write(ours, value)
    merge(ours, theirs)
    assert ("a" in etags(theirs)) == is_locked


@pytest.mark.parametrize("bucket_acl", ["private", "public-read"])
@pytest.mark.parametrize("object_acl", ["", "private", "public-read"])
def test_a_merge_publishes_no_object_whose_acl_was_blocked(ours, theirs, bucket_acl, object_acl):
    for log in ours, theirs:
        configure(log, zs3.ACL, bucket_acl)
        configure(log, "publicAccessBlock", zs3_dist.BLOCK_ALL)
    configure(theirs, "publicAccessBlock", "")
    write(ours, content("a", {zs3.ACL: object_acl}))
    is_public = (object_acl or bucket_acl) == "public-read"
    assert bool(merge(ours, theirs)) == is_public
    assert etags(theirs) == ([] if is_public else ["a"])


def test_an_object_that_a_clients_write_has_overtaken_arrives_in_the_next_round(ours, theirs):
    write(ours, content("a"))
    merge(ours, theirs, meanwhile=lambda: write(theirs, content("b")))
    assert etags(theirs) == ["b"]
    assert not merge(ours, theirs) and etags(theirs) == ["b", "a"]


def test_an_object_whose_bucket_is_deleted_during_the_merge_is_set_aside(ours, theirs):
    write(ours, content("a"))
    merge(ours, theirs, meanwhile=lambda: commit(theirs, "drop", bucket="bucket"))
    assert merge(ours, theirs) == ["the cluster has deleted the bucket"]


@pytest.mark.parametrize("has_lost_rows", [True, False])
def test_a_node_that_has_lost_rows_brings_no_deletion(ours, theirs, has_lost_rows):
    for log in ours, theirs:
        write(log, content("a"))
        commit(log, "create", bucket="empty", record=log.bucket("bucket"))
    erase(ours, "null")
    commit(ours, "drop", bucket="empty")
    if has_lost_rows:
        ours.set_meta("lossy", ours.applied.position)
    assert merge(ours, theirs) == [zs3_dist.MAYBE_LOST] * 2 * has_lost_rows
    assert bool(etags(theirs)) == bool(theirs.bucket("empty")) == has_lost_rows
