"""Previews and details of files in the web console."""

from typing import Any

import pytest

from support.browser import Browser, Tab
from tools.tests.console.pages import SCRIPT, object_keys
from tools.tests.console.samples import PIXEL, SVG, sample_files, see_previews


@pytest.mark.heavy
def test_previews_never_run_scripts(tab: Tab, s3: Any) -> None:
    for key, kind, body, shown in (
        ("a.html", "text/html", SCRIPT, "pre"),
        ("a.svg", "image/svg+xml", SVG, "img"),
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
        tab.wait("document.querySelector('dialog .content details') !== null")
        details = tab.run("document.querySelector('dialog .content details').textContent")
        assert f"note: {SCRIPT}" in details
        if shown == "pre":
            text = tab.run("document.querySelector('dialog pre').lastChild.textContent")
            assert text[:99] == body[:99]
        elif shown:
            tab.wait("document.querySelector('dialog img').complete")
            assert tab.run("document.querySelector('dialog img').naturalWidth") > 0
        else:
            tab.see("No preview.")
        tab.key("Escape")
        tab.wait("!document.querySelector('dialog')")
    assert tab.run("document.title") == "zs3"


@pytest.mark.heavy
def test_arrow_keys_show_the_next_or_previous_file(tab: Tab, s3: Any) -> None:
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
    tab.run("reloadView()")
    tab.click("a.pdf")
    tab.wait("document.querySelector('dialog iframe') !== null")
    tab.key("ArrowRight")
    tab.see("No preview.")


@pytest.mark.slow
def test_a_swipe_shows_the_next_file(phone: Tab, s3: Any) -> None:
    for name in ("a", "b"):
        s3.put_object(Bucket="photos", Key=name, Body=name.encode())
    phone.click("photos")
    phone.click("a")
    phone.wait("document.querySelector('dialog pre') !== null")
    for kind, places in (("touchStart", [300]), ("touchMove", [150]), ("touchEnd", [])):
        points = [{"x": x, "y": 150} for x in places]
        phone.call("Input.dispatchTouchEvent", type=kind, touchPoints=points)
    phone.wait("document.querySelector('dialog h2')?.textContent === 'b'")


@pytest.mark.heavy
def test_the_viewer_shows_the_next_file_after_a_deletion(tab: Tab, s3: Any) -> None:
    """After the last file, it shows the file before. After Cancel, it stays closed."""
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
    assert object_keys(s3) == ["a"]


@pytest.mark.slow
def test_a_file_that_was_replaced_within_a_second_shows_its_new_text(tab: Tab, s3: Any) -> None:
    """Both previews then have the same presigned URL, which the browser must not have cached."""
    tab.run("{ const date = amzDate(); amzDate = () => date; }")
    s3.put_object(Bucket="photos", Key="a", Body=b"1")
    tab.click("photos")
    for text in "1", "the second text":
        s3.put_object(Bucket="photos", Key="a", Body=text.encode())
        tab.click("a")
        assert tab.wait("document.querySelector('.viewer pre')?.textContent") == text
        tab.click("Close")
        tab.wait("!document.querySelector('dialog')")


@pytest.mark.slow
def test_back_closes_a_file_then_leaves_its_folder(tab: Tab, s3: Any) -> None:
    s3.put_object(Bucket="photos", Key="a", Body=b"text")
    tab.click("photos")
    tab.click("a")
    tab.see("text")
    for place in ("Bucketsphotos", "Buckets"):
        tab.run("history.back()")
        tab.wait(f"$('path').textContent === '{place}' && !document.querySelector('dialog')")


def details(tab: Tab, name: str) -> dict[str, list[str]]:
    """Open a file, and return the lines of each of its details."""
    tab.click(name)
    tab.wait("document.querySelector('dialog .content details') !== null")
    facts = tab.run("""document.querySelector(".content details").open = true;
        [...document.querySelectorAll("dialog dt")]
            .map(label => [label.innerText, label.nextSibling.innerText])""")
    tab.click("Close")
    return {label: text.splitlines() for label, text in facts}


@pytest.mark.slow
def test_details_show_tags_and_metadata_in_plain_words(tab: Tab, s3: Any) -> None:
    stored = s3.put_object(
        Bucket="photos",
        Key="a",
        Body=bytes(2048),
        ContentType="text/csv",
        CacheControl="max-age=60",
        Tagging="place=Troms%C3%B8&draft=",
        Metadata={"author": "=?UTF-8?Q?Zo=C3=AB_100%?=", "city": "=?UTF-8?B?5p2x5Lqs?="},
    )
    tab.click("photos")
    shown = details(tab, "a")
    assert shown.pop("Modified")
    assert sorted(shown.pop("Tags")) == ["draft", "place: Tromsø"]
    assert shown == {
        "Size": ["2.0 KiB"],
        "Type": ["text/csv"],
        "Access": ["Private. It needs credentials or a shared link."],
        "Metadata": ["author: Zoë 100%", "city: 東京"],
        "Caching": ["max-age=60"],
        "ETag": [stored["ETag"].strip('"')],
    }


@pytest.mark.slow
def test_details_show_a_change_although_the_file_may_be_cached(tab: Tab, s3: Any) -> None:
    s3.put_object(Bucket="photos", Key="a", ACL="public-read", CacheControl="max-age=3600")
    tab.click("photos")
    assert tab.run("fetch('/photos/a').then(response => response.text())") == ""
    assert details(tab, "a")["Access"][0].startswith("Public.")
    s3.put_object_acl(Bucket="photos", Key="a", ACL="private")
    assert details(tab, "a")["Access"][0].startswith("Private.")


@pytest.mark.parametrize("size", [2**16, 2**16 + 1])
def test_a_preview_says_if_it_shows_only_the_beginning(tab: Tab, s3: Any, size: int) -> None:
    s3.put_object(Bucket="photos", Key="log", Body=b"x" * size)
    tab.click("photos")
    tab.click("log")
    tab.see("xxx")
    assert ("Only the first 64.0 KiB" in tab.text()) == (size > 2**16)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("encoding", "kind", "shown"),
    [
        ("utf-16", "text/plain; charset=utf-8", "café;1"),
        ("cp1252", "text/csv; charset=windows-1252", "café;1"),
        ("cp1252", "text/csv", "caf\ufffd;1"),
    ],
)
def test_a_text_in_another_encoding_has_a_preview(
    tab: Tab, s3: Any, encoding: str, kind: str, shown: str
) -> None:
    s3.put_object(Bucket="photos", Key="a", Body="café;1".encode(encoding), ContentType=kind)
    tab.click("photos")
    tab.click("a")
    assert tab.wait("document.querySelector('.viewer pre')?.textContent") == shown


def test_a_stored_type_counts_more_than_the_extension(tab: Tab, s3: Any) -> None:
    s3.put_object(Bucket="photos", Key="a.pdf", Body=b"notes", ContentType="text/plain")
    tab.click("photos")
    tab.click("a.pdf")
    assert tab.wait("document.querySelector('.viewer :is(pre, iframe)')?.tagName") == "PRE"


@pytest.mark.heavy
def test_files_with_the_default_type_of_an_sdk_have_previews(tab: Tab, s3: Any) -> None:
    for name, content in sample_files(tab).items():
        s3.put_object(Bucket="photos", Key=name, Body=content)
    tab.click("photos")
    tab.wait("[...$('list').querySelectorAll('img')].filter(it => it.naturalWidth).length === 2")
    see_previews(tab)


@pytest.mark.slow
def test_an_svg_whose_type_is_guessed_never_runs_as_the_console(
    tab: Tab, browser: Browser, s3: Any
) -> None:
    s3.put_object(Bucket="photos", Key="a.svg", Body=SVG)
    tab.click("photos")
    tab.click("a.svg")
    opened = Tab(browser, tab.wait("document.querySelector('.viewer details a')?.href"))
    assert opened.run("[document.contentType, origin]") == ["image/svg+xml", "null"]
