"""The mirror destroys a key's old object only after the writes that may need it have arrived."""

import itertools
import math

import pytest

from zs3_tools.extensions._mirror.backlog import Backlog, Lane
from zs3_tools.extensions._mirror.changes import DELETION, SETTING, TAGGING, WRITE, Change, Outcome
from zs3_tools.extensions._mirror.resync import Findings

PLACE = ("photos", "k")


@pytest.mark.parametrize("kind", [WRITE, DELETION, TAGGING])
def test_every_later_change_withdraws_the_permission_to_delete(kind):
    backlog = Backlog()
    backlog.add(Change(*PLACE, DELETION, name="1"))
    backlog.end(backlog.begin(PLACE), Outcome.HELD)
    backlog.wake_due(lambda _: True)
    assert backlog.begin(PLACE).may_delete
    backlog.add(Change(*PLACE, kind, name="2"))
    assert not backlog.begin(PLACE).may_delete


def test_a_renamed_key_waits_while_any_of_its_copies_can_still_arrive():
    for states in itertools.product(["queued", "rejected", "unstorable", "sent"], repeat=2):
        backlog = Backlog()
        for key, state in zip("ab", states, strict=True):
            backlog.add(Change("photos", key, copied_from="photos/k", name=key))
            turn = backlog.begin(("photos", key))
            if state == "sent":
                backlog.end(turn, Outcome.SENT)
            elif state != "queued":
                backlog.reject(turn.place, state == "unstorable", 0)
                backlog.end(turn, Outcome.FAILED)
        backlog.add(Change(*PLACE, DELETION, name="c"))
        assert backlog.begin(PLACE).is_renamed == ("queued" in states or "rejected" in states)


def test_deletions_wait_for_writes_and_for_what_a_resync_has_found():
    write = Change(*PLACE, name="queued", position=7)
    assert Lane([write]).first_write() == 7
    assert Lane([write._replace(name="")]).first_write() == 0
    assert Lane([write._replace(kind=TAGGING)]).first_write() == math.inf


def test_a_saved_policy_waits_until_earlier_deletions_have_arrived():
    backlog = Backlog()
    policy = "photos", f"{SETTING}policy"
    for change in Change(*PLACE, DELETION, name="1"), Change(*policy, name="2"):
        backlog.add(change)
        backlog.end(backlog.begin(backlog.ready.get_nowait()), Outcome.HELD)
    for place in PLACE, policy:
        backlog.wake_due(lambda _: True)
        assert backlog.ready.get_nowait() == place and backlog.ready.empty()
        backlog.end(backlog.begin(place), Outcome.SENT)


def test_a_difference_is_reported_until_a_turn_settles_it():
    backlog = Backlog()
    findings = Findings(backlog)
    settled = Outcome.SENT, Outcome.UNCHANGED, Outcome.DROPPED
    for outcome in Outcome:
        for each in Outcome.DIFFERENT, outcome:
            backlog.add(Change(*PLACE, name="1"))
            findings.end_turn(backlog.begin(PLACE), each)
        assert findings.different() == ([] if outcome in settled else [PLACE]), outcome
