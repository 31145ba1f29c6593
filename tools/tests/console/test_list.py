"""The list of a folder in the web console: order, search, thumbnails and selection."""

import base64
import json
import os
import struct
import zlib
from pathlib import Path
from typing import Any

import pytest

from support.browser import Browser, Tab, named
from tools.tests.console.pages import object_keys, rows, select_all
from zs3_tools.server.formatting import format_bytes

SMALL_JPEG = (  # 4 x 2 pixels
    "/9j/2wBDAFA3PEY8MlBGQUZaVVBfeMiCeG5uePWvuZHI////////////////////////////////////////////"
    "////////2wBDAVVaWnhpeOuCguv/////////////////////////////////////////////////////////////"
    "////////////wAARCAACAAQDASIAAhEBAxEB/8QAFQABAQAAAAAAAAAAAAAAAAAAAAP/xAAUEAEAAAAAAAAAAAAA"
    "AAAAAAAA/8QAFQEBAQAAAAAAAAAAAAAAAAAAAgT/xAAUEQEAAAAAAAAAAAAAAAAAAAAA/9oADAMBAAIRAxEAPwCQ"
    "AKH/2Q=="
)


@pytest.mark.heavy
def test_a_long_list_can_be_scrolled_sorted_and_searched(tab: Tab, s3: Any, data: Path) -> None:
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
    tab.see("a b\n505 files in total")
    tab.click("Delete")
    tab.see("Nothing here yet")
    assert object_keys(s3) == []


@pytest.mark.heavy
def test_the_chosen_order_also_applies_to_the_next_folder(tab: Tab, data: Path) -> None:
    """The largest file is on the second page of the listing."""
    (data / "photos/f").mkdir()
    for number in range(1001):
        (data / f"photos/f/{number:04}").touch()
    (data / "photos/f/1000").write_text("large")
    tab.click("photos")
    tab.run("$('order').value = 'size'; void $('order').onchange()")
    tab.click("f")
    tab.wait("$('list').rows[0]?.innerText.includes('1000')")
    tab.run("$('order').value = ''")


@pytest.mark.heavy
def test_a_search_finds_files_in_subfolders(tab: Tab, s3: Any) -> None:
    """The results can be renamed in place, and are moved without their subfolders."""
    for name in ("cats/cat", "a/b/Cat 1", "a/b/dog", "a/cat/", "cat 2", "to/dog"):
        s3.put_object(Bucket="photos", Key=name)
    labels = "view.shown.map(entry => entry.label).join()"
    tab.click("photos")
    tab.see("cats")
    tab.write("$('filter')", "cat")
    tab.wait(f"{labels} === 'a/cat,cats,a/b/Cat 1,cat 2,cats/cat'")
    tab.click("a/b/Cat 1")
    tab.click("Rename")
    tab.answer("cat 3", "Rename")
    tab.wait(f"{labels} === 'a/cat,cats,a/b/cat 3,cat 2,cats/cat'")
    tab.select("a/b/cat 3")
    tab.click("Move")
    tab.write("$('filter')", "to")
    tab.click("to")
    tab.see("dog")
    tab.click("Move here")
    tab.see("Moved: photos/a/b/cat 3 to photos/to/.")
    assert object_keys(s3) == ["a/b/dog", "a/cat/", "cat 2", "cats/cat", "to/cat 3", "to/dog"]


def photo(size: int) -> bytes:
    """Return a JPEG whose Exif segment has a rotation and a thumbnail. The rest is not an image."""
    orientation = b"\0\x01\x01\x12\0\x03\0\0\0\x01\0\x06\0\0"
    exif = b"Exif\0\0MM\0*\0\0\0\x08" + orientation + bytes(4) + base64.b64decode(SMALL_JPEG)
    head = b"\xff\xd8\xff\xe1" + (len(exif) + 2).to_bytes(2, "big") + exif
    return head + b"\xff\xdb" + b"x" * (size - len(head) - 2)


@pytest.mark.heavy
def test_thumbnails_need_only_the_first_bytes_of_photos(
    tab: Tab, browser: Browser, data: Path
) -> None:
    """A folder of images is a grid. Images without a thumbnail are loaded, up to a limit."""
    (data / "photos/f").mkdir(parents=True)
    for number in range(8):
        (data / f"photos/f/{number}.jpg").write_bytes(photo(4_000_000))
    (data / "photos/f/large.png").write_bytes(b"x" * 40_000_000)
    browser.events.clear()
    tab.click("photos")
    tab.click("f")
    tab.wait("document.querySelectorAll('#list img[src^=blob]').length === 8")
    tab.wait("[...$('list').querySelectorAll('img')].every(image => image.complete)")
    assert tab.run("$('entries').className") == "card grid"
    size = "[...$('list').querySelectorAll('img')].map(e => [e.naturalWidth, e.naturalHeight])"
    assert tab.run(size) == [[2, 4]] * 8  # upright
    assert tab.run("$('list').querySelectorAll('i.object').length") == 1  # the large one
    received = sum(
        event["params"]["encodedDataLength"]
        for event in browser.events
        if event["method"] == "Network.loadingFinished"
    )
    assert received < 9 * 70_000
    tab.see("1 thumbnail skipped to save 38.1 MiB")
    # The file is no image, so its element stays only until the browser has noticed that.
    tab.run("$('list').addEventListener('error', ({target}) => window.failed = target.src, true)")
    tab.click("Load all")
    tab.wait("window.failed?.includes('large.png')")
    assert "skipped" not in tab.text()


@pytest.mark.slow
def test_a_click_on_a_heading_sorts_and_another_click_reverses(tab: Tab, data: Path) -> None:
    for name, size, day in (("a", 2, 3), ("b", 3, 1), ("c", 1, 2)):
        (data / "photos" / name).write_bytes(bytes(size))
        os.utime(data / "photos" / name, (day * 86400,) * 2)
    tab.click("photos")
    tab.see("3 files")
    for heading, order in (("size", "bac"), ("date", "acb"), ("name", "abc")):
        for expected in (order, order[::-1]):
            tab.press(f"$('{heading}-heading')")
            assert rows(tab) == list(expected)
    tab.run("$('order').value = ''")
    assert tab.text().count("1970") == 3


@pytest.mark.heavy
def test_a_phone_shows_dates(phone: Tab, data: Path) -> None:
    (data / "photos/a").touch()
    os.utime(data / "photos/a", (86400, 86400))
    phone.click("photos")
    phone.see("1 file")
    assert phone.text().count("1970") == 1


@pytest.mark.slow
def test_a_screen_reader_gets_a_files_exact_name(tab: Tab, s3: Any) -> None:
    s3.put_object(Bucket="photos", Key="build.log", Body=b"text")
    tab.click("photos")
    tab.see("1 file")
    nodes = tab.call("Accessibility.getFullAXTree")["nodes"]
    buttons = [node["name"]["value"] for node in nodes if node["role"]["value"] == "button"]
    assert "build.log" in buttons


@pytest.mark.slow
def test_a_click_anywhere_in_a_row_opens_it(tab: Tab, s3: Any) -> None:
    s3.put_object(Bucket="photos", Key="f/a", Body=b"text")
    for name in ("photos", "f", "a"):
        place = tab.place(f"""[...$("list").querySelectorAll(".name")]
            .find(each => each.textContent === {json.dumps(name)})""")
        tab.press_at(place | {"x": 700})
    tab.see("text")


@pytest.mark.slow
def test_a_file_can_be_opened_with_the_keyboard_alone(tab: Tab, s3: Any) -> None:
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


@pytest.mark.slow
def test_a_click_with_ctrl_or_shift_selects_a_row(tab: Tab, s3: Any) -> None:
    for name in ("a/1", "b", "c", "d", "e"):
        s3.put_object(Bucket="photos", Key=name)
    tab.click("photos")
    for name, modifiers, count in (("a", 2, 1), ("c", 4, 2), ("e", 8, 4), ("d", 2, 3)):
        tab.click(name, modifiers)  # Ctrl, Command, Shift
        tab.see(f"{count} selected")
    assert tab.run("[...selection].map(entry => entry.label).join('')") == "ace"
    assert tab.run("location.hash") == "#/photos/"


@pytest.mark.heavy
def test_selecting_a_row_on_a_phone_moves_no_other_row(phone: Tab, s3: Any) -> None:
    """Otherwise, the next tap would select another file."""
    for name in ("a/1", "b/1", "c", "d", "e"):
        s3.put_object(Bucket="photos", Key=name)
    phone.click("photos")
    places = [phone.place(f"$('list').rows[{row}]?.querySelector('input')") for row in range(4)]
    for place in places:
        phone.press_at(place)
    phone.see("4 selected")
    phone.click("Delete")
    phone.see("a\nb\nc\nd\n4 files in total")
    phone.click("Delete")
    phone.wait("$('list').rows.length === 1")
    assert object_keys(s3) == ["e"]


@pytest.mark.heavy
def test_a_range_or_all_rows_can_be_selected(tab: Tab, data: Path) -> None:
    (data / "photos").mkdir(exist_ok=True)
    for number in range(1200):
        (data / f"photos/{number}").touch()
    tab.click("photos")
    tab.wait("view.shown.length === 1200")
    tab.press("$('list').rows[2].querySelector('input')")
    tab.press("$('list').rows[9].querySelector('input')", modifiers=8)  # Shift
    tab.see("8 selected")
    tab.click("Select all")
    tab.see("1,200 selected")
    tab.key("Escape")
    tab.wait("$('list').querySelector(':checked') === null && $('selection').hidden")
    tab.key("a", modifiers=2)  # Ctrl
    tab.key("Delete")
    tab.see("1,200 files in total")
    tab.click("Cancel")
    tab.wait("!document.querySelector('dialog')")
    tab.key("Escape")
    tab.write("$('filter')", "11")  # without the last selected row
    tab.wait("view.shown.length < 1200")
    tab.press("$('list').rows[3].querySelector('input')", modifiers=8)
    tab.see("4 selected")


@pytest.mark.slow
def test_a_list_has_column_headings_and_counts_its_entries(tab: Tab, s3: Any) -> None:
    headings = "[...$('entries').querySelectorAll('th')].map(cell => cell.innerText)"
    for key, size in (("f/a", 9), ("cat", 1024), ("dog", 512)):
        s3.put_object(Bucket="photos", Key=key, Body=bytes(size))
    tab.see("1 bucket")
    assert tab.run(headings) == ["Name", "", "Created"]
    tab.click("photos")
    tab.see("1 folder, 2 files (1.5 KiB)")
    assert tab.run(headings) == ["Name", "Size", "Modified"]
    tab.write("$('filter')", "dog")
    tab.see("1 file (512 bytes)")


def test_sizes_have_the_same_units_as_in_zs3_status(tab: Tab) -> None:
    for size in (0, 1, 999, 1024, 1500, 2**20 - 1, 2**20, 270_600_000_000, 2**50):
        assert tab.run(f"formatBytes({size})") == format_bytes(size)
    assert format_bytes(1_048_570) == "1.0 MiB"


@pytest.mark.slow
def test_on_a_phone_the_list_begins_in_the_top_third(phone: Tab, s3: Any) -> None:
    s3.put_bucket_versioning(Bucket="photos", VersioningConfiguration={"Status": "Enabled"})
    s3.put_object(Bucket="photos", Key="x" * 200)
    phone.click("photos")
    phone.see("1 file")
    assert phone.run("$('entries').getBoundingClientRect().top / innerHeight") < 1 / 3
    assert phone.run("document.documentElement.scrollWidth") == 375


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 30], ids=["short list", "long list"])
def test_progress_bars_do_not_move_the_buttons_of_the_selection(
    tab: Tab, s3: Any, count: int
) -> None:
    """Otherwise, a click could miss its button."""
    for number in range(count):
        s3.put_object(Bucket="photos", Key=str(number))
    tab.click("photos")
    tab.select("0")
    before = tab.place(named("Delete"))
    tab.run("for (const title of 'abc') void withProgress(title, () => new Promise(() => {}))")
    assert tab.place(named("Delete")) == before


def focused(tab: Tab) -> str:
    return tab.run("document.activeElement.ariaLabel ?? document.activeElement.textContent")


def test_the_tab_key_leads_from_any_row_to_the_buttons_of_the_selection(tab: Tab, s3: Any) -> None:
    for key in "abc":
        s3.put_object(Bucket="photos", Key=key)
    tab.click("photos")
    tab.select("a")
    shift = 8
    for key, modifiers, expected in (
        ("ArrowDown", 0, "Select b"),
        ("Tab", 0, "b"),
        ("Tab", 0, "Download"),
        ("Tab", shift, "b"),
    ):
        tab.key(key, modifiers=modifiers)
        assert focused(tab) == expected
    tab.run("$('clear').focus()")
    tab.key("Tab")
    assert focused(tab) == "Select c"
    tab.run("$('more').click()")  # as when more rows scroll into view
    assert focused(tab) == "Select c"


@pytest.mark.slow
def test_a_search_finds_the_files_in_a_folder_that_matches_too(tab: Tab, s3: Any) -> None:
    for key in ("invoices/invoice-7.txt", "other"):
        s3.put_object(Bucket="photos", Key=key)
    tab.click("photos")
    tab.see("other")
    tab.write("$('filter')", "invoice ")
    tab.see("1 folder, 1 file")
    assert rows(tab) == ["invoices", "invoices/invoice-7.txt"]
    select_all(tab)
    tab.click("Delete")
    tab.see("1 file in total")


@pytest.mark.slow
def test_a_png_that_contains_the_start_of_a_jpeg_has_a_thumbnail(tab: Tab, s3: Any) -> None:
    def chunk(data: bytes) -> bytes:
        return struct.pack(">I", len(data) - 4) + data + struct.pack(">I", zlib.crc32(data))

    header = b"IHDR" + struct.pack(">IIBBBBB", 1, 1, 8, 2, 0, 0, 0)
    pixel = b"IDAT" + zlib.compress(b"\0\xff\xd8\xff", level=0)
    png = b"\x89PNG\r\n\x1a\n" + b"".join(map(chunk, (header, pixel, b"IEND")))
    s3.put_object(Bucket="photos", Key="a.png", Body=png)
    tab.click("photos")
    tab.wait("$('list').querySelector('img')?.naturalWidth === 1")
