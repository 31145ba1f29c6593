"""The console asks before a file becomes public, unless the page has said so already."""

import pytest

from support.public_buckets import public_policy
from support.users import allow, deny
from tools.tests.console import situations
from tools.tests.console.pages import settle
from tools.tests.console.situations import (
    set_policy,
    set_versioning,
)
from tools.tests.console.visits import is_public

ANYONE = {"Principal": "*"}
WARNING = "Anyone will be able to read this"
# An action on the file a -> where it starts, and its clicks.
CHANGES = {
    "replace": ("docs/", lambda user: user.upload("a")),
    "rename": ("docs/", lambda user: user.rename("a", "b")),
    "restore": ("docs/a?versions", lambda user: user.act_on(1, "Restore")),
    "undo": ("docs/", lambda user: (user.act_on("a", "Delete"), user.click("Undo"))),
}


def question_for(change, visit, root, **headers):
    set_versioning(root, "Enabled")
    root.put("a", b"original").ok()
    root.put("a", b"redacted", **headers).ok()
    place, act = CHANGES[change]
    act(user := visit(place))
    return user.dialog()


@pytest.mark.parametrize("change", CHANGES)
def test_a_public_acl_in_a_private_bucket_is_announced(visit, root, change):
    assert WARNING in question_for(change, visit, root, x_amz_acl="public-read")


def test_a_public_acl_beside_a_public_folder_is_announced(visit, root):
    set_policy(root, situations.PUBLIC_STATEMENT)
    assert WARNING in question_for("restore", visit, root, x_amz_acl="public-read")


@pytest.mark.parametrize("change", ["rename", "restore"])
def test_a_file_that_the_policy_keeps_public_needs_no_question(visit, root, change):
    set_policy(root, allow("GetObject", "docs/a docs/b") | ANYONE)
    assert not question_for(change, visit, root, x_amz_acl="public-read")


@pytest.mark.parametrize("change", ["rename", "undo"])
def test_a_public_bucket_that_requires_https_needs_no_question(visit, root, change):
    https = deny("*", "docs/*", Bool={"aws:SecureTransport": "false"})
    set_policy(root, allow("GetObject", "docs/*") | ANYONE, https | ANYONE)
    assert not question_for(change, visit, root)


def test_moving_a_public_file_to_a_partly_public_bucket_is_announced(visit, root):
    set_policy(root, allow("GetObject", "docs/a") | ANYONE)
    root.request("PUT", "/site").ok()
    situations.publish(root, "site")
    root.request("PUT", "/site/a").ok()
    user = visit("site/")
    user.act_on("a", "Move")
    user.tab.run("location.hash = '#/docs/'")
    settle(user.tab)
    user.click("Move here")
    assert WARNING in user.dialog() and root.keys() == []


def test_a_private_version_that_replaces_an_inherited_acl_stays_private(visit, root):
    set_versioning(root, "Enabled")
    situations.publish(root)
    root.put("a", b"private", x_amz_acl="private").ok()
    root.put("a", b"public").ok()
    user = visit("docs/a?versions")
    user.act_on(1, "Restore")
    assert "no longer be public" in user.dialog() and WARNING not in user.dialog()
    user.click("Restore")
    assert root.get("a").body == b"private" and not is_public(root, "a")


def test_moving_a_private_file_under_a_public_policy_is_announced(visit, root):
    root.put("a", x_amz_acl="private").ok()
    root.request("PUT", "/site").ok()
    root.on_bucket("PUT", "policy", public_policy("site").encode(), bucket="site").ok()
    user = visit("docs/")
    user.act_on("a", "Move")
    user.tab.run("location.hash = '#/site/'")
    settle(user.tab)
    user.click("Move here")
    assert WARNING in user.dialog() and root.keys() == ["a"]


def test_undo_asks_if_the_acl_is_unreadable(visit, root):
    set_policy(root, deny("GetObjectVersion", "docs/*") | ANYONE)
    assert "may make this public" in question_for("undo", visit, root)


def undo_with_failing_checks(visit, root, status, versioning):
    """Delete the file a, set the versioning, and click Undo while each check gets a status."""
    set_versioning(root, "Enabled")
    root.put("a", b"old").ok()
    user = visit("docs/")
    user.act_on("a", "Delete")
    set_versioning(root, versioning)
    user.tab.run(f"""void (fetch = (fetch => async (target, options) =>
        options.method === "HEAD" || String(target).includes("x-zs3-ask")
            ? new Response(null, {{status: {status}}})
            : fetch(target, options))(fetch))""")
    user.click("Undo")
    return user


def test_undo_asks_if_its_check_is_denied(visit, root):
    # A node of 1.17.0 responds with 403 behind a cache that turns HEAD into GET.
    user = undo_with_failing_checks(visit, root, 403, "Enabled")
    assert "may be public" in user.dialog() and root.keys() == []
    user.click("Restore")
    assert root.get("a").body == b"old"


def test_undo_stops_if_its_check_gets_a_server_error(visit, root):
    user = undo_with_failing_checks(visit, root, 500, "Enabled")
    assert "Nothing was changed" in user.dialog() and root.keys() == []


def test_undo_stops_if_its_check_is_denied_while_versioning_is_suspended(visit, root):
    # A lifecycle rule could then destroy the restored version, and not only hide it.
    user = undo_with_failing_checks(visit, root, 403, "Suspended")
    assert "Nothing was changed" in user.dialog() and root.keys() == []


def test_replace_asks_again_if_the_file_is_published_during_the_question(visit, root):
    root.put("a", b"old").ok()
    set_policy(root, situations.PUBLIC_STATEMENT)
    user = visit("docs/")
    user.upload("a")
    situations.publish(root)
    user.click("Replace")
    assert WARNING in user.dialog() and root.get("a").body == b"old"
