"""The laws that the gate's table must obey."""

import pytest

from zs3_tools.extensions._mirror.gate import Cause, Copy, Verdict, decide


@pytest.mark.parametrize("cause", Cause)
@pytest.mark.parametrize("copy", [Copy.SENT, Copy.UNKNOWN])
def test_without_versions_only_what_was_given_up_is_destroyed(cause, copy):
    assert decide(cause, copy, keeps_versions=False) is not Verdict.PASS


@pytest.mark.parametrize("cause", [Cause.RESYNC, Cause.EXPIRATION])
@pytest.mark.parametrize("keeps_versions", [False, True])
def test_only_a_client_can_hide_an_unknown_object(cause, keeps_versions):
    assert decide(cause, Copy.UNKNOWN, keeps_versions) is Verdict.LEAVE


def test_a_target_with_versions_needs_no_precautions():
    verdicts = {decide(cause, copy, keeps_versions=True) for cause in Cause for copy in Copy}
    assert verdicts == {Verdict.PASS, Verdict.LEAVE}
