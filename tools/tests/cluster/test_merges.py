"""After a split, one log stays, and a merge into that log undoes, loses and publishes nothing.

*Ours* is the log of the node that returns. test_log.py checks the same in long random histories."""

import itertools
import time

import pytest

import zs3
import zs3_dist
from support.cluster_logs import commit, configure, content, erase, etags, new_log, write
from zs3_tools.cluster.database.protections import BLOCK_ALL, LEGAL_HOLD, RETENTION
from zs3_tools.cluster.merging.merge import CHANGED_BY_CLUSTER, MAYBE_LOST, Merge
from zs3_tools.cluster.merging.sides import Side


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
    plan = Merge(ours, theirs, lambda _: True, time.time())
    commands = list(plan.commands())
    meanwhile()
    for command in commands:
        commit(theirs, **command)
    return [change.reason for change in plan.set_aside]


def split(ours, theirs):
    """Let each side elect its own leader."""
    commit(ours, "none", id=f"{zs3_dist.MARK}ours")
    commit(theirs, "none", id=f"{zs3_dist.MARK}theirs")


def compact(log):
    """Make a log too short to show its changes since the split."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(zs3_dist, "BATCH", 1)
        patch.setattr(zs3_dist, "KEPT_BYTES", 0)
        for _ in range(2):
            commit(log, "none")


def objects(log):
    """Return the ETags of the current objects, by their keys without the suffix of a conflict."""
    rows = log.scan("bucket")
    return {key.partition("-")[0]: value["info"]["etag"] for key, _, value in rows}


def test_exactly_one_side_keeps_its_log():
    nodes = frozenset("abcd")
    sides = [
        Side(frozenset(members), nodes.difference(members), majority)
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
    assert merge(ours, theirs) == [CHANGED_BY_CLUSTER] * 4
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
        configure(log, "publicAccessBlock", BLOCK_ALL)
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
    assert merge(ours, theirs) == [MAYBE_LOST] * 2 * has_lost_rows
    assert bool(etags(theirs)) == bool(theirs.bucket("empty")) == has_lost_rows


# --- Buckets ---


@pytest.mark.parametrize("change", ["nothing", "policy", "new bucket", "object", "unknown"])
def test_a_deleted_bucket_stays_if_the_cluster_may_have_used_it(ours, theirs, change):
    record = theirs.bucket("bucket")
    split(ours, theirs)
    commit(ours, "drop", bucket="bucket")
    if change == "policy":
        configure(theirs, zs3.POLICY, "theirs")
    elif change == "new bucket":
        commit(theirs, "drop", bucket="bucket")
        commit(theirs, "create", bucket="bucket", record=record)
    elif change == "object":
        write(theirs, content("a"))
    elif change == "unknown":
        compact(theirs)
    is_kept = change != "nothing"
    assert len(merge(ours, theirs)) == is_kept
    assert bool(theirs.bucket("bucket")) == is_kept


def test_a_bucket_that_the_cluster_has_created_stays(ours, theirs):
    split(ours, theirs)
    commit(theirs, "create", bucket="new", record=theirs.bucket("bucket"))
    compact(ours)
    merge(ours, theirs)
    assert theirs.bucket_names() == ["bucket", "new"]


@pytest.mark.parametrize(
    ("change", "expected"), [("cors", "ours"), ("website", "theirs"), ("bucket", None)]
)
def test_a_setting_is_contested_if_the_cluster_has_changed_it_or_replaced_its_bucket(
    ours, theirs, change, expected
):
    record = theirs.bucket("bucket")
    configure(ours, "website", "ours")
    if change == "bucket":
        commit(theirs, "drop", bucket="bucket")
        commit(theirs, "create", bucket="bucket", record=record)
    else:
        configure(theirs, change, "theirs")
    assert bool(merge(ours, theirs)) == (expected != "ours")
    assert theirs.bucket("bucket")["settings"].get("website") == expected


# --- Versions ---


@pytest.mark.parametrize("stamped", ["always", "since the fork", "never"])
@pytest.mark.parametrize("compacted", ["neither", "ours", "theirs", "both"])
def test_a_version_is_new_only_if_it_is_known_to_be_from_after_the_fork(
    ours, theirs, compacted, stamped
):
    for log in ours, theirs:
        write(log, content("a"))
    fork = ours.applied.position
    split(ours, theirs)
    erase(theirs, "null")
    configure(ours, "tags", "new", "key")
    write(ours, content("b"), "new")
    if stamped != "always":  # as in the database of an old release
        ours.set_meta("unstamped", ours.applied.position if stamped == "never" else fork)
    for name, log in ("ours", ours), ("theirs", theirs):
        if compacted in (name, "both"):
            compact(log)
    merge(ours, theirs)
    is_known = stamped != "never" or compacted != "both"
    assert objects(theirs) == ({"new": "b"} if is_known else {})


@pytest.mark.parametrize(
    ("versioning", "our_moment", "current", "versions"),
    [
        ("", 3, {"key": "c", "key.conflict": "b"}, "cb"),
        (zs3.ENABLED, 1, {"key": "c"}, "cba"),
        (zs3.ENABLED, 2, {"key": "c", "key.conflict": "b"}, "cab"),  # both have the same name
        (zs3.ENABLED, 3, {"key": "c", "key.conflict": "b"}, "cab"),
    ],
)
def test_a_conflicting_version_is_kept_but_never_becomes_the_current_version(
    ours, theirs, versioning, our_moment, current, versions
):
    for log in ours, theirs:
        configure(log, zs3.VERSIONING, versioning)
        write(log, content("a"))
    write(ours, content("b"), moment=our_moment * 10**9)
    write(theirs, content("c"), moment=2 * 10**9)
    assert not merge(ours, theirs)
    assert objects(theirs) == current and etags(theirs) == list(versions)


@pytest.mark.parametrize("versioning", ["", zs3.ENABLED])
@pytest.mark.parametrize("is_contested", [False, True])
def test_a_deletion_is_merged_only_if_the_cluster_has_left_the_key_alone(
    ours, theirs, versioning, is_contested
):
    for log in ours, theirs:
        configure(log, zs3.VERSIONING, versioning)
        write(log, content("a"))
    write(ours, None, moment=10**9)
    if is_contested:
        configure(theirs, "tags", "new", "key")
    assert len(merge(ours, theirs)) == is_contested
    assert objects(theirs) == ({"key": "a"} if is_contested else {})


@pytest.mark.parametrize("is_found", [True, False])
def test_an_upload_replaces_an_untouched_object_only_if_its_blocks_arrive(ours, theirs, is_found):
    for log in ours, theirs:
        write(log, content("a"))
    write(ours, content("b"))
    for command in list(Merge(ours, theirs, lambda _: is_found, time.time()).commands()):
        commit(theirs, **command)
    assert etags(theirs) == ["b" if is_found else "a"]


@pytest.mark.parametrize(
    ("header", "their_value", "our_value", "situation", "is_merged"),
    [
        ("tags", "a", "b", "", True),
        ("tags", "a", "b", "ours compacted", True),
        ("tags", "a", "ON", "contested", False),
        ("tags", "a", "b", "contested, ours compacted", False),
        ("tags", "a", "b", "theirs compacted", False),
        ("tags", "a", "b", "lossy", False),
        (LEGAL_HOLD, "ON", "OFF", "", False),
        (LEGAL_HOLD, "", "OFF", "", True),
        (LEGAL_HOLD, "", "OFF", "contested", False),
        (LEGAL_HOLD, "OFF", "ON", "contested", True),
        (RETENTION, "GOVERNANCE 2040", "GOVERNANCE 2030", "", False),
        (RETENTION, "COMPLIANCE 2030", "GOVERNANCE 2040", "", False),
        (RETENTION, "COMPLIANCE 2030", "COMPLIANCE 2040", "contested", True),
        (RETENTION, "GOVERNANCE 2030", "COMPLIANCE 2030", "", True),
    ],
)
def test_a_header_is_merged_only_if_that_undoes_nothing(
    ours, theirs, header, their_value, our_value, situation, is_merged
):
    for log in ours, theirs:
        write(log, content("a", {header: their_value}))
    split(ours, theirs)
    configure(ours, header, our_value, "key")
    configure(theirs, header if "contested" in situation else "other", their_value, "key")
    for name, log in ("ours", ours), ("theirs", theirs):
        if f"{name} compacted" in situation:
            compact(log)
    if situation == "lossy":
        ours.set_meta("lossy", ours.applied.position)
    assert merge(ours, theirs) or is_merged
    [(_, _, value)] = theirs.scan("bucket")
    assert value["info"]["headers"].get(header, "") == (our_value if is_merged else their_value)


def test_a_new_version_is_added_above_the_null_version(ours, theirs):
    for log in ours, theirs:
        write(log, content("a"))
        configure(log, zs3.VERSIONING, zs3.ENABLED)
    write(ours, content("b"), moment=10**9)
    write(theirs, content("c"), moment=2 * 10**9)
    assert not merge(ours, theirs) and etags(theirs) == ["c", "b", "a"]
