"""The console checks many files with few requests."""

import pytest

from tools.tests.console.pages import select_all
from tools.tests.console.situations import (
    set_versioning,
)

COUNTS = [
    pytest.param(30, marks=pytest.mark.slow),
    pytest.param(500, marks=[pytest.mark.heavy, pytest.mark.timeout(600)]),
]


def requests_for(user, act):
    before = user.tab.run("startedRequests")
    act()
    user.agree()
    return user.tab.run("startedRequests") - before


@pytest.mark.parametrize("count", COUNTS)
@pytest.mark.parametrize("identity", ["admin", "no-read"])
@pytest.mark.heavy_after_first
def test_uploading_and_replacing_take_about_one_request_for_each_file(visit, root, identity, count):
    """Suspended versioning, own ACLs and unreadable files each need further checks."""
    names = [f"file-{number}" for number in range(count)]
    limit = count + max(count // 10, 15)
    set_versioning(root, "Suspended")
    user = visit("docs/", identity)
    assert count < requests_for(user, lambda: user.upload(*names)) <= limit
    for name in names[::2]:
        root.put(name, b"old", x_amz_acl="public-read").ok()
    assert count < requests_for(user, lambda: user.upload(*names)) <= limit
    assert root.get(names[0]).body == b"new"


@pytest.mark.parametrize("count", COUNTS)
def test_emptying_deleted_files_takes_few_requests(visit, root, count):
    set_versioning(root, "Enabled")
    for number in range(count):
        for method in ("PUT", "PUT", "DELETE"):
            root.on_key(method, f"file-{number}").ok()
    user = visit("docs/?deleted")
    select_all(user.tab)
    batches = 3 * count // 100
    assert requests_for(user, lambda: user.act_on("", "Delete")) <= batches + 12
    assert b"<Key>" not in root.on_bucket("GET", "versions").body


def test_a_history_that_is_too_long_for_a_check_is_read_to_its_end(visit, root):
    set_versioning(root, "Enabled")
    for method in ["PUT"] * 12 + ["DELETE"]:
        root.on_key(method, "a").ok()
    user = visit("docs/?deleted")
    user.act_on("a", "Delete")
    user.agree()
    assert b"<Key>" not in root.on_bucket("GET", "versions").body
