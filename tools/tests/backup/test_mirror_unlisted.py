"""The mirror records a key only if the target leaves it out of its listings."""

import importlib
from unittest import mock

import pytest

import zs3
from support.servers import HERE


@pytest.mark.parametrize("hides_keys", [False, True])
def test_a_check_follows_what_another_check_has_just_learned_about_the_target(hides_keys):
    package = zs3.package_for(str(HERE / "tools/extensions/mirror.py"))
    module = importlib.import_module(f"{package}._mirror.unlisted")
    stored = zs3.Version("b/x", zs3.ObjectInfo("b/x", 1, "etag", 0.0))
    store = mock.Mock()
    store.scan.return_value = []
    target = mock.Mock()
    target.client.server_name = "Other"
    target.client.scan.return_value = [] if hides_keys else [stored]
    target.client.head.return_value = None
    unlisted = module.UnlistedKeys(store, target)

    def current(bucket, key):
        if key == "a/x":  # as if another thread ran during this request
            unlisted.check(bucket, "b/x", None, is_new=True)
        return stored

    target.current = current
    unlisted.check("photos", "a/x", None, is_new=True)
    recorded = [call.kwargs["body"] for call in target.client.request.call_args_list]
    assert recorded == ([b"b/x", b"a/x"] if hides_keys else [])
