"""Each change says what was done, what was not, and what is unknown, also behind a bad proxy."""

import pytest

from tools.tests.console import situations
from tools.tests.console.pages import settle
from tools.tests.console.situations import copy_in, set_policy, set_versioning
from tools.tests.console.visits import is_public

pytestmark = pytest.mark.slow

BATCH = r"POST /docs\?delete"


def cancel_during(user, fault, count=1):
    """Click Cancel while a fault holds some requests back, and then let them through."""
    fault.wait(count)
    user.tab.click("Cancel")
    user.tab.see("stopping once the server has responded")
    fault.end()
    settle(user.tab)


def versions(root):
    return len(root.on_bucket("GET", "versions").texts("Version/Key"))


# --- Cancel ---


def test_cancel_stops_a_deletion_after_its_first_batch(visit_by_proxy, proxy, root, docs_server):
    copy_in(docs_server, "f", 799)
    user = visit_by_proxy("docs/")
    user.act_on("f", "Delete")
    held = proxy.add("delay", BATCH)
    user.tab.click("Delete")
    user.tab.see("Deleting: 0 of 799")
    cancel_during(user, held)
    assert "Canceled.\nDeleted: 100 files in docs/f/ (0000, 0001, 0002 and 97 more)." in user.dock()
    assert "\nNot deleted: 699 files in docs/f/ (0100, " in user.dock()
    assert len(root.keys()) == 699


def test_a_canceled_deletion_can_be_undone(visit_by_proxy, proxy, root, docs_server):
    copy_in(docs_server, "f", 101)
    set_versioning(root, "Enabled")
    user = visit_by_proxy("docs/")
    held = proxy.add("delay", BATCH)
    user.tab.select("f")
    user.tab.click("Delete")
    cancel_during(user, held)
    assert len(root.keys()) == 1
    user.click("Undo")
    assert "Restored: 100 files in docs/f/" in user.dock() and len(root.keys()) == 101


def test_a_canceled_rename_leaves_each_file_under_one_name(
    visit_by_proxy, proxy, root, docs_server
):
    copy_in(docs_server, "f", 9)
    user = visit_by_proxy("docs/")
    user.act_on("f", "Rename")
    held = proxy.add("delay", "PUT /docs/g/")
    user.tab.answer("g", "Rename")
    cancel_during(user, held, 4)
    assert "Canceled.\nRenamed: 4 files in docs/f/" in user.dock()
    assert "to docs/g/.\nNot renamed: 5 files in docs/f/" in user.dock()
    assert (len(root.keys("g/")), len(root.keys("f/"))) == (4, 5)


def test_a_late_cancel_says_that_all_was_done(visit_by_proxy, proxy, root):
    root.put("a").ok()
    user = visit_by_proxy("docs/")
    user.act_on("a", "Delete")
    held = proxy.add("delay", "DELETE")
    user.tab.click("Delete")
    cancel_during(user, held)
    assert "It was too late to cancel. Deleted: docs/a." in user.dock() and root.keys() == []


def test_the_wait_for_a_server_that_hangs_can_be_ended(visit_by_proxy, proxy, root):
    root.put("a").ok()
    user = visit_by_proxy("docs/")
    user.act_on("a", "Delete")
    held = proxy.add("delay")
    user.tab.click("Delete")  # the plan is checked again, and that hangs
    held.wait()
    user.tab.click("Cancel")
    user.tab.see("Canceled. Nothing was changed.")
    held.end()
    user.click("Delete")
    held = proxy.add("delay", "DELETE")
    user.tab.click("Delete")
    held.wait()
    for button in ("Cancel", "Stop waiting"):
        user.tab.click(button)
    user.tab.see("Unknown whether deleted: 1 file.")


def test_an_upload_that_is_canceled_on_its_way_is_unknown(visit_by_proxy, proxy):
    user = visit_by_proxy("docs/")
    held = proxy.add("delay", "PUT")
    user.tab.run("void upload([...'abcdef'].map(name => [name, new File(['new'], name)]))")
    held.wait(4)
    user.tab.click("Cancel")
    user.tab.see(
        "Not uploaded: 2 files in docs/ (e, f).\nUnknown whether uploaded: 4 files.\ndocs/a"
    )


# --- Failures ---


def test_a_bucket_deletion_that_loses_the_network_counts_what_is_gone(
    visit_by_proxy, proxy, root, docs_server
):
    copy_in(docs_server, "f", 250)
    user = visit_by_proxy("")
    user.act_on("docs", "Delete")
    proxy.add("cut", BATCH, spared=1)
    user.type("docs")
    user.click("Delete")
    assert (
        "Deleted: 100 files.\nNot deleted: the bucket docs, with 50 files.\n"
        "Unknown whether deleted: 100 files."
    ) in user.dialog()
    assert len(root.keys()) == 150


@pytest.mark.parametrize("fault", ["drop", "cut", "fail"])
def test_a_deletion_without_a_clear_response_is_unknown_and_can_be_undone(
    visit_by_proxy, proxy, root, fault
):
    set_versioning(root, "Enabled")
    root.put("a", b"kept").ok()
    user = visit_by_proxy("docs/")
    lost = proxy.add(fault, "DELETE")
    user.act_on("a", "Delete")
    assert "Unknown whether deleted: 1 file." in user.dialog()
    assert root.keys() == ([] if fault == "drop" else ["a"])
    lost.end()
    for button in ("Close", "Undo"):
        user.click(button)
    assert not user.dialog() and root.get("a").body == b"kept" and versions(root) == 1


def test_undo_can_be_tried_again(visit_by_proxy, proxy, root):
    set_versioning(root, "Enabled")
    root.put("a").ok()
    user = visit_by_proxy("docs/")
    user.act_on("a", "Delete")
    offline = proxy.add("cut")
    user.click("Undo")
    assert "not responding" in user.dialog()
    offline.end()
    for button in ("Close", "Undo"):
        user.click(button)
    assert root.keys() == ["a"]


def test_undo_leaves_a_file_that_another_client_has_deleted_again(visit, root):
    set_versioning(root, "Enabled")
    root.put("a").ok()
    user = visit("docs/")
    user.act_on("a", "Delete")
    marker = root.on_bucket("GET", "versions").text("DeleteMarker/VersionId")
    root.on_key("DELETE", "a", {"versionId": marker}).ok()
    root.delete("a").ok()
    user.click("Undo")
    assert "It has been changed meanwhile." in user.dialog() and root.keys() == []


def test_a_bucket_stays_if_it_is_unknown_whether_its_files_have_gone(visit_by_proxy, proxy, root):
    for key in "ab":
        root.put(key).ok()
    user = visit_by_proxy("")
    user.act_on("docs", "Delete")
    proxy.add("fail", BATCH)
    removal = proxy.add("fail", "DELETE /docs ")
    user.type("docs")
    user.click("Delete")
    assert "Not deleted: the bucket docs.\nUnknown whether deleted: 2 files." in user.dialog()
    assert not removal.seen


def test_a_move_whose_deletion_is_lost_says_that_both_names_may_exist(visit_by_proxy, proxy, root):
    root.put("a").ok()
    user = visit_by_proxy("docs/")
    proxy.add("cut", "DELETE")
    user.rename("a", "b")
    assert "may still have its old name too" in user.dialog() and root.keys() == ["a", "b"]


def test_a_deletion_in_the_viewer_shows_its_undo_beside_the_next_file(visit, root):
    set_versioning(root, "Enabled")
    for key in "ab":
        root.put(key, key.encode()).ok()
    user = visit("docs/")
    for button in ("a", "Delete"):
        user.click(button)
    assert user.dialog().startswith("b") and "Deleted: docs/a." in user.dialog()
    user.tab.click("Undo")
    user.tab.see("Restored: docs/a.")
    assert root.keys() == ["a", "b"]


# --- Forms ---


def clear_public_box(visit_by_proxy, root):
    root.put("open/a").ok()
    set_policy(root, situations.PUBLIC_STATEMENT)
    user = visit_by_proxy("docs/")
    user.click("Settings")
    user.toggle(1)
    return user


def test_settings_stay_open_until_the_server_has_answered(visit_by_proxy, proxy, root):
    user = clear_public_box(visit_by_proxy, root)
    held = proxy.add("delay", "DELETE")
    user.tab.click("Save")
    held.wait()
    user.tab.key("Escape")
    assert "Settings of docs" in user.dialog() and "Saving" in user.dialog()
    held.end()
    settle(user.tab)
    assert (
        not user.dialog()
        and "Saved: removal of public statements to the bucket docs." in user.dock()
    )
    assert not is_public(root, "open/a")


@pytest.mark.parametrize("fault", ["drop", "cut", "fail"])
def test_settings_keep_their_edits_after_a_failure(visit_by_proxy, proxy, root, fault):
    user = clear_public_box(visit_by_proxy, root)
    user.toggle(0)
    lost = proxy.add(fault, "DELETE")
    user.click("Save")
    assert "Saved: versioning to the bucket docs.\nUnknown whether saved: removal" in user.dialog()
    lost.end()
    user.toggle(0)  # back to what the form first showed, which is no longer what is stored
    user.click("Save")
    assert not user.dialog() and not is_public(root, "open/a")
    assert b"Suspended" in root.on_bucket("GET", "versioning").body


def test_the_summary_follows_a_save_whose_last_response_is_lost(visit_by_proxy, proxy, root):
    set_versioning(root, "Enabled")
    user = visit_by_proxy("docs/")
    user.click("Settings")
    user.type("7")
    user.toggle(1)
    proxy.add("drop", r"PUT /docs\?policy")
    for _ in ("the form", "the question about the days"):
        user.click("Save")
    assert "Unknown whether saved: public access." in user.dialog()
    assert "previous versions after 7 days" in user.dialog() and "Allow anyone:" in user.dialog()


@pytest.mark.parametrize("state", ["Enabled", "Suspended"])
def test_settings_say_whether_versioning_is_suspended(visit, root, state):
    set_versioning(root, state)
    user = visit("docs/")
    user.click("Settings")
    assert ("Versioning is suspended." in user.dialog()) == (state == "Suspended")


def test_giving_up_on_versioning_after_a_failure_does_not_suspend_it(visit_by_proxy, proxy, root):
    user = visit_by_proxy("docs/")
    user.click("Settings")
    lost = proxy.add("cut", "PUT")
    for _ in ("check the box", "clear it"):
        user.toggle(0)
        user.click("Save")
        lost.end()
    assert not user.dialog() and b"Status" not in root.on_bucket("GET", "versioning").body


def test_a_new_bucket_whose_settings_failed_can_be_finished(visit_by_proxy, proxy, root):
    user = visit_by_proxy("")
    user.click("New bucket")
    user.type("fresh")
    lost = proxy.add("fail", r"PUT /fresh\?versioning")
    user.click("New bucket")
    assert "Saved: the new bucket fresh." in user.dialog()
    lost.end()
    user.click("New bucket")
    assert not user.dialog()
    assert b"Enabled" in root.on_bucket("GET", "versioning", bucket="fresh").body
    assert b">30<" in root.on_bucket("GET", "lifecycle", bucket="fresh").body


def test_a_second_click_on_settings_opens_no_second_dialog(visit_by_proxy, proxy):
    user = visit_by_proxy("docs/")
    held = proxy.add("delay", "lifecycle")
    for _ in range(2):
        user.tab.click("Settings")
    held.end()
    settle(user.tab)
    assert user.tab.run("document.querySelectorAll('dialog').length") == 1


def test_a_user_whose_response_was_lost_gets_a_working_secret_key(visit_by_proxy, proxy, root):
    user = visit_by_proxy("")
    for button in ("Users", "Add user"):
        user.click(button)
    user.type("laptop", "docs")
    lost = proxy.add("drop", "POST /_zs3/users")
    user.click("Add")
    assert "Unknown whether added: the user laptop." in user.dialog()
    lost.end()
    user.click("Add")
    secret = user.tab.run("document.querySelector('dialog .secret textarea').value")
    assert len(secret) == 40
    root.using(("user", "laptop", secret)).put("a").ok()


def test_a_new_users_folder_is_trimmed(visit, root):
    user = visit("")
    for button in ("Users", "Add user"):
        user.click(button)
    user.type("laptop", "docs", " team ")
    user.click("Add")
    secret = user.tab.run("document.querySelector('dialog .secret textarea').value")
    root.using(("user", "laptop", secret)).put("team/a").ok()


def test_a_rejected_name_stays_in_its_form(visit, root):
    for key in "ab":
        root.put(key, key.encode()).ok()
    user = visit("docs/")
    user.rename("a", "b")
    assert "docs/b already exists." in user.dialog()
    assert user.tab.run("document.querySelector('dialog input').value") == "b"
    user.tab.answer(" ", "Rename")
    assert user.tab.run("document.querySelector('dialog input:invalid') !== null")
    user.tab.answer("c", "Rename")
    user.tab.see("Renamed: docs/a to docs/c.")
    assert root.keys() == ["b", "c"]
