"""A lifecycle rule deletes only what it names, and no earlier than it says."""

import itertools

import pytest

import zs3
from support.guards import request_by
from support.patches import patch_zs3
from support.stores import stored
from zs3_tools.server.features import expiration as features_expiration
from zs3_tools.server.features.lifecycle_rules import parse_lifecycle
from zs3_tools.server.storage.clock import Clock

DAY = zs3.DAY_SECONDS


class JumpedClock(Clock):
    def __init__(self):
        super().__init__()
        self.leaps = ((111 * DAY, 100 * DAY),)  # from day 11 to day 111

    def note(self, *_):
        """Ignore the time that other tests' servers see."""


def lifecycle(**elements):
    rule = zs3.xml(**{"Status": "Enabled", "Filter": ""} | elements)
    return zs3.xml(LifecycleConfiguration=zs3.xml(Rule=rule))


def test_a_rule_selects_only_the_objects_that_meet_its_whole_filter():
    tags = "".join(zs3.xml(Tag=zs3.xml(Key=key, Value="1")) for key in "ab")
    others = zs3.xml(Prefix="tmp/", ObjectSizeGreaterThan=1, ObjectSizeLessThan=3)
    text = lifecycle(Filter=zs3.xml(And=zs3.Xml(tags + others)), Expiration=zs3.xml(Days=1))
    bucket = zs3.BucketInfo("bucket", 0, {"lifecycle": text})
    objects = itertools.product(
        ["tmp/k", "tmp", "tmp2/k", "TMP/k", "/tmp/k", "kept/tmp/"],
        [1, 2, 3],
        ["a=1&b=1&c=1", "a=1", "a=1&b=11", "A=1&B=1", ""],
    )
    assert [
        (key, size, tags)
        for key, size, tags in objects
        if zs3.rules_for(bucket, zs3.ObjectInfo(key, size, "", 0, headers={zs3.TAGS: tags}))
    ] == [("tmp/k", 2, "a=1&b=1&c=1")]


@pytest.mark.parametrize(
    "transition",
    [
        {"Transition": zs3.xml(Days=1)},
        {"Transition": zs3.xml(Date="2020-01-01T00:00:00Z")},
        {"NoncurrentVersionTransition": zs3.xml(NoncurrentDays=1, NewerNoncurrentVersions=1)},
    ],
)
def test_a_transition_is_no_expiration(transition):
    abort = {"AbortIncompleteMultipartUpload": zs3.xml(DaysAfterInitiation=7)}
    rules = parse_lifecycle(lifecycle(**abort, **transition))
    assert rules == parse_lifecycle(lifecycle(**abort))


@pytest.mark.parametrize("kept", [0, 2])
def test_neither_delete_markers_nor_a_clock_jump_make_a_version_expire_sooner(
    store, monkeypatch, kept
):
    expiration = zs3.xml(NoncurrentDays=3, NewerNoncurrentVersions=kept or None)
    store.change("bucket", "", "lifecycle", lifecycle(NoncurrentVersionExpiration=expiration))
    patch_zs3(monkeypatch, "CLOCK", JumpedClock())
    sweep = request_by("", store=store)
    info = zs3.ObjectInfo("k", 1, "", 0)
    for markers in itertools.product([False, True], repeat=5):
        versions = [
            zs3.Version("k", info, str(place), str(place), place == 0, is_marker, 10.5 * DAY)
            for place, is_marker in enumerate(markers)
        ]
        due = {str(place) for place in range(1, 5) if markers[1:place].count(False) >= kept}
        assert features_expiration.expired_versions(sweep, 114 * DAY - 1, versions) == set(), (
            markers
        )
        assert features_expiration.expired_versions(sweep, 114 * DAY, versions) == due, markers


@pytest.mark.parametrize("current", ["present", "deleted", "lost"])
def test_a_sweep_removes_only_the_chosen_version(store, tmp_path, current):
    def marks():
        return [each.mark for each in store.versions.scan("bucket", "", "", "", "")]

    store.versions.set_state("bucket", zs3.ENABLED)
    for body in b"1", b"2", b"3":
        stored(store, body)
    if current == "deleted":
        store.delete_object("bucket", "k", zs3.NO_CONDITION)
    elif current == "lost":
        (tmp_path / "bucket/k").unlink()
    *newer, oldest = marks()
    store.versions.prune("bucket", lambda _: {oldest})
    assert newer and marks() == newer
