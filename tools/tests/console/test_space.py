"""The page "Space" shows what fills a bucket, and frees only what it names."""

import contextlib
import json
import os
from pathlib import Path

import pytest

import zs3
from support.boto import raw_client
from support.signatures import ADMIN
from support.versions import id_of, versions
from tools.tests.console.pages import SCRIPT, settle
from tools.tests.console.situations import content_md5, set_versioning
from tools.tests.console.visits import Visit

DELETE = "Delete previous versions"
DISCARD = "Discard incomplete uploads"


def click(user, name):
    """Click a button or a link, and wait for the count that may follow."""
    user.tab.click(name)
    settle(user.tab)
    user.tab.wait("!$('space-state').textContent")


def open_space(visit, place="docs/", identity="admin"):
    user = visit(place, identity)
    user.click("Space")
    user.tab.wait("$('space-total').checkVisibility()")
    return user


def stored(root):
    """Return the key and size of each version. A delete marker has the size None."""
    return [(row.key, row.size) for row in versions(root)]


def put_versions(root, key, *sizes, **headers):
    bodies = map(bytes, sizes)
    return [id_of(root.put(key, body, **headers, **content_md5(body)).ok()) for body in bodies]


def begin_upload(root, key, size):
    upload = root.create_upload(key)
    root.put_part(key, upload, 1, bytes(size)).ok()
    return upload


def open_uploads(root):
    return root.on_bucket("GET", "uploads").ok().texts("Upload/Key")


def choose_all(user):
    user.tab.run("document.querySelectorAll('dialog input').forEach(box => box.click())")


@pytest.mark.slow
def test_each_folder_has_a_bar_with_its_three_figures(visit, root):
    set_versioning(root, "Enabled")
    put_versions(root, "big/sub/a", 400, 200)
    begin_upload(root, "big/film", 200)
    put_versions(root, f"{SCRIPT}/gone", 200)
    root.delete(f"{SCRIPT}/gone").ok()
    put_versions(root, "top", 100)
    user = open_space(visit)
    rows = user.tab.run("[...$('space-list').rows].map(row => row.cells[0].innerText.split('\\n'))")
    big = "200 bytes in 1 current file, 400 bytes in 1 previous version, 200 bytes in 1 incomplete"
    assert rows == [
        ["big/", f"{big} upload"],
        [f"{SCRIPT.partition('/')[0]}/", "200 bytes in 1 previous version"],
        ["Files that are in no folder here", "100 bytes in 1 current file"],
    ]
    share = "part => Math.round(8 * part.offsetWidth / bar.offsetWidth)"
    bars = (
        f"[...$('space-list').querySelectorAll('.bar')].map(bar => [...bar.children].map({share}))"
    )
    assert user.tab.run(bars) == [[2, 4, 2], [2], [1]]
    click(user, "big/")
    user.tab.see("sub/")
    user.click("Back")
    assert user.tab.run("location.hash") == "#/docs/big/"


@pytest.mark.slow
def test_an_application_key_sees_the_figures_but_no_button(visit, root):
    set_versioning(root, "Enabled")
    put_versions(root, "a", 10, 20)
    text = open_space(visit, "docs/", "read-write").tab.text()
    assert "10 bytes in 1 previous version" in text and "An admin can" in text
    assert DELETE not in text


@pytest.mark.slow
def test_only_the_previous_versions_of_the_folder_are_deleted(visit, root):
    set_versioning(root, "Enabled")
    for key in "f/a", "f/sub/gone", "f/odd\x01", "f2/a":
        put_versions(root, key, 10, 20)
    root.delete("f/sub/gone").ok()
    user = open_space(visit, "docs/f/")
    click(user, DELETE)
    assert "This deletes 4 previous versions (50 bytes) in docs/f/" in user.dialog()
    assert "no longer restore what was deleted: docs/f/sub/gone." in user.dialog()
    put_versions(root, "f/a", 30)  # the question has not counted the version that this replaces
    click(user, "Delete")
    assert "Deleted: 4 previous versions (50 bytes)." in user.dock()
    assert stored(root) == [
        *[("f/a", 30), ("f/a", 20), ("f/odd\x01", 20), ("f/sub/gone", None)],
        *[("f2/a", 20), ("f2/a", 10)],
    ]
    user.tab.see("20 bytes in 1 previous version")


@pytest.mark.parametrize("others", [0, 1])  # a single version is not sent as a batch
def test_a_version_that_becomes_current_after_the_last_check_stays(visit, root, others):
    set_versioning(root, "Enabled")
    put_versions(root, "a", 10)
    marker = id_of(root.delete("a"))
    put_versions(root, "b", *[1] * others, 2)
    user = open_space(visit)
    click(user, DELETE)

    def undelete():
        root.on_key("DELETE", "a", {"versionId": marker}).ok()

    user.before_request("POST" if others else "DELETE", undelete)
    assert "Not deleted: 1 previous version (10 bytes).\ndocs/a: It has been" in user.dialog()
    assert stored(root) == [("a", 10), ("b", 2)]


@pytest.mark.slow
def test_locked_versions_are_left_out_of_the_count_and_stay(visit, root):
    root.on_bucket("PUT", headers={"x-amz-bucket-object-lock-enabled": "true"}).ok()
    until = {"x_amz_object_lock_retain_until_date": "2099-06-15T12:00:00Z"}
    put_versions(root, "a", 1, x_amz_object_lock_mode="GOVERNANCE", **until)
    put_versions(root, "a", 2, x_amz_object_lock_legal_hold="ON")
    put_versions(root, "a", 4, 8)
    user = open_space(visit)
    click(user, DELETE)
    assert "This deletes 1 previous version (4 bytes)" in user.dialog()
    assert "2 of 3 will be left out.\ndocs/a: Object Lock protects" in user.dialog()
    click(user, "Delete")
    assert stored(root) == [("a", 8), ("a", 2), ("a", 1)]


@pytest.mark.slow
def test_only_uploads_that_have_long_been_idle_are_chosen_by_default(visit, root, docs_server):
    old = begin_upload(root, "f/old", 10)
    for path in Path(docs_server.data_dir, zs3.UPLOADS, "docs", old).iterdir():
        os.utime(path, (0, 0))
    begin_upload(root, "f/new", 20)
    begin_upload(root, "other", 40)
    user = open_space(visit, "docs/f/")
    click(user, DISCARD)
    assert user.dialog().count("It may still be running.") == 1 and "other" not in user.dialog()
    click(user, "Discard")
    assert "Discarded: 1 incomplete upload (10 bytes)." in user.dock()
    assert open_uploads(root) == ["f/new", "other"]


def test_an_upload_that_goes_on_during_the_question_is_not_discarded(visit, root):
    uploads = {key: begin_upload(root, key, 10) for key in ("done", "idle", "running")}
    user = open_space(visit)
    click(user, DISCARD)
    choose_all(user)
    root.put_part("running", uploads["running"], 2, b"more").ok()
    etag = root.put_part("done", uploads["done"], 1, b"all").ok().etag
    root.complete("done", uploads["done"], [(1, etag)]).ok()
    click(user, "Discard")
    assert "Discarded: 1 incomplete upload (10 bytes)." in user.dialog()
    assert "docs/running: It is still running." in user.dialog()
    assert (open_uploads(root), root.keys()) == (["running"], ["done"])


@pytest.fixture
def with_usage(browser, first_tab):
    """Like the fixtures `root` and `visit`, for a server that can enforce quotas."""
    with (
        zs3.start(acl=":".join(ADMIN), bucket="docs", extension="usage,users") as server,
        contextlib.closing(raw_client(server, "docs", ADMIN)) as root,
    ):
        yield root, lambda *arguments: Visit(first_tab, root, *arguments)


def save_quota(user, text):
    user.click("Settings")
    user.tab.write("document.querySelector('dialog [pattern]')", text)
    user.click("Save")


def stored_quota(root):
    return json.loads(root.request("GET", "/_zs3/quota", {"bucket": "docs"}).ok().body)["stored"]


@pytest.mark.slow
def test_settings_set_show_and_remove_a_quota(with_usage):
    root, visit = with_usage
    user = visit("docs/")
    save_quota(user, "10X")
    assert "A quota is a size such as" in user.dialog() and stored_quota(root) is None
    user.click("Cancel")
    save_quota(user, "1.5G")
    assert stored_quota(root) == 1536 * 2**20
    user.click("Settings")
    assert user.tab.run("document.querySelector('dialog [pattern]').value") == "1536 MiB"
    user.tab.run("document.querySelector('dialog [pattern]').value = ''")
    user.click("Save")
    assert stored_quota(root) is None


@pytest.mark.slow
def test_settings_say_what_a_quota_needs(visit):
    user = visit("docs/")
    user.click("Settings")
    assert "To set a quota here, start zs3 with --extension=usage." in user.dialog()


@pytest.mark.slow
def test_an_admin_finds_what_fills_a_quota_and_frees_it(with_usage):
    root, visit = with_usage
    set_versioning(root, "Enabled")
    put_versions(root, "a", 600, 1)
    begin_upload(root, "film", 399)
    figures = "1 byte in 1 current file, 600 bytes in 1 previous version, 399 bytes in 1 incomplete"
    user = visit("")
    user.tab.see(figures)
    user.click("Status")
    user.tab.see(figures)
    user.tab.see("Most of it is previous versions, which never expire.")
    user = visit("docs/")
    save_quota(user, "1000")
    user.upload("new")
    assert "600 bytes in 1 noncurrent version" in user.dialog() and "Space" in user.dialog()
    user.click("Close")
    click(user, "Space")
    user.tab.see("1,000 bytes of a quota of 1,000 bytes")
    for button in DELETE, "Delete", DISCARD:
        click(user, button)
    choose_all(user)
    click(user, "Discard")
    user.tab.see("1 byte of a quota of 1,000 bytes")
    user.click("Back")
    user.upload("new")
    assert root.keys() == ["a", "new"]
