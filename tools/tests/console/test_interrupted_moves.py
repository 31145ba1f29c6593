"""A move that has left a file under both names can be finished, and replaces only its own copy."""

from pathlib import Path

import pytest

pytestmark = pytest.mark.slow


@pytest.fixture
def later(docs_server):
    """A function after which new files have a later date."""
    return lambda: docs_server.advance(seconds=2)


def start_move(user, labels):
    user.act_on(labels, "Move")
    user.click("to")
    user.click("Move here")


@pytest.mark.parametrize("is_multipart", [False, True])
def test_move_here_finishes_a_move_whose_deletion_failed(visit_by_proxy, proxy, root, is_multipart):
    (root.multipart("a", [b"content"]) if is_multipart else root.put("a", b"content")).ok()
    for key in ("b", "to/"):
        root.put(key).ok()
    user = visit_by_proxy("docs/")
    busy = proxy.add("fail", "DELETE /docs/a")
    start_move(user, "a b")
    assert root.keys() == ["a", "to/", "to/a", "to/b"]
    busy.end()
    for button in ("Close", "Move here"):
        user.click(button)
    assert not user.dialog() and "Moved: docs/a to docs/to/." in user.dock()
    assert root.keys() == ["to/", "to/a", "to/b"] and root.get("to/a").body == b"content"


def test_a_copy_from_before_a_reload_is_replaced_after_a_question(visit, root, later):
    root.put("a", b"content", x_amz_meta_note="n", x_amz_tagging="t=1").ok()
    later()
    root.copy("a", "to/a").ok()
    user = visit("docs/")
    start_move(user, "a")
    assert "same content and metadata. It will be replaced:\ndocs/to/a" in user.dialog()
    user.click("Move")
    assert root.keys() == ["to/a"] and root.get("to/a").headers["x-amz-meta-note"] == "n"


def test_the_original_stays_if_its_copy_changes_at_the_last_moment(visit, root, later):
    for key in ("a", "to/a"):
        root.put(key, b"content").ok()
        later()
    user = visit("docs/")
    start_move(user, "a")
    user.before_request("PUT", lambda: root.put("to/a", b"other").ok())
    assert (root.get("a").body, root.get("to/a").body) == (b"content", b"other")


@pytest.mark.parametrize(
    "header",
    [
        {"x_amz_meta_note": "n"},
        {"x_amz_tagging": "t=1"},
        {"x_amz_acl": "public-read"},
        {"content_type": "text/csv"},
    ],
    ids=lambda header: next(iter(header)),
)
def test_a_file_that_has_only_the_same_content_is_no_copy(visit, root, later, header):
    root.put("a", b"content").ok()
    later()
    root.put("to/a", b"content", **header).ok()
    user = visit("docs/")
    start_move(user, "a")
    assert "docs/a: docs/to/a already exists." in user.dialog() and root.keys() == ["a", "to/a"]


def test_a_file_is_no_copy_of_itself(visit, root, docs_server):
    root.put("f/a", b"content").ok()
    link = Path(docs_server.data_dir, "docs", "to")
    link.symlink_to("f")
    user = visit("docs/f/")
    user.act_on("a", "Move")
    user.tab.run("location.hash = '#/docs/to/'")
    user.tab.wait("view.folder === 'docs/to/'")
    user.click("Move here")
    user.agree()
    link.unlink()
    assert root.get("f/a").body == b"content"
    assert "docs/f/a: docs/to/a already exists." in user.said[0]


def test_a_file_of_the_same_size_with_other_content_is_no_copy(visit, root, later):
    root.put("a", b"first").ok()
    later()
    root.put("to/a", b"other").ok()
    user = visit("docs/")
    start_move(user, "a")
    assert "docs/a: docs/to/a already exists." in user.dialog() and root.keys() == ["a", "to/a"]


def test_a_file_that_is_being_moved_too_is_no_copy(visit, root, later):
    """Or the deletion of to/a/a/f would remove the copy that has just replaced it."""
    for key in ("to/a/a/a/f", "to/a/a/f"):
        root.put(key, b"same").ok()
        later()
    user = visit("docs/to/a/")
    user.act_on("a", "Move")
    user.click("to")
    user.click("Move here")
    assert "docs/to/a/a/a/f: docs/to/a/a/f already exists." in user.dialog()
    user.click("Move")
    assert root.keys() == ["to/a/a/a/f", "to/a/f"]


def test_a_file_that_was_renamed_since_the_offer_is_named(visit, root):
    for key in ("a", "to/"):
        root.put(key).ok()
    user = visit("docs/")
    user.act_on("a", "Move")
    user.rename("a", "b")
    for button in ("to", "Move here"):
        user.click(button)
    assert "docs/a: It no longer exists." in user.dialog()
