"""A failed request has a message and a way on, and a change keeps the user's place."""

import pytest

from support.presets import add_key
from tools.tests.console.pages import buttons, rows, settle
from tools.tests.console.situations import copy_in, set_versioning

pytestmark = pytest.mark.slow


def test_a_failed_preview_shows_no_error_document_and_can_be_tried_again(
    visit_by_proxy, proxy, root
):
    root.put("a", b"content").ok()
    user = visit_by_proxy("docs/")
    busy = proxy.add("fail", "GET /docs/a")
    user.click("a")
    user.tab.see("Reduce your request rate.")
    assert "<Error>" not in user.dialog() and "Loading" not in user.dialog()
    busy.end()
    user.click("Try again")
    user.tab.see("content")


@pytest.mark.parametrize("button", ["a", "Download", "Share"])
def test_a_file_that_another_client_has_deleted_is_reported(visit, root, button):
    root.put("a").ok()
    user = visit("docs/")
    user.tab.select("a")
    root.delete("a").ok()
    user.click(button)
    assert "It no longer exists." in user.dialog()


def test_a_folder_that_was_opened_offline_can_be_loaded_again(visit_by_proxy, proxy, root):
    root.put("f/inside").ok()
    tab = visit_by_proxy("docs/").tab
    offline = proxy.add("cut")
    tab.click("f")
    tab.see("The server is not responding.")
    assert "Nothing here yet" not in tab.text()
    offline.end()
    tab.click("Try again")
    tab.see("inside")
    assert "not responding" not in tab.text()


def test_a_typed_percent_sign_names_a_folder(visit, root):
    root.put("100%/inside").ok()
    assert rows(visit("docs/100%").tab) == ["inside"]


def test_a_search_result_can_be_moved_into_the_searched_folder(visit, root):
    root.put("f/cat").ok()
    user = visit("docs/")
    user.tab.write("$('filter')", "cat")
    user.tab.select("f/cat")
    for button in ("Move", "Move here"):
        user.click(button)
    assert root.keys() == ["cat"]


@pytest.mark.heavy
def test_a_deletion_in_a_long_list_keeps_the_place(visit, root, docs_server):
    copy_in(docs_server, "f", 1100)
    set_versioning(root, "Enabled")
    tab = visit("docs/f/").tab
    tab.wait("$('more').hidden || void $('more').scrollIntoView()")
    tab.select("1050")
    top = tab.run("scrollY")
    tab.key("Delete")
    tab.see("1,099 files")
    tab.wait("document.activeElement.ariaLabel === 'Select 1051'")
    assert abs(tab.run("scrollY") - top) < tab.run("$('list').rows[0].offsetHeight * 2")


def test_a_finishing_upload_keeps_the_selection_and_the_focus(visit, root):
    root.put("b").ok()
    user = visit("docs/")
    user.tab.select("b")
    user.upload("a")
    assert rows(user.tab) == ["a", "b"] and "1 selected" in user.tab.text()
    assert user.tab.run("document.activeElement.ariaLabel") == "Select b"
    assert user.tab.run("document.activeElement.checked")


def test_disabling_a_user_keeps_the_place(visit, root):
    for number in range(20):
        add_key(root, f"app-{number}", buckets=["docs"])
    tab = visit("").tab
    tab.click("Users")
    tab.see("21 users")
    tab.press("$('user-list').rows[15].querySelectorAll('button')[3]")
    top = tab.run("scrollY")
    tab.wait("document.activeElement.textContent === 'Enable'")
    assert tab.run("scrollY") == top > 0


def test_space_selects_and_f2_renames_the_row_whose_name_has_the_focus(visit, root):
    root.put("a").ok()
    user = visit("docs/")
    user.tab.run("$('list').querySelector('.name').focus()")
    for is_selected in (True, False):
        user.tab.key(" ", " ")
        settle(user.tab)
        assert ("1 selected" in user.tab.text()) == is_selected and not user.dialog()
    user.tab.key("F2")
    user.tab.answer("b", "Rename")
    user.tab.see("Renamed: docs/a to docs/b.")
    assert root.keys() == ["b"]


@pytest.mark.heavy
def test_select_all_waits_for_the_last_page(visit_by_proxy, proxy, docs_server):
    copy_in(docs_server, "f", 1500)
    tab = visit_by_proxy("docs/").tab
    held = proxy.add("delay", "continuation-token")
    tab.click("f")
    tab.see("0499")
    tab.key("a", modifiers=2)  # Ctrl
    tab.see("Selecting all once the list is complete")
    assert "Delete" not in buttons(tab)
    held.end()
    tab.see("1,500 selected")


def test_an_archive_that_would_lack_a_file_is_not_saved(visit_by_proxy, proxy, root):
    for key in ("f/a", "f/b"):
        root.put(key).ok()
    user = visit_by_proxy("docs/")
    proxy.add("fail", "GET /docs/f/b")
    user.act_on("f", "Download")
    assert "Nothing was downloaded.\ndocs/f/b: Reduce your request rate." in user.dialog()


def test_buttons_are_not_missing_without_a_reason(visit_by_proxy, proxy, root):
    root.put("f/a").ok()
    tab = visit_by_proxy("").tab
    busy = proxy.add("fail", "versioning")
    tab.click("docs")
    tab.see("Reduce your request rate.")
    busy.end()
    tab.click("Try again")
    tab.see("New folder")
