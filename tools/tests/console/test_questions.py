"""The console asks before anything permanent, and names what goes."""

import pytest

from support.presets import add_key
from support.users import Admin, allow
from tools.tests.console import situations
from tools.tests.console.actions import DAYS
from tools.tests.console.situations import set_rules, set_versioning

pytestmark = pytest.mark.slow


def save_days(visit, root, before, after):
    set_versioning(root, "Enabled")
    if before:
        set_rules(root, situations.OWN_RULE.replace("2555", before))
    user = visit("docs/")
    user.click("Settings")
    user.type(after)
    user.click("Save")
    return user


def stored_days(root):
    answer = root.on_bucket("GET", "lifecycle")
    return (
        answer.text("Rule/NoncurrentVersionExpiration/NoncurrentDays")
        if answer.status == 200
        else ""
    )


@pytest.mark.parametrize("before", ["30", ""])
def test_fewer_days_need_an_answer(visit, root, before):
    user = save_days(visit, root, before, "3")
    assert "more than 3 days ago will be deleted permanently" in user.dialog()
    user.click("Cancel")
    assert stored_days(root) == before and user.tab.run(f"{DAYS}.value") == "3"
    for _ in ("the form", "the question"):
        user.click("Save")
    assert stored_days(root) == "3" and not user.dialog()


@pytest.mark.parametrize("after", ["100", ""])
def test_more_days_need_no_answer(visit, root, after):
    assert not save_days(visit, root, "30", after).dialog() and stored_days(root) == after


def test_a_bucket_without_versioning_gets_no_days(visit, root):
    user = visit("docs/")
    user.click("Settings")
    user.toggle(0)
    user.type("3")
    user.toggle(0)
    assert user.tab.run(f"{DAYS}.disabled")
    user.click("Save")
    assert stored_days(root) == ""


def test_deleting_a_bucket_names_its_files_and_the_keys_that_stay(visit, root):
    set_versioning(root, "Enabled")
    for key in ("a", "a", "a", "b", "gone"):
        root.put(key).ok()
    root.delete("gone").ok()
    add_key(root, "laptop", buckets=["docs"])
    add_key(root, "camera", buckets=["docs-old"])
    Admin(root).add_user("pattern", allow("GetObject", "do*/*"))
    user = visit("")
    user.act_on("docs", "Delete")
    assert "the bucket docs, with 2 files and 3 previous versions. This cannot" in user.dialog()
    assert "a new bucket of the same name: laptop, pattern." in user.dialog()


def test_a_rename_says_where_the_history_stays_and_clearing_it_says_what_goes(visit, root):
    set_versioning(root, "Enabled")
    for _ in range(3):
        root.put("a").ok()
    user = visit("docs/")
    user.act_on("a", "Rename")
    assert "Previous versions stay under the old name" in user.dialog()
    user.type("b")
    user.click("Rename")
    assert "Previous versions stay under the old name" in user.dock()
    user.click("Deleted files")
    user.tab.see("1 deleted file")
    user.act_on("a", "Delete")
    assert "3 previous versions in total" in user.dialog() and "renamed" in user.dialog()


def new_user(visit, buckets):
    user = visit("")
    for button in ("Users", "Add user"):
        user.click(button)
    for at, text in enumerate(("laptop", buckets)):
        user.tab.write(f"document.querySelectorAll('dialog input')[{at}]", text)
    return user


def test_object_lock_needs_an_answer(visit, root):
    user = new_user(visit, "docs")
    user.tab.run("document.querySelector('dialog select').value = 'append-only-object-lock'")
    user.click("Add")
    assert "enables Object Lock and versioning in docs" in user.dialog()
    user.click("Cancel")
    assert root.on_bucket("GET", "object-lock").status == 404
    for button in ("Add", "Enable"):
        user.click(button)
    assert "Added laptop" in user.dialog() and root.on_bucket("GET", "object-lock").status == 200


def test_a_mistyped_bucket_is_pointed_out_before_it_is_created(visit):
    dialog = new_user(visit, "docs, dcos").dialog()
    assert "No such bucket yet: dcos. It is created, without versioning." in dialog
