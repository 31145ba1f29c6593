"""Previous versions and deleted files in the web console."""

import json
from pathlib import Path
from typing import Any

import pytest

import zs3
from support.browser import Browser, Tab
from tools.tests.console.pages import buttons, object_keys, requests, rows, select_all, settle


@pytest.mark.heavy
def test_a_previous_version_can_be_viewed_restored_and_deleted(
    browser: Browser, versioned: zs3.RunningServer
) -> None:
    s3 = versioned.client()
    for body in (b"first", b"second", b"the third"):
        s3.put_object(Bucket="photos", Key="f/a?.txt", Body=body, ContentType="text/plain")
    s3.put_object(Bucket="photos", Key="f/a?.txt.old", Body=b"another file")
    tab = Tab(browser, versioned.url)
    tab.sign_in("ANN", "first")
    for name in ("photos", "f", "a?.txt", "Versions"):
        tab.click(name)
    tab.see("Versions of a?.txt")
    tab.reload()
    tab.wait("$('list').rows.length === 3")
    assert [name.endswith("(current)") for name in rows(tab)] == [True, False, False]
    assert "9 bytes" in tab.run("$('list').rows[0].innerText")
    tab.press("$('list').rows[2].querySelector('.name')")
    tab.see("first")
    link = tab.run("document.querySelector('dialog a').href")
    assert Tab(browser, link).text() == "first"
    tab.click("Restore")
    tab.wait("$('list').rows.length === 4 && document.activeElement.closest('#list tr') !== null")
    assert s3.get_object(Bucket="photos", Key="f/a?.txt")["Body"].read() == b"first"
    assert "current" in rows(tab)[0]

    for answer, left in (("Cancel", 4), ("Delete", 3)):
        tab.press("$('list').rows[2].querySelector('.name')")
        tab.see("second")
        tab.click("Delete")
        tab.see("This cannot be undone.")
        tab.click(answer)
        if answer == "Delete":
            tab.see("first")  # the viewer goes on
            tab.click("Close")
        tab.wait(f"!document.querySelector('dialog, progress') && $('list').rows.length === {left}")
        found = s3.list_object_versions(Bucket="photos", Prefix="f/a?.txt")["Versions"]
        assert len(found) == left + 1  # with the other file
    assert b"second" not in [
        s3.get_object(Bucket="photos", Key=each["Key"], VersionId=each["VersionId"])["Body"].read()
        for each in found
    ]


@pytest.mark.heavy
@pytest.mark.parametrize(("access", "secret"), [("ANN", "first"), ("WIM", "second")])
def test_admins_and_writers_can_restore_deleted_files(
    browser: Browser, versioned: zs3.RunningServer, access: str, secret: str
) -> None:
    s3, names = versioned.client(), ["<img src=x onerror=alert()>", "f/a", "f/b", "kept"]
    for name in (*names, "f/a"):
        s3.put_object(Bucket="photos", Key=name, Body=name.encode(), ACL="public-read")
    tab = Tab(browser, versioned.url)
    tab.sign_in(access, secret)
    tab.click("photos")
    tab.select("f")
    tab.press("$('list').rows[1].querySelector('input')")
    tab.click("Delete")
    if access == "WIM":
        tab.see("3 files in total\nThis can be undone.")
        tab.click("Delete")
    tab.wait("$('list').rows.length === 1")
    assert object_keys(s3) == ["kept"]
    s3.delete_object(Bucket="photos", Key="f/a")  # a second delete marker
    tab.click("Deleted files")
    tab.see("3 deleted files")
    assert rows(tab) == names[:3]
    select_all(tab)
    assert ("Delete" in buttons(tab)) == (access == "ANN")  # permanently
    tab.press("document.querySelector('#selection [value=Restore]')")
    tab.see("Anyone will be able to read this")
    tab.click("Restore")
    tab.see("No deleted files.")
    tab.wait("document.activeElement === $('path')")
    assert object_keys(s3) == names
    for name in names:
        assert s3.get_object(Bucket="photos", Key=name)["Body"].read() == name.encode()
        assert len(s3.get_object_acl(Bucket="photos", Key=name)["Grants"]) == 2


@pytest.mark.heavy
def test_undo_restores_only_the_files_that_were_just_deleted(
    browser: Browser, versioned: zs3.RunningServer
) -> None:
    s3 = versioned.client()
    for name in ("f/a", "f/b", "deleted before"):
        s3.put_object(Bucket="photos", Key=name)
    s3.delete_object(Bucket="photos", Key="deleted before")
    tab = Tab(browser, versioned.url)
    tab.sign_in("ANN", "first")
    tab.click("photos")
    tab.select("f")
    tab.click("Delete")
    tab.see("Deleted: 2 files in photos/f/ (a, b).")
    assert object_keys(s3) == []
    tab.click("Undo")
    tab.wait("$('list').rows.length === 1")
    assert object_keys(s3) == ["f/a", "f/b"]


@pytest.mark.heavy
def test_deleted_files_can_be_deleted_permanently(
    browser: Browser, versioned: zs3.RunningServer
) -> None:
    """Afterwards, the bucket is empty and can be deleted."""
    s3 = versioned.client()
    for _ in range(2):
        s3.put_object(Bucket="photos", Key="a")
        s3.delete_object(Bucket="photos", Key="a")
    s3.delete_object(Bucket="photos", Key="only a marker")
    s3.put_object(Bucket="photos", Key="folder/")
    s3.delete_object(Bucket="photos", Key="folder/")
    tab = Tab(browser, versioned.url)
    tab.sign_in("ANN", "first")
    tab.click("photos")
    tab.click("Deleted files")
    tab.see("3 deleted files")
    tab.click("folder")
    tab.see("0 bytes")
    assert buttons(tab) == ["Download", "Share", "Restore", "Delete", "Close"]
    tab.click("Close")
    select_all(tab)
    tab.click("Delete")
    tab.see("a\nfolder\nonly a marker\n3 previous versions in total")
    tab.click("Delete")
    tab.see("No deleted files.")
    s3.delete_bucket(Bucket="photos")


@pytest.mark.heavy
def test_lists_of_versions_do_not_depend_on_where_a_page_ends(
    browser: Browser, versioned: zs3.RunningServer
) -> None:
    s3 = versioned.client()
    for key in ("a", "a", "b", "b", "b/c"):
        s3.put_object(Bucket="photos", Key=key, Body=b"12")
        s3.delete_object(Bucket="photos", Key=key)
    s3.put_object(Bucket="photos", Key="a", Body=b"123")
    tab = Tab(browser, versioned.url)
    tab.sign_in("ANN", "first")
    tab.see("photos")
    for kind, folder, found in (
        ("versions", "photos/a", 3),
        ("versions", "photos/b", 2),
        ("history", "photos/", 2),
    ):
        read = [
            tab.run(f"""(async () => {{
            const list = newListing({json.dumps(folder)}, {json.dumps(kind)});
            list.nextPage = {{"max-keys": {size}}};
            await readPage(list);
            await readAllPages(list);
            const find = list.kind === "versions" ? versionsIn : deletedFilesIn;
            return JSON.stringify(find(list));
        }})()""")
            for size in range(1, 13)
        ]
        assert len(set(read)) == 1 and len(json.loads(read[0])) == found


@pytest.mark.heavy
def test_with_versioning_suspended_deleting_and_restoring_ask_first(
    browser: Browser, versioned: zs3.RunningServer
) -> None:
    """A new version permanently replaces a current version that has no version ID."""
    s3, suspended = versioned.client(), {"Status": "Suspended"}
    s3.put_object(Bucket="photos", Key="a", Body=b"old")
    s3.put_bucket_versioning(Bucket="photos", VersioningConfiguration=suspended)
    s3.put_object(Bucket="photos", Key="a", Body=b"new")
    tab = Tab(browser, versioned.url)
    tab.sign_in("ANN", "first")
    for name in ("photos", "a", "Delete"):
        tab.click(name)
    tab.see("1 file in total\nThis cannot be undone.")
    for name in ("Cancel", "a", "Versions"):
        tab.click(name)
    tab.wait("$('list').rows.length === 2")
    for answer, body in (("Cancel", b"new"), ("Replace", b"old")):
        tab.press("$('list').rows[1].querySelector('.name')")
        tab.click("Restore")
        tab.see("Replace?")
        tab.click(answer)
        settle(tab)
        assert s3.get_object(Bucket="photos", Key="a")["Body"].read() == body


@pytest.mark.heavy
def test_an_unversioned_bucket_has_no_buttons_for_versions(tab: Tab, s3: Any) -> None:
    s3.put_object(Bucket="photos", Key="f/a", Body=b"x")
    for name in ("photos", "f", "photos", "f", "Buckets", "photos", "f"):
        tab.click(name)
        tab.see(name)
    tab.wait("$('list').querySelector('bdi').textContent === 'a'")
    tab.press("$('list').querySelector('input')")
    assert buttons(tab) == [
        "Sign out",
        "Upload",
        "Upload folder",
        "New folder",
        "Space",
        "Download",
        "Share",
        "Move",
        "Rename",
        "Delete",
        "Select all",
        "Clear",
    ]
    tab.click("Delete")
    tab.see("a\n1 file in total\nThis cannot be undone.")
    tab.click("Cancel")
    assert "versions" not in str(requests(tab))


@pytest.mark.heavy
def test_a_deletion_uses_the_versioning_state_of_its_own_bucket(
    browser: Browser, versioned: zs3.RunningServer
) -> None:
    """The user opens a versioned bucket while the files to delete are being listed."""
    s3 = versioned.client()
    s3.create_bucket(Bucket="plain")
    s3.put_object(Bucket="plain", Key="f/a")
    tab = Tab(browser, versioned.url)
    tab.sign_in("ANN", "first")
    tab.click("plain")
    tab.select("f")
    tab.run("""void (fetch = (fetch => async (target, options) => {
        if (target.includes("prefix=f%2F")) await new Promise(resolve => goOn = resolve);
        return fetch(target, options);
    })(fetch))""")
    tab.click("Delete")
    tab.wait("typeof goOn === 'function'")
    tab.click("Buckets")
    tab.click("photos")
    tab.see("Deleted files")
    tab.run("goOn()")
    tab.see("This cannot be undone.")


@pytest.mark.slow
def test_a_file_that_was_copied_in_can_be_restored(tab: Tab, s3: Any, data: Path) -> None:
    s3.put_bucket_versioning(Bucket="photos", VersioningConfiguration={"Status": "Enabled"})
    (data / "photos/a").write_text("copied in")
    tab.click("photos")
    tab.select("a")
    for button in ("Delete", "Undo"):
        tab.click(button)
        settle(tab)
    s3.put_object(Bucket="photos", Key="a", Body=b"new")
    for name in ("a", "Versions", "Restore"):
        tab.click(name)
        settle(tab)
    assert s3.get_object(Bucket="photos", Key="a")["Body"].read() == b"copied in"


@pytest.mark.slow
def test_on_a_phone_no_deleted_files_name_breaks_inside_its_extension(phone: Tab, s3: Any) -> None:
    s3.put_bucket_versioning(Bucket="photos", VersioningConfiguration={"Status": "Enabled"})
    for length in range(5, 25):
        s3.put_object(Bucket="photos", Key=f"{'n' * length}.jpeg", Body=bytes(2000))
        s3.delete_object(Bucket="photos", Key=f"{'n' * length}.jpeg")
    phone.click("photos")
    phone.click("Deleted files")
    phone.see("20 deleted files")
    lines = phone.run("""[...$("list").querySelectorAll("bdi")].map((name) => {
        const texts = document.createTreeWalker(name, NodeFilter.SHOW_TEXT);
        while (texts.nextNode());
        const extension = new Range();
        extension.setStart(texts.currentNode, texts.currentNode.length - ".jpeg".length);
        extension.setEnd(texts.currentNode, texts.currentNode.length);
        return extension.getClientRects().length;
    })""")
    assert set(lines) == {1}
