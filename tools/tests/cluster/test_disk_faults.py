"""Simulated histories with failing disks: self-repair never makes things worse."""

from __future__ import annotations

import re

import pytest

import zs3_dist
from support import repairs


@pytest.mark.slow
@pytest.mark.parametrize("start", [0, 10, 30])
def test_the_invariants_hold_while_disks_fail(start):
    seeds = range(start, start + (20 if start else 10))
    found = {seed: repairs.check(seed) for seed in seeds}
    assert not any(found.values()), found


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed",
    [235, 10179, 10471],
    ids=[
        "a leaving node waits for a database that was saved before a loss",
        "a corrupted node that is behind has the only intact rows",
        "the setting with the node's ID is unreadable",
    ],
)
def test_the_invariants_hold_in_rare_histories(seed):
    assert not repairs.check(seed)


def adopt_shorter_logs(patch):
    """A corrupted node copies a node that is behind."""

    def replace(recovery, other, *_, **__):
        zs3_dist.adopt(recovery.cluster, other, zs3_dist.MERGED, recovery.log.applied)
        return True

    patch.setattr(zs3_dist.Recovery, "_extend", lambda *_: True)
    patch.setattr(zs3_dist, "end_of_results", lambda _: 0)
    patch.setattr(zs3_dist.Recovery, "_replace", replace)


def pass_on_unverified_entries(patch):
    def entries(log, place):
        query = "SELECT entry FROM log WHERE position > ? AND entry IS NOT NULL"
        return iter([entry for [entry] in log.rows(query, place.position)])

    def unverified_entries(_member, _node, state):
        yield from ()
        return state.get("entries", [])

    patch.setattr(zs3_dist.Log, "entries", entries)
    patch.setattr(zs3_dist.Member, "verified_entries", unverified_entries)


def keep_blocks_on_a_full_disk(patch):
    patch.setattr(zs3_dist.Reclaim, "_give_up", lambda *_: None)


def stay_ready_on_a_failing_disk(patch):
    patch.setattr(zs3_dist.Overview, "disk_problem", lambda _: "")


def trust_the_stored_term(patch):
    read_setting = zs3_dist.read_setting

    def unverified(db, name):
        if name != "term":
            return read_setting(db, name)
        rows = db.execute("SELECT CAST(value AS BLOB) FROM meta WHERE name = 'term'").fetchall()
        return rows[0][0].decode("latin-1") if rows else "", True

    patch.setattr(zs3_dist, "read_setting", unverified)


def leave_without_handing_over(patch):
    patch.setattr(zs3_dist.Departure, "_has_needed_blocks", lambda _: False)
    patch.setattr(zs3_dist.Departure, "_others_have_all_copies", lambda _: True)
    patch.setattr(zs3_dist.Housekeeping, "_copy", lambda *_: set())


def let_every_member_vote(patch):
    patch.setattr(zs3_dist, "wanted_voters", lambda log, *_: zs3_dist.ids(log.members))
    patch.setattr(zs3_dist.ZoneStatus, "problems", lambda _: ())


PLANTED = {  # each bug, the violation that reveals it, and the faults that lead there quickly
    adopt_shorter_logs: ("lost or undone an acknowledged change", "flip_ahead write"),
    pass_on_unverified_entries: ("no leader created", "join"),
    keep_blocks_on_a_full_disk: ("does not recover from its full disk", "write fill_disk"),
    stay_ready_on_a_failing_disk: ("says that it is ready", "write make_read_only"),
    leave_without_handing_over: ("left with too few copies", "write join leave"),
    let_every_member_vote: ("the quorum needs zone|loss of a zone stops", "write join lose_zone"),
    trust_the_stored_term: ("uses a corrupted term", "flip_setting start_some"),
}


@pytest.mark.slow
@pytest.mark.parametrize("plant", PLANTED)
def test_the_simulation_finds_a_planted_bug(plant, monkeypatch):
    pattern, faults = PLANTED[plant]
    repairs.founded(3)
    plant(monkeypatch)
    assert any(re.search(pattern, repairs.check(seed, 3, faults.split())) for seed in range(100))
