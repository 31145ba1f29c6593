"""An error names its real cause: corruption, a lock, a newer file, or a proxy."""

import os
from pathlib import Path

import pytest

from support.corruption import flip_bit
from tools.tests.console.samples import PDF, PIXEL, silence
from tools.tests.console.situations import content_md5, set_versioning

pytestmark = pytest.mark.slow

CORRUPTED = "The object's file is corrupted: its content does not match its checksum"
MiB = 2**20
# As on a busy machine, a download breaks off before the page has read any of it.
READ_LATE = """void (fetch = (fetch => async (target, options) => {
    const response = await fetch(target, options);
    const pull = async (stream) => stream.enqueue(await response.bytes());
    const isDownload = target.includes("X-Amz-Signature") && response.status === 200;
    return isDownload ? new Response(new ReadableStream({ pull }), response) : response;
})(fetch))"""


def corrupt(server, key, offset=0):
    flip_bit(Path(server.data_dir, "docs", key), offset)


@pytest.mark.parametrize("selected", ["a", "a other"], ids=["alone", "archive"])
@pytest.mark.parametrize("size", [9, 3 * MiB], ids=["rejected", "broken off"])
def test_the_download_of_a_corrupted_file_is_no_success(visit, root, docs_server, size, selected):
    root.put("a", os.urandom(size)).ok()
    root.put("other").ok()
    corrupt(docs_server, "a")
    user = visit("docs/")
    user.act_on(selected, "Download")
    assert f"docs/a: {CORRUPTED}" in user.dialog() and not user.dock()
    assert "`" not in user.dialog() and "--repair" not in user.dialog()


@pytest.mark.parametrize("is_read_late", [False, True])
def test_a_corrupted_part_is_named_as_the_cause_too(visit, root, docs_server, is_read_late):
    root.multipart("a", [os.urandom(5 * MiB) for _ in range(3)]).ok()
    corrupt(docs_server, "a", 7 * MiB)
    user = visit("docs/")
    if is_read_late:
        user.tab.run(READ_LATE)
    user.act_on("a", "Download")
    assert f"docs/a: {CORRUPTED}" in user.dialog()


def test_a_download_that_is_left_to_the_browser_claims_no_outcome(visit, root, docs_server):
    """The list only claims the size."""
    for key in "ab":
        root.put(key, b"content").ok()
    corrupt(docs_server, "b")
    user = visit("docs/")
    user.tab.run("view.shown.forEach(file => file.size = 2 ** 30)")
    user.act_on("a", "Download")
    assert "Started downloading: docs/a. Your browser's downloads show the outcome." in user.dock()
    user.click("Clear")
    user.act_on("b", "Download")
    assert f"docs/b: {CORRUPTED}" in user.dialog()


def test_each_preview_of_a_corrupted_file_names_the_cause(visit, root, docs_server):
    files = {"a.gif": PIXEL, "a.pdf": PDF, "a.txt": b"text", "a.wav": silence()}
    for name, content in files.items():
        root.put(name, content).ok()
        corrupt(docs_server, name)
    tab = visit("docs/").tab
    for name in files:
        tab.click(name)
        tab.see(CORRUPTED)
        tab.click("Close")


def undo_earlier_deletion(user):
    user.tab.press("$('earlier-count')")
    user.click("Undo")
    return user.dialog()


def test_undo_after_an_own_upload_names_the_newer_file(visit, root):
    set_versioning(root, "Enabled")
    root.put("a", b"old").ok()
    user = visit("docs/")
    user.act_on("a", "Delete")
    user.upload("a")
    assert "docs/a: A newer file has its name." in undo_earlier_deletion(user)


def test_undo_after_an_own_permanent_deletion_says_so(visit, root):
    set_versioning(root, "Enabled")
    root.put("a").ok()
    user = visit("docs/")
    user.act_on("a", "Delete")
    user.click("Deleted files")
    user.act_on("a", "Delete")
    user.click("Delete")
    assert "Deleted: 1 previous version of docs/a." in user.dock()
    assert "docs/a: It has been deleted permanently." in undo_earlier_deletion(user)


def test_a_name_that_is_taken_after_the_check_is_named(visit, root):
    root.put("a").ok()
    user = visit("docs/")
    user.act_on("a", "Rename")
    user.type("b")
    user.before_request("PUT", lambda: root.put("b", b"other").ok())
    assert "docs/a: docs/b already exists." in user.dialog()


def test_versions_marks_locks_and_a_refusal_says_which_and_until_when(visit, root):
    root.on_bucket("PUT", headers={"x-amz-bucket-object-lock-enabled": "true"}).ok()
    retention = {"mode": "GOVERNANCE", "retain-until-date": "2099-06-15T12:00:00Z"}
    for lock in ({}, retention, {"legal-hold": "ON"}):
        headers = {f"x-amz-object-lock-{name}": value for name, value in lock.items()}
        root.on_key("PUT", "a", "", b"x", headers | content_md5(b"x")).ok()
    user = visit("docs/a?versions")
    user.tab.see("Locked: retention in governance mode until Jun 1")
    held, retained, free = user.tab.run("[...$('list').rows].map(row => row.innerText)")
    assert "Locked: a legal hold" in held and "2099" in retained and "Locked" not in free
    label = user.tab.run("view.shown[1].label")
    user.act_on(1, "Delete")
    assert f"protects the version of {label}, with retention in governance mode" in user.dialog()
    assert "2099" in user.dialog()


def test_a_denial_is_a_sentence_of_its_own(visit):
    assert "Access Denied. The list is incomplete." in visit("cache/", "read-write").tab.text()


@pytest.mark.parametrize("page", ["Status", "Users"])
def test_a_proxy_that_blocks_the_status_is_named(visit_by_proxy, proxy, page):
    tab = visit_by_proxy("").tab
    proxy.add("deny", "/_zs3/")
    tab.click(page)
    tab.see("Forbidden. A proxy has responded in place of zs3. Let it pass /_zs3/status.")


@pytest.mark.parametrize("action", ["Delete", "Share", "Download"])
def test_an_action_that_cannot_reach_the_server_is_named(visit_by_proxy, proxy, root, action):
    root.put("f/a").ok()
    user = visit_by_proxy("docs/")
    proxy.add("cut")
    user.act_on("f", action)
    assert f"{action} docs/f/: The server is not responding." in user.dialog()


def test_an_undo_that_cannot_reach_the_server_is_named_and_offered_again(
    visit_by_proxy, proxy, root
):
    set_versioning(root, "Enabled")
    root.put("a").ok()
    user = visit_by_proxy("docs/")
    user.act_on("a", "Delete")
    proxy.add("cut", "versioning")
    user.click("Undo")
    assert "Undo the change to docs/a: The server is not responding." in user.dialog()
    user.click("Close")
    assert user.dock().splitlines() == ["You can undo the change to docs/a.", "Undo", "Dismiss"]
