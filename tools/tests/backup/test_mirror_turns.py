"""The mirror destroys a key's old object only after the writes that may need it have arrived."""

import itertools

import pytest

from tools.extensions._mirror.backlog import Backlog
from tools.extensions._mirror.changes import DELETION, TAGGING, WRITE, Change, Outcome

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
