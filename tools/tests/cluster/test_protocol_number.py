"""Nodes accept the previous and the next protocol number. test_releases.py runs real releases."""

import pytest

import zs3_dist


@pytest.mark.parametrize("distance", [-2, -1, 0, 1, 2])
def test_a_peer_may_be_one_release_away_in_either_direction(distance):
    peer = zs3_dist.Peer(protocol=zs3_dist.PROTOCOL + distance)
    assert peer.is_incompatible == (distance in (-2, 2))


@pytest.mark.parametrize(
    ("hello", "number"),
    [
        ({"protocol": 3, "report": {"version": "1.21.0"}}, 3),
        ({"report": {"version": "1.21.0"}}, 1),
        ({"report": {"version": "1.20.0"}}, 0),
        ({}, 0),
    ],
)
def test_a_hello_without_a_number_is_judged_by_its_release(hello, number):
    assert zs3_dist.protocol_of(hello) == number
