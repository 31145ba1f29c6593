"""The mirror records a key only if the target leaves it out of its listings."""

import contextlib
import re

import pytest

from support.mirror_site import contents, serve
from support.mirrors import Provider
from zs3_tools._remote.remote_server import RemoteServer
from zs3_tools._remote.reserved_keys import UNLISTED_PREFIX
from zs3_tools.extensions._mirror.target import Target
from zs3_tools.extensions._mirror.unlisted import UnlistedKeys


@pytest.mark.parametrize("hides_keys", [False, True])
def test_a_check_follows_what_another_check_has_just_learned(store, tmp_path, hides_keys):
    def answer(asked):
        if (asked.method, asked.target) == ("HEAD", "/photos/a/x"):
            unlisted.check("photos", "b/x", None, is_new=True)
        answered = provider.forward(asked)
        without_keys = re.sub(rb"<Contents>.*</Contents>", b"", answered.body)
        return answered._replace(body=without_keys) if hides_keys else answered

    with contextlib.ExitStack() as stack:
        _, there = serve(stack, tmp_path / "target", bucket="photos")
        for key in "a", "a/x", "b", "b/x":
            there.put(key).ok()
        provider = stack.enter_context(Provider(there.ports[0]))
        provider.answer = answer
        client = stack.enter_context(contextlib.closing(RemoteServer(provider.url)))
        unlisted = UnlistedKeys(store, Target(client, "probe", 0))
        unlisted.check("photos", "a/x", None, is_new=True)
        records = {body for key, body in contents(there).items() if key.startswith(UNLISTED_PREFIX)}
    assert records == ({b"a/x", b"b/x"} if hides_keys else set())
