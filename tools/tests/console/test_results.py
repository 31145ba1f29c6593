"""A result names its files, belongs to its own action, and doesn't cover the list."""

import pytest

from tools.tests.console.pages import rows, settle
from tools.tests.console.situations import copy_in, set_versioning

pytestmark = pytest.mark.slow

CTRL = 2


def start_upload(user, name, folder="docs/"):
    user.tab.run(f"void upload([['{name}', new File(['new'], '{name}')]], '{folder}')")


def test_a_success_does_not_outlive_a_later_failure(visit_by_proxy, proxy):
    user = visit_by_proxy("docs/")
    user.upload("first")
    assert "Uploaded: docs/first." in user.dock()
    proxy.add("deny", "PUT")
    user.upload("second")
    assert "docs/second: Forbidden." in user.dialog()
    user.click("Close")
    assert user.dock() == "1 earlier result"


def test_results_do_not_pile_up_and_each_can_be_undone(visit, root):
    set_versioning(root, "Enabled")
    for key in "abcdef":
        root.put(key).ok()
    user = visit("docs/")
    for key in "abcdef":
        user.act_on(key, "Delete")
    assert user.dock().splitlines() == ["Deleted: docs/f.", "Undo", "Dismiss", "5 earlier results"]
    user.tab.press("$('earlier-count')")
    user.tab.see("Deleted: docs/a.")
    user.tab.press("$('earlier-results').lastChild.querySelector('button')")
    user.tab.see("Restored: docs/a.")
    assert root.keys() == ["a"]
    user.tab.click("Dismiss all")
    assert "earlier" not in user.dock()


def test_a_success_leaves_the_report_of_a_cancellation(visit_by_proxy, proxy):
    user = visit_by_proxy("docs/")
    slow = proxy.add("delay", "PUT /docs/slow")
    start_upload(user, "slow")
    slow.wait()
    held = proxy.add("delay", "PUT /docs/canceled")
    start_upload(user, "canceled")
    held.wait()
    user.tab.key("Escape")
    user.tab.see("Canceled.")
    slow.end()
    user.tab.see("Uploaded: docs/slow.")
    assert "Unknown whether uploaded: 1 file.\ndocs/canceled" in user.dock()


def test_an_action_that_is_canceled_early_is_named(visit_by_proxy, proxy):
    user = visit_by_proxy("docs/")
    held = proxy.add("delay")
    start_upload(user, "a")
    held.wait()
    user.tab.key("Escape")
    user.tab.see("Upload docs/a: Canceled. Nothing was changed.")


def test_skipped_uploads_are_counted(visit, root):
    for key in "ab":
        root.put(key).ok()
    user = visit("docs/")
    user.upload("a", "b", "c")
    user.click("Skip")
    assert "Uploaded: docs/c. Skipped: 2 files in docs/ (a, b)." in user.dock()


def test_a_folder_that_is_opened_during_an_upload_shows_the_files(visit_by_proxy, proxy, root):
    root.put("f/").ok()
    user = visit_by_proxy("docs/")
    held = proxy.add("delay", "PUT")
    start_upload(user, "a", "docs/f/")
    held.wait()
    user.tab.click("f")
    user.tab.see("Nothing here yet")
    held.end()
    settle(user.tab)
    assert rows(user.tab) == ["a"] and "Nothing here yet" not in user.tab.text()


def test_escape_cancels_the_deletion_of_a_selection(visit_by_proxy, proxy, root, docs_server):
    copy_in(docs_server, "f", 150)
    set_versioning(root, "Enabled")
    tab = visit_by_proxy("docs/f/").tab
    held = proxy.add("delay", r"POST /docs\?delete")
    tab.run("$('list').querySelector('.name').focus()")
    tab.key("a", modifiers=CTRL)
    tab.key("Delete")
    held.wait()
    tab.key("Tab")
    assert tab.run("document.activeElement.textContent") == "Cancel"
    tab.key("Escape")
    held.end()
    tab.see("Not deleted: 50 files")
    assert len(root.keys()) == 50


def test_escape_first_ends_what_began_after_the_upload(visit_by_proxy, proxy, root):
    root.put("b", b"text").ok()
    user = visit_by_proxy("docs/")
    held = proxy.add("delay", "PUT")
    start_upload(user, "a")
    held.wait()
    user.tab.select("b")
    user.tab.click("b")
    user.tab.see("text")
    for ended in ("!document.querySelector('dialog')", "$('selection').hidden"):
        user.tab.key("Escape")
        user.tab.wait(ended)
    held.end()
    user.tab.see("Uploaded: docs/a.")
    assert "cancel" not in user.dock().lower()
