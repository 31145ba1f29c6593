"""A node that returns with its own changes undoes nothing: each decision of a merge.

cluster/test_log.py checks the same in long simulated histories."""

from unittest.mock import Mock

import pytest

import zs3
from zs3_dist import LEGAL_HOLD, RETENTION, Change, KeyState, Merge, conflict_key, weakens_lock

FORK = 10
OLD, THEIRS, NEW = (zs3.new_name(seconds * 10**9, "") for seconds in (1000, 2000, 3000))
NULL = zs3.new_name(1000 * 10**9, "null")


def merge(ours_is_whole=False, theirs_is_whole=False, **fields):
    """Return a merge that has only the given knowledge of both logs."""
    result = Merge.__new__(Merge)
    vars(result).update(
        fork=FORK, is_move=False, last_unstamped=0, has_lost_rows=False, infers_changes=False
    )
    vars(result).update(fields, conflict_reason="conflict", set_aside=[])
    result.our_history = Mock(is_whole=ours_is_whole)
    result.their_history = Mock(is_whole=theirs_is_whole)
    return result


def version(etag="same", modified=1, **headers):
    return {"info": {"etag": etag, "modified": modified, "headers": headers}}


def state(ours, theirs, our_changes=(), their_changes=(), bucket="bucket"):
    return KeyState(bucket, "k", ours, theirs, "", our_changes, their_changes, is_untouched=False)


def test_a_legal_hold_that_stays_on_is_not_weakened():
    assert not weakens_lock(LEGAL_HOLD, "ON", "ON")


def test_a_version_is_shared_only_with_the_same_name_etag_and_date():
    assert state({OLD: version()}, {OLD: version(tag="other")}).is_shared(OLD)
    for other in {}, {OLD: version(etag="other")}, {OLD: version(modified=2)}:
        assert not state({OLD: version()}, other).is_shared(OLD)
        assert not state(other, {OLD: version()}).is_shared(OLD)


@pytest.mark.parametrize(
    ("stamp", "knowledge", "changed_by", "expected"),
    [
        (FORK + 1, {}, "", True),
        (FORK, {}, "", False),
        (0, {"is_move": True}, "", True),
        (0, {}, "us", True),
        (0, {"last_unstamped": FORK}, "", False),
        (20, {"last_unstamped": 20}, "", None),
        (0, {"last_unstamped": 20, "ours_is_whole": True}, "", False),
        (0, {"last_unstamped": 20, "theirs_is_whole": True}, "", True),
        (0, {"last_unstamped": 20, "theirs_is_whole": True}, "them", None),
    ],
)
def test_a_version_is_new_only_if_it_is_known_to_be_from_after_the_fork(
    stamp, knowledge, changed_by, expected
):
    changes = [Change("", "write", OLD, "")]
    known = state({}, {}, changes * (changed_by == "us"), changes * (changed_by == "them"))
    assert merge(own=Mock(stamp_of=lambda *_: stamp), **knowledge)._is_ours(known, OLD) is expected


@pytest.mark.parametrize(
    ("do", "name", "expected"),
    [("set", "policy", True), ("drop", "", True), ("set", "cors", False)],
)
def test_a_setting_is_contested_if_the_cluster_has_changed_it_or_replaced_its_bucket(
    do, name, expected
):
    changes = [Change("", "set", "website", ""), Change("", do, name, "")]
    known = merge(_their_bucket_changes=lambda _: changes)
    assert known._has_changed_settings("bucket", ["policy"]) == expected


@pytest.mark.parametrize(
    ("header", "theirs", "ours", "situation", "expected"),
    [
        ("tags", "a", "b", "", "merged"),
        ("tags", "a", "a", "", "ignored"),
        ("tags", "a", "b", "unlisted", "ignored"),
        ("tags", "a", "b", "unlisted inferred", "merged"),
        ("tags", "a", "b", "unlisted inferred contested", "ignored"),
        ("tags", "a", "ON", "contested", "set aside"),
        ("tags", "a", "b", "compacted", "set aside"),
        ("tags", "a", "b", "lossy", "set aside"),
        (LEGAL_HOLD, "ON", "OFF", "", "set aside"),
        (LEGAL_HOLD, "", "OFF", "", "merged"),
        (LEGAL_HOLD, "", "OFF", "contested", "set aside"),
        (LEGAL_HOLD, "OFF", "ON", "contested", "merged"),
        (RETENTION, "GOVERNANCE 2040", "GOVERNANCE 2030", "", "set aside"),
        (RETENTION, "COMPLIANCE 2030", "GOVERNANCE 2040", "", "set aside"),
        (RETENTION, "COMPLIANCE 2030", "COMPLIANCE 2040", "contested", "merged"),
        (RETENTION, "GOVERNANCE 2030", "COMPLIANCE 2030", "", "merged"),
    ],
)
def test_a_header_is_merged_only_if_that_undoes_nothing(header, theirs, ours, situation, expected):
    unrelated = [Change("", "set", "other", ""), Change("", "set", header, "other version")]
    related = [*unrelated, Change("", "set", header, "")]
    key = state(
        {OLD: version(**{header: ours})},
        {OLD: version(**{header: theirs})},
        unrelated if "unlisted" in situation else related,
        related if "contested" in situation else unrelated,
    )
    known = merge(
        theirs_is_whole="compacted" not in situation,
        infers_changes="inferred" in situation,
        has_lost_rows="lossy" in situation,
        _propose=lambda _change, _label, step: [step["value"]],
    )
    assert [*known._merge_headers(key, OLD)] == [ours] * (expected == "merged")
    assert bool(known.set_aside) == (expected == "set aside")


@pytest.mark.parametrize(
    ("kind", "situation", "expected"),
    [
        ("newer", "versioned uncontested", "k"),
        ("null", "uncontested", "k"),
        ("older", "versioned", "k"),
        ("newer", "versioned", "k.conflict"),
        ("older", "versioned namesake", "k.conflict"),
        ("null", "versioned", "k.conflict"),
        ("older", "uncontested", "k.conflict"),
        ("marker", "uncontested", None),
        ("null", "upload", None),
        ("null", "taken", None),
    ],
)
def test_a_conflicting_version_never_becomes_the_current_version(kind, situation, expected):
    name = {"newer": NEW, "older": OLD, "null": NULL, "marker": f"{NULL}m"}[kind]
    settings = {zs3.VERSIONING: zs3.ENABLED} if "versioned" in situation else {}
    kept = Mock(bucket=lambda _: {"settings": settings}, find=lambda *_: "taken" in situation)
    known = merge(kept=kept, _is_uncontested=lambda *_: "uncontested" in situation)
    theirs = [THEIRS, name if "namesake" in situation else zs3.new_name(10**9, "")]
    key = state([name, NULL], theirs, bucket=zs3.UPLOADS if "upload" in situation else "bucket")
    place = known._place_version(key, name)
    keys = {"k": "k", "k.conflict": conflict_key("k", name), None: None}
    assert (place and place[0]) == keys[expected]
