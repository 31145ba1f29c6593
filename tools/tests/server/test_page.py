"""The web page: which requests get it, and what it does in headless Chromium."""

from __future__ import annotations

import base64
import contextlib
import hashlib
import http.client
import json
import os
import re
import shutil
import time
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import zs3
from support.browser import Browser, Tab, running_chromium
from support.servers import wait_until

BROWSER = {"Accept": "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8"}
SCRIPT = "<script>document.title='run'</script>"
PIXEL = (  # a GIF
    b"GIF89a\1\0\1\0\x80\0\0\0\0\0\xff\xff\xff!\xf9\4\1\0\0\0\0,\0\0\0\0\1\0\1\0\0\2\2D\1\0;"
)
SMALL_JPEG = (  # 4 x 2 pixels
    "/9j/2wBDAFA3PEY8MlBGQUZaVVBfeMiCeG5uePWvuZHI////////////////////////////////////////////"
    "////////2wBDAVVaWnhpeOuCguv/////////////////////////////////////////////////////////////"
    "////////////wAARCAACAAQDASIAAhEBAxEB/8QAFQABAQAAAAAAAAAAAAAAAAAAAAP/xAAUEAEAAAAAAAAAAAAA"
    "AAAAAAAA/8QAFQEBAQAAAAAAAAAAAAAAAAAAAgT/xAAUEQEAAAAAAAAAAAAAAAAAAAAA/9oADAMBAAIRAxEAPwCQ"
    "AKH/2Q=="
)


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The data folder of `server`."""
    folder = tmp_path_factory.mktemp("page")
    yield folder
    shutil.rmtree(folder)


@pytest.fixture(scope="module")
def server(data: Path) -> Iterator[zs3.RunningServer]:
    with zs3.start(bucket="photos", data_dir=data) as running:
        yield running


@pytest.fixture(scope="module")
def chromium(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with running_chromium(tmp_path_factory.mktemp("profile")) as browser:
        yield browser


@pytest.fixture(scope="module")
def first_tab(chromium: Browser, server: zs3.RunningServer) -> Tab:
    return Tab(chromium, server.url)


@pytest.fixture
def browser(chromium: Browser) -> Iterator[Browser]:
    """Chromium, whose console has no message after the test but for responses with an error."""
    chromium.events.clear()
    yield chromium
    messages = [
        event["params"]
        for event in chromium.events
        if event["method"] in ("Runtime.consoleAPICalled", "Runtime.exceptionThrown")
        or (event["method"] == "Log.entryAdded" and event["params"]["entry"]["source"] != "network")
    ]
    assert not messages


@pytest.fixture
def s3(server: zs3.RunningServer) -> Any:
    """A boto3 client; the bucket `photos` is empty."""
    server.reset()
    return server.client()


@pytest.fixture
def tab(browser: Browser, first_tab: Tab, s3: Any) -> Tab:
    """The page after signing in."""
    first_tab.run("sessionStorage.clear(); history.replaceState(null, '', '/')")
    first_tab.reload()
    first_tab.sign_in()
    first_tab.see("photos")
    return first_tab


@pytest.fixture
def phone(tab: Tab) -> Iterator[Tab]:
    """The same on a phone: the window is narrow, and fingers tap."""
    screen = {"width": 390, "height": 760, "deviceScaleFactor": 1, "mobile": True}
    tab.call("Emulation.setDeviceMetricsOverride", **screen)
    tab.call("Emulation.setTouchEmulationEnabled", enabled=True)
    tab.is_phone = True
    tab.reload()
    tab.see("photos")
    yield tab
    tab.is_phone = False
    tab.call("Emulation.setTouchEmulationEnabled", enabled=False)
    tab.call("Emulation.clearDeviceMetricsOverride")


def keys(s3: Any) -> list[str]:
    return [each["Key"] for each in s3.list_objects_v2(Bucket="photos").get("Contents", ())]


def requests(tab: Tab) -> list[str]:
    """The last requests as the page lists them, the newest first."""
    return list(tab.run("[...$('request')].map(option => option.text)"))


def test_a_dropped_folder_is_uploaded_with_all_its_files(tab: Tab, s3: Any, tmp_path: Path) -> None:
    names = ["trip/a.txt", "trip/b c/é.txt", *(f"trip/many/{number}" for number in range(101))]
    for name in names:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(name)
    tab.click("photos")
    tab.see("Drop files")
    tab.drop(tmp_path / "trip")
    tab.wait("document.querySelector('#list .folder') !== null")  # the list after the upload
    assert sorted(keys(s3)) == sorted(names)
    assert s3.get_object(Bucket="photos", Key=names[1])["Body"].read().decode() == names[1]


def test_one_failed_file_does_not_end_an_upload(tab: Tab, s3: Any) -> None:
    names = [*map(str, range(20)), "x" * 1025, *map(str, range(20, 40))]
    tab.click("photos")
    tab.see("Drop files to upload them.")
    tab.run(f"void upload({json.dumps(names)}.map(name => [name, new File([name], name)]))")
    tab.see("Uploading: 1 of 41 failed.")
    tab.see("x: Your key is too long")
    tab.click("Close")
    tab.see("39")
    assert sorted(keys(s3)) == sorted(set(names) - {"x" * 1025})


@pytest.mark.slow
def test_a_part_that_fails_is_sent_again(tab: Tab, s3: Any, tmp_path: Path) -> None:
    file = tmp_path / f"20 MB {SCRIPT.replace('/', '')} %2F é+&#?.bin"
    body = os.urandom(2**20) * 20
    file.write_bytes(body)
    tab.click("photos")
    tab.see("Drop files to upload them.")
    tab.run("""void (fetch = (fetch => (target, options) => {
        const hasFailed = [...$("request")].some(({request}) => !request.answer.status);
        const fails = target.includes("partNumber=2") && !hasFailed;
        return fails ? Promise.reject(TypeError()) : fetch(target, options);
    })(fetch))""")
    tab.drop(file)
    shares = {tab.wait("document.querySelector('progress')?.value")}
    while (share := tab.run("document.querySelector('progress')?.value")) is not None:
        shares.add(share)
    assert len(shares) > 1 and max(shares) <= 1
    tab.see(file.name)
    tab.see("21 MB")
    assert sum("partNumber=2" in request for request in requests(tab)) == 2
    stored = s3.get_object(Bucket="photos", Key=file.name)
    assert stored["Body"].read() == body and stored["ETag"].endswith('-3"')


def test_a_cancelled_upload_leaves_no_parts(tab: Tab, s3: Any) -> None:
    tab.click("photos")
    tab.see("Drop files")
    speed = {"offline": False, "latency": 0, "downloadThroughput": -1}
    tab.call("Network.emulateNetworkConditions", uploadThroughput=8e6, **speed)
    tab.run("void upload([['large', new File([new Uint8Array(2 * PART_BYTES)], 'large')]])")
    tab.wait("$('request')[0].text.endsWith('?uploads=')")
    tab.click("Cancel")
    tab.call("Network.emulateNetworkConditions", uploadThroughput=-1, **speed)
    wait_until(lambda: "Uploads" not in s3.list_multipart_uploads(Bucket="photos"))
    assert keys(s3) == []
    assert not tab.run("Boolean(document.querySelector('dialog'))")


def test_an_upload_asks_before_it_replaces(tab: Tab, s3: Any, tmp_path: Path) -> None:
    for name in ("a", "b"):
        (tmp_path / name).write_bytes(b"new")
    s3.put_object(Bucket="photos", Key="a", Body=b"old")
    tab.click("photos")
    for answer, body, left in (
        ("Cancel", b"old", ["a"]),
        ("Skip", b"old", ["a", "b"]),
        ("Replace", b"new", ["a", "b"]),
    ):
        tab.see("3 bytes")
        tab.drop(tmp_path / "a", tmp_path / "b")
        tab.see("Replace?")
        tab.click(answer)
        tab.wait("!document.querySelector('dialog, progress')")
        assert s3.get_object(Bucket="photos", Key="a")["Body"].read() == body
        assert keys(s3) == left


def test_an_upload_never_replaces_an_object_that_the_list_lacks(tab: Tab, s3: Any) -> None:
    tab.click("photos")
    tab.see("Drop files")
    s3.put_object(Bucket="photos", Key="a", Body=b"old")
    tab.run("void upload([['a', new File(['new'], 'a')]])")
    tab.see("photos/a: That name already exists.")
    tab.click("Close")
    assert s3.get_object(Bucket="photos", Key="a")["Body"].read() == b"old"


@pytest.mark.slow
def test_long_lists_filter_and_order(tab: Tab, s3: Any, data: Path) -> None:
    (data / "photos/a b").mkdir(parents=True)
    for number in range(505):
        (data / f"photos/a b/{number:03}").touch()
    (data / "photos/a b/503").write_text("large")
    tab.click("photos")
    tab.click("a b")
    for last in ("499", "504"):
        tab.see(last)
        assert tab.run("$('list').rows.length") == int(last) + 1
        tab.run("$('more').scrollIntoView()")
    assert "Show more" not in tab.text()
    tab.run("$('order').value = 'size'; void $('order').onchange()")
    tab.wait("$('list').rows[0].innerText.includes('503')")
    tab.write("$('filter')", "50")
    tab.wait("$('list').rows.length === 10")  # from 050 to 504
    tab.run("$('order').value = $('filter').value = ''; history.back()")
    tab.select("a b")
    tab.click("Delete")
    tab.see("a b\n505 in total")
    tab.click("Delete")
    tab.see("Nothing here yet")
    assert keys(s3) == []


@pytest.mark.slow
def test_the_order_holds_for_the_next_folder(tab: Tab, data: Path) -> None:
    """Although its first row is on the second page."""
    (data / "photos/f").mkdir()
    for number in range(1001):
        (data / f"photos/f/{number:04}").touch()
    (data / "photos/f/1000").write_text("large")
    tab.click("photos")
    tab.run("$('order').value = 'size'; void $('order').onchange()")
    tab.click("f")
    tab.wait("$('list').rows[0]?.innerText.includes('1000')")
    tab.run("$('order').value = ''")


@pytest.mark.slow
def test_folders_are_created_and_renamed(tab: Tab, s3: Any) -> None:
    s3.put_object(Bucket="photos", Key="old/a", Body=b"x", ACL="public-read")
    tab.click("photos")
    tab.click("New folder")
    tab.answer("new", "New folder")
    tab.see("Nothing here yet")
    tab.click("photos")
    tab.select("old")
    tab.click("Rename")
    tab.answer("b c", "Rename")
    tab.select("b c")
    tab.click("Move")
    tab.click("new")
    tab.see("Nothing here yet")
    tab.click("Move here")
    tab.see("b c")
    tab.wait("!document.querySelector('dialog, progress')")
    assert keys(s3) == ["new/", "new/b c/a"]
    assert len(s3.get_object_acl(Bucket="photos", Key="new/b c/a")["Grants"]) == 2


def test_buckets_are_created_and_deleted(tab: Tab, s3: Any) -> None:
    tab.click("New bucket")
    for name in ("a/b", "Fotos", "my photos", "-a"):
        tab.answer(name, "New bucket")
        assert tab.run("document.querySelector('dialog input:invalid').value") == name
    tab.press("document.querySelectorAll('dialog [type=checkbox]')[1]")
    tab.answer("new", "New bucket")
    tab.see("Nothing here yet")
    assert s3.get_bucket_versioning(Bucket="new")["Status"] == "Enabled"
    assert len(s3.get_bucket_acl(Bucket="new")["Grants"]) == 2
    for _ in range(2):
        s3.put_object(Bucket="new", Key="k")
    tab.click("Buckets")
    tab.wait("$('list').rows.length === 2")
    tab.press("$('list').querySelector('input')")
    for button in ("Cancel", "Delete"):
        tab.click("Delete")
        tab.see("new\n2 in total\nThis cannot be undone.\nTo confirm, type new")
        tab.answer("photos", "Delete")
        assert tab.run("document.querySelector('dialog input:invalid') !== null")
        tab.answer("new", button)
    tab.wait("$('list').rows.length === 1")
    assert [bucket["Name"] for bucket in s3.list_buckets()["Buckets"]] == ["photos"]


def test_previews_never_run_scripts(tab: Tab, s3: Any) -> None:
    svg = f"<svg xmlns='http://www.w3.org/2000/svg' onload=\"document.title='run'\">{SCRIPT}</svg>"
    for key, kind, body, shown in (
        ("a.html", "text/html", SCRIPT, "pre"),
        ("a.svg", "image/svg+xml", svg, "img"),
        ("a.gif", "image/gif", PIXEL, "img"),
        ("b.gif", "", PIXEL, "img"),
        ("binary", "text/plain", b"\0\1", ""),
        ("é.md", "", "é" * 40_000, "pre"),
        ("empty", "image/png", b"", ""),
    ):
        s3.put_object(
            Bucket="photos", Key=key, Body=body, ContentType=kind, Metadata={"note": SCRIPT}
        )
        tab.run("location.hash = ''")
        tab.click("photos")
        tab.click(key)
        tab.wait("document.querySelector('dialog details') !== null")
        details = tab.run("document.querySelector('dialog details').textContent")
        assert f"x-amz-meta-note: {SCRIPT}" in details
        if shown == "pre":
            assert tab.run("document.querySelector('dialog pre').textContent")[:99] == body[:99]
        elif shown:
            tab.wait("document.querySelector('dialog img').complete")
            assert tab.run("document.querySelector('dialog img').naturalWidth") > 0
        else:
            tab.see("No preview.")
        tab.key("Escape")
        tab.wait("!document.querySelector('dialog')")
    assert tab.run("document.title") == "zs3"


def test_a_link_can_be_opened_in_another_session(tab: Tab, browser: Browser, s3: Any) -> None:
    s3.put_object(Bucket="photos", Key="f/a b*('é').txt", Body=b"for all", ContentType="text/plain")
    tab.click("photos")
    tab.click("f")
    for seconds in (3600, 604800):
        tab.click("a b*('é').txt")
        tab.click("Share")
        tab.see("Only this machine can open 127.0.0.1")
        tab.run(f"document.querySelector('dialog select').value = {seconds}")
        tab.run("document.querySelector('dialog select').onchange()")
        tab.click("Copy")
        tab.see("Copied")
        link = tab.run("document.querySelector('dialog textarea').value")
        assert f"X-Amz-Expires={seconds}&" in link and "minioadmin" not in link.partition("?")[0]
        tab.click("Close")
    assert Tab(browser, link).text() == "for all"


def test_an_object_is_downloaded(tab: Tab, s3: Any, tmp_path: Path) -> None:
    s3.put_object(Bucket="photos", Key="f/é & 1.html", Body=SCRIPT, ContentType="text/html")
    for name in ("photos", "f", "é & 1.html"):
        tab.click(name)
    (path,) = tab.download(tmp_path / "saved")
    assert (path.name, path.read_text()) == ("é & 1.html", SCRIPT)
    tab.see("f")  # the page stays


def test_a_folder_is_downloaded_as_an_archive(tab: Tab, s3: Any, tmp_path: Path) -> None:
    files = {"trip/é 1.jpg": os.urandom(300_000), "trip/a/b.txt": b"b" * 99, "trip/empty": b""}
    for key, body in (files | {"trip/folder/": b"", "other": b"x"}).items():
        s3.put_object(Bucket="photos", Key=key, Body=body)
    tab.click("photos")
    for chosen, name, more in (("trip", "trip.zip", {}), ("other", "photos.zip", {"other": b"x"})):
        tab.select(chosen)
        (path,) = tab.download(tmp_path / chosen)
        with zipfile.ZipFile(path) as archive:
            assert {each: archive.read(each) for each in archive.namelist()} == files | more
            date = time.mktime((*archive.getinfo("trip/empty").date_time, 0, 0, -1))
        assert path.name == name and 0 <= time.time() - date < 300


@pytest.mark.slow
@pytest.mark.parametrize(("size", "names"), [(2**31 - 1, ["f.zip"]), (2**31, ["a", "b"])])
def test_files_that_are_too_large_for_an_archive_are_downloaded_one_by_one(
    tab: Tab, s3: Any, tmp_path: Path, size: int, names: list[str]
) -> None:
    """The list only claims this size."""
    for key in ("f/a", "f/b"):
        s3.put_object(Bucket="photos", Key=key, Body=b"x")
    tab.click("photos")
    tab.click("f")
    select_all(tab)
    tab.run(f"shown[0].size = {size}")
    assert [path.name for path in tab.download(tmp_path / "saved", len(names))] == names


def test_an_object_is_deleted_after_a_question(tab: Tab, s3: Any) -> None:
    s3.put_object(Bucket="photos", Key=SCRIPT, Body=b"x")
    tab.click("photos")
    tab.click(SCRIPT.partition("/")[0])
    for answer, left in (("Cancel", [SCRIPT]), ("Delete", [])):
        tab.click(SCRIPT.partition("/")[2])
        tab.see("1 byte,")
        tab.click("Delete")
        tab.see("Delete?")
        tab.click(answer)
        tab.see("Nothing here yet" if answer == "Delete" else "script>")
        assert keys(s3) == left


def test_a_double_click_opens_one_dialog(tab: Tab, s3: Any) -> None:
    s3.put_object(Bucket="photos", Key="f/a", Body=b"x")
    tab.click("photos")
    tab.select("f")
    place = tab.place("document.querySelector('[value=Delete]')")
    for count in (1, 2):
        tab.press_at(place, count=count)
    tab.see("Delete?")
    tab.wait("!document.querySelector('progress')")
    assert tab.run("document.querySelectorAll('dialog').length") == 1


def test_keyboard_alone(tab: Tab, s3: Any) -> None:
    s3.put_object(Bucket="photos", Key="a.txt", Body=b"hello")
    for name in ("photos", "a.txt"):
        tab.see(name)
        while tab.run("document.activeElement.textContent") != name:
            tab.key("Tab")
        tab.key("Enter", "\r")
    tab.see("hello")
    tab.key("Escape")
    tab.wait("!document.querySelector('dialog')")
    assert tab.run("document.activeElement.textContent") == "a.txt"


def buttons(tab: Tab) -> list[str]:
    """The visible buttons of the dialog if there is one, otherwise of the page without the list."""
    return list(
        tab.run("""(() => {
        const all = (document.querySelector("dialog") ?? document).querySelectorAll("button");
        return [...all].filter(each => each.offsetParent)
            .filter(each => each.id !== "open-status") // it appears later; see test_status_page.py
            .filter(each => !each.closest("#list") && each.className !== "turn")
            .map(each => each.textContent);
    })()""")
    )


def rows(tab: Tab) -> list[str]:
    """The names in the list."""
    return list(tab.run("[...$('list').querySelectorAll('bdi')].map(name => name.textContent)"))


def select_all(tab: Tab) -> None:
    tab.wait("$('folder').ariaBusy === 'false'")
    tab.wait("$('list').rows.length > 0")
    tab.press("$('list').querySelector('input')")
    tab.click("Select all")


@pytest.fixture
def versions() -> Iterator[zs3.RunningServer]:
    """A server whose bucket `photos` keeps versions, with a key of each role."""
    acl = "admin:ANN:first,writer:WIM:second,reader:BOB:third"
    with zs3.start(acl=acl, bucket="photos") as server:
        enabled = {"Status": "Enabled"}
        server.client().put_bucket_versioning(Bucket="photos", VersioningConfiguration=enabled)
        yield server


@pytest.mark.slow
def test_an_old_version_is_shown_and_brought_back(
    browser: Browser, versions: zs3.RunningServer
) -> None:
    s3 = versions.client()
    for body in (b"first", b"second", b"the third"):
        s3.put_object(Bucket="photos", Key="f/a?.txt", Body=body, ContentType="text/plain")
    s3.put_object(Bucket="photos", Key="f/a?.txt.old", Body=b"another file")
    tab = Tab(browser, versions.url)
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


@pytest.mark.slow
@pytest.mark.parametrize(("access", "secret"), [("ANN", "first"), ("WIM", "second")])
def test_deletions_are_undone(
    browser: Browser, versions: zs3.RunningServer, access: str, secret: str
) -> None:
    s3, names = versions.client(), ["<img src=x onerror=alert()>", "f/a", "f/b", "kept"]
    for name in (*names, "f/a"):
        s3.put_object(Bucket="photos", Key=name, Body=name.encode(), ACL="public-read")
    tab = Tab(browser, versions.url)
    tab.sign_in(access, secret)
    tab.click("photos")
    tab.select("f")
    tab.press("$('list').rows[1].querySelector('input')")
    tab.click("Delete")
    if access == "WIM":
        tab.see("3 in total\nThis can be undone.")
        tab.click("Delete")
    tab.wait("$('list').rows.length === 1")
    assert keys(s3) == ["kept"]
    s3.delete_object(Bucket="photos", Key="f/a")  # a second delete marker
    tab.click("Deleted files")
    tab.see("Deleted files: 3")
    assert rows(tab) == names[:3]
    select_all(tab)
    assert ("Delete" in buttons(tab)) == (access == "ANN")  # for good
    tab.press("document.querySelector('#chosen [value=Restore]')")
    tab.see("Deleted files: 0")
    tab.wait("document.activeElement === $('path')")
    assert keys(s3) == names
    for name in names:
        assert s3.get_object(Bucket="photos", Key=name)["Body"].read() == name.encode()
        assert len(s3.get_object_acl(Bucket="photos", Key=name)["Grants"]) == 2


def test_deleted_files_are_deleted_for_good(browser: Browser, versions: zs3.RunningServer) -> None:
    """Then nothing is left that keeps the bucket from being deleted."""
    s3 = versions.client()
    for _ in range(2):
        s3.put_object(Bucket="photos", Key="a")
        s3.delete_object(Bucket="photos", Key="a")
    s3.delete_object(Bucket="photos", Key="only a marker")
    s3.put_object(Bucket="photos", Key="folder/")
    s3.delete_object(Bucket="photos", Key="folder/")
    tab = Tab(browser, versions.url)
    tab.sign_in("ANN", "first")
    tab.click("photos")
    tab.click("Deleted files")
    tab.see("Deleted files: 3")
    tab.click("folder")
    tab.see("0 bytes")
    assert buttons(tab) == ["Download", "Share", "Restore", "Delete", "Close"]
    tab.click("Close")
    select_all(tab)
    tab.click("Delete")
    tab.see("a\nfolder\nonly a marker\n3 in total")
    tab.click("Delete")
    tab.see("Deleted files: 0")
    s3.delete_bucket(Bucket="photos")


@pytest.mark.slow
def test_pages_of_versions(browser: Browser, versions: zs3.RunningServer) -> None:
    """Wherever the first page ends, the lists are the same."""
    s3 = versions.client()
    for key in ("a", "a", "b", "b", "b/c"):
        s3.put_object(Bucket="photos", Key=key, Body=b"12")
        s3.delete_object(Bucket="photos", Key=key)
    s3.put_object(Bucket="photos", Key="a", Body=b"123")
    tab = Tab(browser, versions.url)
    tab.sign_in("ANN", "first")
    tab.see("photos")
    for kind, folder, found in (
        ("versions", "photos/a", 3),
        ("versions", "photos/b", 2),
        ("deleted", "photos/", 2),
    ):
        read = [
            tab.run(f"""(async () => {{
            const list = listing({json.dumps(folder)}, {json.dumps(kind)});
            list.next = {{"max-keys": {size}}};
            await readPage(list);
            await readAll(list);
            return JSON.stringify(historyOf(list));
        }})()""")
            for size in range(1, 13)
        ]
        assert len(set(read)) == 1 and len(json.loads(read[0])) == found


@pytest.mark.slow
def test_suspended_versions_promise_nothing(browser: Browser, versions: zs3.RunningServer) -> None:
    """A new version replaces the current one for good, if that has no version id."""
    s3, suspended = versions.client(), {"Status": "Suspended"}
    s3.put_object(Bucket="photos", Key="a", Body=b"old")
    s3.put_bucket_versioning(Bucket="photos", VersioningConfiguration=suspended)
    s3.put_object(Bucket="photos", Key="a", Body=b"new")
    tab = Tab(browser, versions.url)
    tab.sign_in("ANN", "first")
    for name in ("photos", "a", "Delete"):
        tab.click(name)
    tab.see("1 in total\nThis cannot be undone.")
    for name in ("Cancel", "a", "Versions"):
        tab.click(name)
    tab.wait("$('list').rows.length === 2")
    for answer, body in (("Cancel", b"new"), ("Replace", b"old")):
        tab.press("$('list').rows[1].querySelector('.name')")
        tab.click("Restore")
        tab.see("Replace?")
        tab.click(answer)
        tab.wait("!document.querySelector('dialog, progress')")
        assert s3.get_object(Bucket="photos", Key="a")["Body"].read() == body


def test_a_bucket_without_versions_has_no_buttons_for_them(tab: Tab, s3: Any) -> None:
    """And costs one more request, when it is opened first."""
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
        "Download",
        "Share",
        "Move",
        "Rename",
        "Delete",
        "Select all",
        "Clear",
    ]
    tab.click("Delete")
    tab.see("a\n1 in total\nThis cannot be undone.")
    tab.click("Cancel")
    sent = str(requests(tab))
    assert sent.count("?versioning=") == 1 and "versions" not in sent


@pytest.mark.slow
def test_each_role_sees_only_buttons_that_work(
    browser: Browser, versions: zs3.RunningServer
) -> None:
    s3 = versions.client()
    for key in ("a", "a", "deleted"):
        s3.put_object(Bucket="photos", Key=key, Body=b"x")
    s3.delete_object(Bucket="photos", Key="deleted")
    new = ["Upload", "Upload folder", "New folder", "Deleted files"]
    for access, secret, at_root, in_folder, of_file, of_version, of_deleted in (
        (
            "ANN",
            "first",
            ["New bucket"],
            [*new, "Settings"],
            ["Move", "Rename", "Versions", "Delete"],
            ["Restore", "Delete"],
            ["Versions", "Restore", "Delete"],
        ),
        (
            "WIM",
            "second",
            [],
            new,
            ["Move", "Rename", "Versions", "Delete"],
            ["Restore"],
            ["Versions", "Restore"],
        ),
        ("BOB", "third", [], ["Deleted files"], ["Versions"], [], ["Versions"]),
    ):
        tab = Tab(browser, versions.url)
        tab.sign_in(access, secret)
        tab.see("photos")
        assert buttons(tab) == ["Sign out", *at_root]
        tab.click("photos")
        tab.see("Deleted files")
        assert buttons(tab) == ["Sign out", *in_folder]
        tab.click("a")
        tab.see("Close")
        assert buttons(tab) == ["Download", "Share", *of_file, "Close"]
        tab.click("Versions")
        tab.wait("$('list').rows.length === 2")
        tab.press("$('list').rows[1].querySelector('.name')")
        assert buttons(tab) == ["Download", "Share", *of_version, "Close"]
        tab.click("Close")
        tab.click("photos")
        tab.click("Deleted files")
        tab.click("deleted")
        assert buttons(tab) == ["Download", "Share", *of_deleted, "Close"]


def steps(tab: Tab) -> dict[str, str]:
    """The texts that the page shows about the last request."""
    tab.run("location.hash = '#signing'")
    tab.wait("$('sent').textContent && $('signing').offsetParent !== null")
    return dict(tab.run("[...document.querySelectorAll('pre')].map(e => [e.id, e.textContent])"))


def test_each_step_of_a_signature_is_shown(tab: Tab, server: zs3.RunningServer) -> None:
    shown = steps(tab)
    canonical, text = shown["canonicalRequest"][:-1], shown["stringToSign"]
    lines = canonical.split("\n")
    assert lines[:3] == ["GET", "/", "prefix="] and lines[3] == f"host:{page_host(server)}"
    _, date, scope, digest = text.split("\n")
    assert digest == hashlib.sha256(canonical.encode()).hexdigest()
    key = zs3.signing_key("minioadmin", date[:8], scope.split("/")[1])
    assert shown["signingKeys"].endswith(f'HMAC(key 3, "aws4_request") = {key.hex()}')
    assert shown["signature"] == zs3.signature(key, text)
    assert f"Signature={shown['signature']}" in shown["sent"]
    assert shown["received"].startswith("200\n") and "<Name>photos</Name>" in shown["received"]
    colors = tab.run("""[...document.querySelectorAll("pre span")]
        .map(({textContent, style}) => [textContent, style.background])""")
    assert len(set(map(tuple, colors))) == len(dict(colors)) == len({color for _, color in colors})
    assert [text for text, _ in colors].count(shown["signature"]) == 2
    tab.run("show()")  # as after an upload
    tab.click("Back")
    tab.see("photos")


def test_a_changed_request_has_its_line_marked(tab: Tab) -> None:
    """As behind a proxy that changes the query."""
    tab.run("""void (fetch = (fetch => (target, options) =>
        fetch(target.replace("prefix=", "prefix=x"), options))(fetch))""")
    tab.run("void show()")
    tab.see("The secret key is wrong, or a proxy is modifying requests")
    tab.click("Close")
    steps(tab)
    assert tab.run("[...document.querySelectorAll('mark')].map(line => line.textContent)") == [
        "prefix=\nOn the server: prefix=x\n"
    ]


def test_the_hash_functions(tab: Tab) -> None:
    for text in ("", "abc", "é" * 27, "x" * 55, "x" * 56, "x" * 64, "x" * 1000):
        digest = hashlib.sha256(text.encode()).hexdigest()
        assert tab.run(f"hex(sha256(utf8({json.dumps(text)})))") == digest


def test_the_secret_stays_in_the_tab(browser: Browser) -> None:
    with zs3.start(acl="admin:ANN:the+secret") as server:
        tab = Tab(browser, server.url)
        tab.sign_in("ANN", "the+secret")
        tab.see("No buckets yet.")
        tab.reload()
        tab.see("No buckets yet.")
        kept = tab.run("JSON.stringify([sessionStorage, localStorage, document.cookie, keys])")
        assert "ANN" in kept and "secret" not in kept
        tab.reload("Sign out")
        tab.see("Secret")
        assert tab.run("keys") is None and tab.run("sessionStorage.length") == 0
    requests = [event for event in browser.events if "Network.requestWill" in event["method"]]
    assert "Credential=ANN/" in str(requests) and "the+secret" not in str(requests)


@pytest.mark.slow
def test_after_a_reload_the_keys_are_those_of_one_day(tab: Tab) -> None:
    """The next day, with the page open or not, the page asks for the secret."""
    tab.click("photos")
    tab.see("Drop files")
    for script in (
        "keys = {access: keys.access}; void show()",
        "sessionStorage.keys = JSON.stringify({access: keys.access})",
    ):
        tab.run(script)
        if "sessionStorage" in script:
            tab.reload()
        tab.see("Enter your secret key again.")
        tab.click("Close")
        assert tab.run("$('access').value") == "minioadmin"
        tab.sign_in(secret="wrong")
        tab.see("The secret key is wrong")
        tab.click("Close")
        tab.sign_in()
        tab.see("Drop files")


@pytest.mark.slow
def test_errors_are_explained(browser: Browser) -> None:
    with zs3.start(acl="admin:ANN:first,reader:BOB:second", bucket="photos") as server:
        tab = Tab(browser, server.url)
        for access, secret, text in (
            ("EVE", "first", "The AWS Access Key Id you provided does not exist"),
            ("BOB", "first", "The secret key is wrong"),
        ):
            tab.sign_in(access, secret)
            tab.see(text)
            tab.click("Close")
        tab.sign_in("BOB", "second")
        tab.click("photos")
        tab.see("Nothing here yet.")
        tab.run("void upload([['a', new File([new Uint8Array(2e7)], 'a')]])")
        tab.see("photos/a: Access Denied")
        tab.click("Close")
    tab.click("Buckets")
    tab.see("The server is not responding")


@pytest.mark.slow
def test_a_stored_page_cannot_read_the_secret(browser: Browser, tab: Tab, s3: Any) -> None:
    """It opens the web page and waits until a user signs in."""
    s3.put_object(Bucket="photos", Key="a.html", Body=b"<p>page", ContentType="text/html")
    link = s3.generate_presigned_url("get_object", Params={"Bucket": "photos", "Key": "a.html"})
    stored = Tab(browser, link)
    stored.run("void (page = open('/'))")
    found = stored.wait("""(() => {
        try {
            return page.closed ? "closed" : page.document.getElementById("secret") && "secret";
        } catch (error) {
            return error.name;
        }
    })()""")
    assert found in ("closed", "SecurityError")


def ask(
    server: zs3.RunningServer, method: str, target: str, headers: dict[str, str], host: str = ""
) -> tuple[http.client.HTTPResponse, str]:
    """Send a request to the port of the page, or to another host."""
    with contextlib.closing(http.client.HTTPConnection(host or page_host(server))) as connection:
        connection.request(method, target, headers=headers)
        response = connection.getresponse()
        return response, response.read().decode()


def page_host(server: zs3.RunningServer) -> str:
    moved = ask(server, "GET", "/", BROWSER, server.url[7:])[0].headers["Location"]
    return (moved or server.url).split("/")[2]


def test_only_browsers_get_the_page(server: zs3.RunningServer) -> None:
    url = f"http://{page_host(server)}"
    link = server.client(endpoint_url=url).generate_presigned_url("list_buckets").removeprefix(url)
    host = f"photos.localhost:{server.url.rpartition(':')[2]}"
    for method, target, headers, status in (
        ("GET", "/", BROWSER, 200),
        ("HEAD", "/", BROWSER, 200),
        ("GET", "/?a=b", BROWSER, 200),
        ("GET", "/", {}, 403),
        ("GET", "/", {"Accept": "*/*"}, 403),
        ("HEAD", "/", {}, 403),
        ("POST", "/", BROWSER, 403),
        ("GET", "/photos", BROWSER, 403),
        ("GET", "/", BROWSER | {"Host": host}, 403),
        ("GET", link, BROWSER, 200),
    ):
        response, text = ask(server, method, target, headers)
        assert response.status == status, (method, target, headers)
        is_page = status == 200 and target != link
        kind = "text/html; charset=utf-8" if is_page else "application/xml"
        assert response.headers["Content-Type"] == kind
        assert ("<!doctype html>" in text) == (is_page and method == "GET")


def test_the_page_can_be_turned_off() -> None:
    with zs3.start(no_page=True) as server:
        assert ask(server, "GET", "/", BROWSER)[0].status == 403


def test_the_page_is_self_contained_and_its_policy_strict(server: zs3.RunningServer) -> None:
    response, text = ask(server, "GET", "/", BROWSER)
    policy = dict(
        rule.split(" ", 1) for rule in response.headers["Content-Security-Policy"].split("; ")
    )
    for tag in ("style", "script"):
        found = re.findall(f"<{tag}[^>]*>(.*?)</{tag}>", text, re.S)
        digest = base64.b64encode(hashlib.sha256(found[0].encode()).digest()).decode()
        assert len(found) == 1 and policy.pop(f"{tag}-src") == f"'sha256-{digest}'"
    assert response.headers["Cross-Origin-Opener-Policy"] == "same-origin"
    assert policy.pop("img-src") == "'self' data: blob:"
    assert {policy.pop(f"{kind}-src") for kind in ("connect", "frame", "media")} == {"'self'"}
    assert policy == dict.fromkeys(
        ("default-src", "base-uri", "form-action", "frame-ancestors"), "'none'"
    )
    assert set(re.findall(r"https?://[^'\"]+", text)) == {"http://www.w3.org/2000/svg"}


@pytest.mark.parametrize("host", ["localhost:9000", "192.168.1.5:9000", "nas.local", "[::1]:9000"])
def test_the_page_may_use_the_default_keys(host: str) -> None:
    settings = zs3.Settings({}, only_local=True)
    service = zs3.Service(None, settings)
    for method in ("GET", "PUT", "POST", "DELETE"):
        headers = {"host": host, "origin": f"http://{host}"}
        zs3.check_host(service, zs3.Request(method, "/photos/k", "", headers, settings))


def photo(size: int) -> bytes:
    """A JPEG as cameras write it: its first segment says that its left is up, and has a small copy.
    The rest is no image."""
    orientation = b"\0\x01\x01\x12\0\x03\0\0\0\x01\0\x06\0\0"
    exif = b"Exif\0\0MM\0*\0\0\0\x08" + orientation + bytes(4) + base64.b64decode(SMALL_JPEG)
    head = b"\xff\xd8\xff\xe1" + (len(exif) + 2).to_bytes(2, "big") + exif
    return head + b"\xff\xdb" + b"x" * (size - len(head) - 2)


def test_photos_have_thumbnails_without_being_loaded(
    tab: Tab, browser: Browser, data: Path
) -> None:
    """In a grid, if most files are images. Other formats are loaded as a whole, up to a limit."""
    (data / "photos/f").mkdir(parents=True)
    for number in range(8):
        (data / f"photos/f/{number}.jpg").write_bytes(photo(4_000_000))
    (data / "photos/f/large.png").write_bytes(b"x" * 40_000_000)
    browser.events.clear()
    tab.click("photos")
    tab.click("f")
    tab.wait("document.querySelectorAll('#list img[src^=blob]').length === 8")
    tab.wait("[...$('list').querySelectorAll('img')].every(image => image.complete)")
    assert tab.run("$('list').className") == "grid"
    size = "[...$('list').querySelectorAll('img')].map(e => [e.naturalWidth, e.naturalHeight])"
    assert tab.run(size) == [[2, 4]] * 8  # upright
    assert tab.run("$('list').querySelectorAll('i.object').length") == 1  # the large one
    received = sum(
        event["params"]["encodedDataLength"]
        for event in browser.events
        if event["method"] == "Network.loadingFinished"
    )
    assert received < 9 * 70_000


@pytest.mark.slow
def test_the_viewer_turns_to_the_next_file(tab: Tab, s3: Any) -> None:
    for name in ("IMG 10.txt", "img 9.txt", "Été.txt", "f/a"):
        s3.put_object(Bucket="photos", Key=name, Body=name.encode())
    tab.click("photos")
    tab.click("img 9.txt")
    for key, name in (
        ("ArrowRight", "IMG 10.txt"),
        ("ArrowRight", "Été.txt"),
        ("ArrowLeft", "IMG 10.txt"),
    ):
        tab.key(key)
        tab.wait(f"document.querySelector('dialog h2')?.textContent === '{name}'")
        tab.wait(f"document.querySelector('dialog pre')?.textContent === '{name}'")
    tab.key("Escape")
    tab.wait("document.activeElement.textContent === 'IMG 10.txt'")
    s3.put_object(Bucket="photos", Key="a.pdf", Body=b"%PDF-1.4", ContentType="application/pdf")
    s3.put_object(Bucket="photos", Key="b", Body=b"x" * 99_999, ContentEncoding="gzip")
    tab.run("show()")
    tab.click("a.pdf")
    tab.wait("document.querySelector('dialog iframe') !== null")
    tab.key("ArrowRight")
    tab.see("No preview.")


@pytest.mark.slow
def test_the_viewer_goes_on_after_a_deletion(tab: Tab, s3: Any) -> None:
    """With the next file, or the last one. Not if the user decides otherwise."""
    for name in "abc":
        s3.put_object(Bucket="photos", Key=name, Body=name.encode())
    tab.click("photos")
    tab.click("b")
    for following in ("c", "a"):
        tab.click("Delete")
        tab.see("Delete?")
        tab.click("Delete")
        tab.wait(f"document.querySelector('.viewer pre')?.textContent === '{following}'")
    tab.click("Delete")
    tab.see("Delete?")
    tab.click("Cancel")
    tab.wait("!document.querySelector('dialog')")
    assert keys(s3) == ["a"]


def test_a_click_with_ctrl_or_shift_selects_a_row(tab: Tab, s3: Any) -> None:
    for name in ("a/1", "b", "c", "d", "e"):
        s3.put_object(Bucket="photos", Key=name)
    tab.click("photos")
    for name, modifiers, count in (("a", 2, 1), ("c", 4, 2), ("e", 8, 4), ("d", 2, 3)):
        tab.click(name, modifiers)  # Ctrl, Command, Shift
        tab.see(f"{count} selected")
    assert tab.run("[...chosen].map(entry => entry.label).join('')") == "ace"
    assert tab.run("location.hash") == "#/photos/"


@pytest.mark.slow
def test_rows_are_dragged_to_a_folder_and_back(tab: Tab, s3: Any) -> None:
    for name in ("a b/1", "c/2", "d", "e", "f"):
        s3.put_object(Bucket="photos", Key=name)
    tab.click("photos")
    tab.select("c")
    tab.select("d")
    for name, target in (("e", "f"), ("d", "c"), ("d", "a b")):  # the first two have no effect
        tab.drag(name, target)
    tab.wait("$('list').rows.length === 3")
    assert keys(s3) == ["a b/1", "a b/c/2", "a b/d", "e", "f"]
    tab.click("a b")
    tab.drag("c", "photos")
    tab.wait("$('list').rows.length === 2")
    assert keys(s3) == ["a b/1", "a b/d", "c/2", "e", "f"]


def test_files_are_dropped_on_a_folder_or_bucket(tab: Tab, s3: Any, tmp_path: Path) -> None:
    s3.put_object(Bucket="photos", Key="a b/cat", Body=b"old")
    (tmp_path / "cat").write_text("new")
    tab.drop(tmp_path / "cat", on="photos")
    wait_until(lambda: keys(s3) == ["a b/cat", "cat"])
    tab.click("photos")
    tab.drop(tmp_path / "cat", on="a b")
    tab.see("photos/a b/cat")
    tab.click("Replace")
    wait_until(lambda: s3.get_object(Bucket="photos", Key="a b/cat")["Body"].read() == b"new")


@pytest.mark.slow
def test_a_search_finds_files_in_folders(tab: Tab, s3: Any) -> None:
    """They can be renamed where they are, and moved without their folders."""
    for name in ("cats/cat", "a/b/Cat 1", "a/b/dog", "a/cat/", "cat 2", "to/dog"):
        s3.put_object(Bucket="photos", Key=name)
    labels = "shown.map(entry => entry.label).join()"
    tab.click("photos")
    tab.see("cats")
    tab.write("$('filter')", "cat")
    tab.wait(f"{labels} === 'cats,a/b/Cat 1,cat 2'")
    tab.click("a/b/Cat 1")
    tab.click("Rename")
    tab.answer("cat 3", "Rename")
    tab.wait(f"{labels} === 'cats,a/b/cat 3,cat 2'")
    tab.select("a/b/cat 3")
    tab.click("Move")
    tab.write("$('filter')", "to")
    tab.click("to")
    tab.see("dog")
    tab.click("Move here")
    tab.see("cat 3")
    assert keys(s3) == ["a/b/dog", "a/cat/", "cat 2", "cats/cat", "to/cat 3", "to/dog"]


def test_a_row_that_a_search_hides_is_not_deleted(tab: Tab, s3: Any) -> None:
    for name in ("cat", "dogs/a"):
        s3.put_object(Bucket="photos", Key=name)
    tab.click("photos")
    tab.select("dogs")
    tab.select("cat")
    tab.write("$('filter')", "cat")
    tab.see("1 selected")
    tab.click("Delete")
    tab.see("1 in total")
    tab.click("Delete")
    wait_until(lambda: keys(s3) == ["dogs/a"])


def test_a_swipe_turns_to_the_next_file(phone: Tab, s3: Any) -> None:
    for name in ("a", "b"):
        s3.put_object(Bucket="photos", Key=name, Body=name.encode())
    phone.click("photos")
    phone.click("a")
    phone.wait("document.querySelector('dialog pre') !== null")
    for kind, places in (("touchStart", [300]), ("touchMove", [150]), ("touchEnd", [])):
        points = [{"x": x, "y": 150} for x in places]
        phone.call("Input.dispatchTouchEvent", type=kind, touchPoints=points)
    phone.wait("document.querySelector('dialog h2')?.textContent === 'b'")


@pytest.mark.slow
def test_a_selection_moves_no_row(phone: Tab, s3: Any) -> None:
    """Otherwise, the next tap would select another file."""
    for name in ("a/1", "b/1", "c", "d", "e"):
        s3.put_object(Bucket="photos", Key=name)
    phone.click("photos")
    places = [phone.place(f"$('list').rows[{row}]?.querySelector('input')") for row in range(4)]
    for place in places:
        phone.press_at(place)
    phone.see("4 selected")
    phone.click("Delete")
    phone.see("a\nb\nc\nd\n4 in total")
    phone.click("Delete")
    phone.wait("$('list').rows.length === 1")
    assert keys(s3) == ["e"]


@pytest.mark.slow
def test_a_selection_can_be_a_range_or_all(tab: Tab, data: Path) -> None:
    (data / "photos").mkdir(exist_ok=True)
    for number in range(1200):
        (data / f"photos/{number}").touch()
    tab.click("photos")
    tab.wait("shown.length === 1200")
    tab.press("$('list').rows[2].querySelector('input')")
    tab.press("$('list').rows[9].querySelector('input')", modifiers=8)  # Shift
    tab.see("8 selected")
    tab.click("Select all")
    tab.see("1,200 selected")
    tab.key("Escape")
    tab.wait("$('list').querySelector(':checked') === null && $('chosen').hidden")
    tab.key("a", modifiers=2)  # Ctrl
    tab.key("Delete")
    tab.see("1200 in total")
    tab.click("Cancel")
    tab.wait("!document.querySelector('dialog')")
    tab.key("Escape")
    tab.write("$('filter')", "11")  # without the last selected row
    tab.wait("shown.length < 1200")
    tab.press("$('list').rows[3].querySelector('input')", modifiers=8)
    tab.see("4 selected")


def test_a_click_next_to_a_name_opens_it(tab: Tab, s3: Any) -> None:
    s3.put_object(Bucket="photos", Key="f/a", Body=b"text")
    for name in ("photos", "f", "a"):
        place = tab.place(f"""[...$("list").querySelectorAll(".name")]
            .find(each => each.textContent === {json.dumps(name)})""")
        tab.press_at(place | {"x": 700})
    tab.see("text")


def test_back_closes_a_file_then_leaves_its_folder(tab: Tab, s3: Any) -> None:
    s3.put_object(Bucket="photos", Key="a", Body=b"text")
    tab.click("photos")
    tab.click("a")
    tab.see("text")
    for place in ("Bucketsphotos", "Buckets"):
        tab.run("history.back()")
        tab.wait(f"$('path').textContent === '{place}' && !document.querySelector('dialog')")


@pytest.mark.slow
def test_a_deletion_goes_by_the_settings_of_its_bucket(
    browser: Browser, versions: zs3.RunningServer
) -> None:
    """Although the user opens another bucket before its names are read."""
    s3 = versions.client()
    s3.create_bucket(Bucket="plain")
    s3.put_object(Bucket="plain", Key="f/a")
    tab = Tab(browser, versions.url)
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
def test_files_are_moved_to_another_folder(tab: Tab, s3: Any) -> None:
    for name in ("a/1", "a/2", "b/2"):
        s3.put_object(Bucket="photos", Key=name, Body=name.encode())
    tab.click("photos")
    tab.click("a")
    select_all(tab)
    tab.click("Move")
    for name in ("a", "Buckets"):  # where the files are, and where none can be
        tab.click(name)
        tab.wait("$('folder').ariaBusy === 'false'")
        tab.click("Move here")
        tab.see("Open the destination folder first")
        tab.click("Close")
    tab.click("photos")
    tab.click("b")
    tab.wait("$('list').rows.length === 1")
    tab.click("Move here")
    tab.see("photos/a/2: That name already exists.")
    assert keys(s3) == ["a/2", "b/1", "b/2"]
    tab.click("Close")


@pytest.mark.slow
def test_a_deletion_is_undone_at_once(browser: Browser, versions: zs3.RunningServer) -> None:
    s3 = versions.client()
    for name in ("f/a", "f/b", "deleted before"):
        s3.put_object(Bucket="photos", Key=name)
    s3.delete_object(Bucket="photos", Key="deleted before")
    tab = Tab(browser, versions.url)
    tab.sign_in("ANN", "first")
    tab.click("photos")
    tab.select("f")
    tab.click("Delete")
    tab.see("2 deleted")
    assert keys(s3) == []
    tab.click("Undo")
    tab.wait("$('list').rows.length === 1")
    assert keys(s3) == ["f/a", "f/b"]


def test_settings_of_a_bucket(tab: Tab, s3: Any, server: zs3.RunningServer) -> None:
    s3.put_object(Bucket="photos", Key="a", Body=b"x")
    tab.click("photos")
    for status, state in ((200, "Enabled"), (403, "Suspended")):
        tab.click("Settings")
        tab.see("Save")
        for box in range(2):
            tab.press(f"document.querySelectorAll('dialog [type=checkbox]')[{box}]")
        tab.run("settings.photos.isOld = true")
        tab.click("Save")
        tab.wait("settings.photos?.isOld === undefined && $('folder').ariaBusy === 'false'")
        assert s3.get_bucket_versioning(Bucket="photos")["Status"] == state
        assert ask(server, "GET", "/photos/a", {})[0].status == status


@pytest.mark.slow
def test_old_versions_are_deleted_after_some_days(tab: Tab, s3: Any) -> None:
    """After 30, unless the user changes it. Rules of other clients stay."""

    def days() -> list[int]:
        with contextlib.suppress(s3.exceptions.ClientError):  # there are no rules
            rules = s3.get_bucket_lifecycle_configuration(Bucket="new")["Rules"]
            return [rule["NoncurrentVersionExpiration"]["NoncurrentDays"] for rule in rules]
        return []

    tab.click("New bucket")
    tab.answer("new", "New bucket")
    tab.see("Nothing here yet")
    assert days() == [30]
    for text, left in (("7", [7]), ("", [])):
        tab.click("Settings")
        tab.see("Save")
        tab.press("document.querySelector('dialog [type=checkbox]')")  # old versions are left
        tab.write("document.querySelector('dialog [type=number]')", text)
        tab.run("settings.new.isOld = true")
        tab.click("Save")
        tab.wait("settings.new?.isOld === undefined && $('folder').ariaBusy === 'false'")
        assert days() == left
    rule = {
        "ID": "a",
        "Status": "Enabled",
        "Filter": {"Prefix": "a"},
        "NoncurrentVersionExpiration": {"NoncurrentDays": 5},
    }
    s3.put_bucket_lifecycle_configuration(Bucket="new", LifecycleConfiguration={"Rules": [rule]})
    tab.click("Settings")
    tab.see("Save")
    assert tab.run("document.querySelector('dialog [type=number]').offsetParent") is None
    tab.click("Save")
    tab.wait("!document.querySelector('dialog')")
    assert days() == [5]


def test_a_bucket_made_private_keeps_the_rest_of_its_policy(tab: Tab, s3: Any) -> None:
    deny, allow = (
        {
            "Effect": effect,
            "Principal": "*",
            "Action": f"s3:{action}Object",
            "Resource": "arn:aws:s3:::constructor/*",
        }
        for effect, action in (("Deny", "Delete"), ("Allow", "Get"))
    )
    s3.create_bucket(Bucket="constructor")
    tab.run("location.hash = '#/constructor/'")
    for statements, is_public in (([allow, deny], True), ([deny], False)):
        policy = json.dumps({"Statement": statements})
        s3.put_bucket_policy(Bucket="constructor", Policy=policy)
        tab.click("Settings")
        tab.see("Save")
        share = "document.querySelectorAll('dialog [type=checkbox]')[1]"
        assert tab.run(f"{share}.checked") == is_public
        tab.run(f"{share}.checked = false")
        tab.run("settings.constructor.isOld = true")
        tab.click("Save")
        tab.wait("settings.constructor !== undefined && !settings.constructor.isOld")
        left = json.loads(s3.get_bucket_policy(Bucket="constructor")["Policy"])
        assert left == {"Statement": [deny]}


def test_a_bucket_that_stays_public_is_not_called_private(browser: Browser) -> None:
    with zs3.start(bucket="photos", public_read="photos") as server:
        tab = Tab(browser, server.url)
        tab.sign_in()
        for name in ("photos", "Settings"):
            tab.click(name)
        tab.see("Save")
        tab.press("document.querySelectorAll('dialog [type=checkbox]')[1]")
        tab.click("Save")
        tab.see("This bucket is still public")


def test_the_page_warns_before_it_is_left_during_an_operation(tab: Tab) -> None:
    assert not tab.run("onbeforeunload()")
    tab.run("document.body.append(document.createElement('progress'))")
    assert tab.run("onbeforeunload()")
    tab.reload()  # the next test starts like this, whatever the page is still doing
