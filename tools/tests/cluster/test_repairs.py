"""Each condition under which a node may leave, give up blocks, or replace its metadata."""

from collections import Counter
from unittest.mock import Mock

import pytest

import zs3_dist

PEER = zs3_dist.Contact(1, "a:9000")


@pytest.mark.parametrize(
    ("zones", "count"), [("xxy", 3), ("xyz", 3), ("xxyz", 3), ("xxxyz", 3), ("xxyyz", 5)]
)
def test_the_voters_keep_a_majority_without_any_one_zone(zones, count):
    log = Mock(member_ids=range(len(zones)), voters=(), zones=dict(enumerate(zones)))
    voters = Counter(zones[node] for node in zs3_dist.wanted_voters(log))
    assert voters.total() == count and voters.keys() == set(zones)


def test_each_obstacle_alone_keeps_a_node_from_leaving():
    free = {
        "state.unsent": False,
        "cluster.other_voters.return_value": True,
        "cluster.absent.return_value": False,
        "cluster.broken_links.return_value": False,
        "_has_needed_blocks.return_value": False,
        "_others_have_all_copies.return_value": True,
    }
    assert not zs3_dist.Departure._must_wait(Mock(**free))
    for name, value in free.items():
        assert zs3_dist.Departure._must_wait(Mock(**free | {name: not value})), name


def test_a_node_flushes_each_step_of_leaving_and_returning(tmp_path):
    job = Mock(args=Mock(data_dir=str(tmp_path), forget="id"), _obstacle=str, _must_wait=bool)
    job.log.member_ids = {1}
    job.cluster.configure_mock(
        own=PEER, is_withdrawn=bool, **{"requests.to_forget": (), "audit.saved": ()}
    )
    zs3_dist.Departure.depart(job)
    job.log.flush.assert_called_with(forget=f"id{zs3_dist.HANDED_OVER}")
    job.state.unsent = ["a queue"]
    zs3_dist.Departure._stop_or_return(job)
    job.log.flush.assert_called_with(forget="")


@pytest.mark.parametrize(
    ("position", "digest", "mark", "is_member", "expected"),
    [
        (5, "same", "other", True, True),
        (5, "other", "same", True, False),
        (4, None, "same", True, False),
        (5, None, "same", True, True),
        (9, None, "other", True, False),
        (9, None, zs3_dist.Corrupted("a mark"), True, True),
        (9, None, zs3_dist.Corrupted("a mark"), False, False),
    ],
)
def test_a_corrupted_node_copies_only_a_log_that_continues_its_own(
    position, digest, mark, is_member, expected
):
    log = Mock(applied=Mock(position=5), continues=lambda _: False, mark=Mock(side_effect=[mark]))
    donor = Mock(applied=Mock(position=position), member_ids=[PEER.node] * is_member)
    donor.digest.return_value = digest
    donor.continues.return_value = digest == "same"
    donor.mark.return_value = "same"
    assert zs3_dist.Recovery._extend(Mock(log=log, cluster=Mock(own=PEER)), donor) == expected


def full_node(others=2, reachable=2):
    """Return the job of a node that has the blocks a, b and c, of one byte each."""
    job = Mock(_after="", log=Mock(replicas=3))
    job.cluster.others.return_value = [PEER] * others
    job._possible_holders.return_value = [PEER] * reachable
    job.blocks.walk = lambda after: ((block, 1) for block in "abc" if block > after)
    job._hand_over.side_effect = lambda blocks, *_: blocks
    return job


@pytest.mark.parametrize(
    ("others", "reachable", "copies"), [(3, 2, [2]), (2, 1, []), (1, 1, [1]), (0, 0, [])]
)
def test_a_full_node_gives_up_blocks_only_for_two_other_copies_if_possible(
    others, reachable, copies
):
    job = full_node(others, reachable)
    zs3_dist.Reclaim._give_up(job, 1)
    assert [call.args[-1] for call in job._hand_over.mock_calls] == copies


@pytest.mark.parametrize(("missing", "last", "keeps_zones"), [(2, "b", True), (4, "", False)])
def test_a_full_node_stops_when_it_has_room_and_gives_up_zones_only_after_a_pass(
    monkeypatch, missing, last, keeps_zones
):
    monkeypatch.setattr(zs3_dist, "VERIFIED_AT_ONCE", 2)
    zs3_dist.Reclaim._give_up(job := full_node(), missing)
    assert (job._after, job._keeps_zones_spread) == (last, keeps_zones)


@pytest.mark.parametrize(
    ("fsync", "memory", "is_corrupted"),
    [(True, "earlier here", True), (False, "earlier here", False), (True, "earlier copy", False)],
)
def test_flushed_entries_that_a_power_failure_has_removed_count_as_corruption(
    fsync, memory, is_corrupted
):
    log = Mock(cluster="c", incarnation="now here", directory="here", last_index=4)
    zs3_dist.check_end(
        log, {"members": '{"cluster": "c"}', "done": [5, ""], "fsync": fsync, "memory": memory}
    )
    assert log.corrupted.called == is_corrupted


@pytest.mark.parametrize("fsync", [True, False])
def test_a_corrupted_frame_before_a_flushed_commit_is_no_interrupted_write(
    tmp_path, monkeypatch, fsync
):
    (tmp_path / "db-wal").touch()
    frames = [zs3_dist.Frame(1, 1, 0, is_intact) for is_intact in (False, True)]
    monkeypatch.setattr(zs3_dist, "read_frames", lambda _: (frames, True))
    monkeypatch.setattr(zs3_dist, "apply_frames", lambda *_: "a page is corrupted")
    anchor = {"fsync": fsync, "memory": "earlier boot"}
    assert zs3_dist.rescue_frames(f"{tmp_path}/db", "copy", anchor, "this boot") == fsync


@pytest.mark.parametrize(
    ("copies", "is_spread", "keeps_zones", "is_deleted"),
    [
        (2, True, True, True),
        (1, True, True, False),
        (2, False, True, False),
        (2, False, False, True),
    ],
)
def test_a_full_node_deletes_only_a_block_that_is_safe_without_it(
    copies, is_spread, keeps_zones, is_deleted
):
    job = Mock(_keeps_zones_spread=keeps_zones, _add_copies=lambda *_: range(copies))
    job.cluster.storage.vouchers = lambda *_: dict.fromkeys(job.blocks.hidden)
    job.cluster.storage.is_spread.return_value = is_spread
    assert zs3_dist.Reclaim._hand_over(job, ["block"], [], needed=2) == ["block"] * is_deleted
    assert job.blocks.remove.called == job.blocks.suspect.called == is_deleted
    assert not job.blocks.hidden and bool(job._is_reported) != is_deleted
