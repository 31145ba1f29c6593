"""Nodes accept the previous and the next protocol number. test_releases.py runs real releases."""

import pytest

import zs3_dist


@pytest.mark.parametrize("distance", [-2, -1, 0, 1, 2])
def test_a_peer_may_be_one_release_away_in_either_direction(distance):
    peer = zs3_dist.PeerState(protocol=zs3_dist.PROTOCOL + distance)
    assert peer.is_incompatible == (distance in (-2, 2))
