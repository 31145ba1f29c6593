"""A move that has left a file under both names can be finished, and replaces only its own copy."""

import pytest

pytestmark = pytest.mark.slow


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


def test_a_copy_from_before_a_reload_is_replaced_after_a_question(visit, root):
    root.put("a", b"content", x_amz_meta_note="n", x_amz_tagging="t=1").ok()
    root.copy("a", "to/a").ok()
    user = visit("docs/")
    start_move(user, "a")
    assert "same content and metadata. It will be replaced:\ndocs/to/a" in user.dialog()
    user.click("Move")
    assert root.keys() == ["to/a"] and root.get("to/a").headers["x-amz-meta-note"] == "n"


def test_the_original_stays_if_its_copy_changes_at_the_last_moment(visit, root):
    for key in ("a", "to/a"):
        root.put(key, b"content").ok()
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
def test_a_file_that_has_only_the_same_content_is_no_copy(visit, root, header):
    root.put("a", b"content").ok()
    root.put("to/a", b"content", **header).ok()
    user = visit("docs/")
    start_move(user, "a")
    assert "docs/a: docs/to/a already exists." in user.dialog() and root.keys() == ["a", "to/a"]
