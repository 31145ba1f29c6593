"""Shared links, and how the web console marks what is public."""

import json
from pathlib import Path
from typing import Any

import pytest

from support.browser import Browser, Tab, named
from support.public_buckets import publish_as_1_21


@pytest.mark.heavy
def test_a_presigned_url_works_in_another_browser_session(
    tab: Tab, browser: Browser, s3: Any
) -> None:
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


def allow_reads(s3: Any, bucket: str, keys: str, **more: Any) -> None:
    statement = {
        "Effect": "Allow",
        "Principal": "*",
        "Action": "s3:GetObject",
        "Resource": f"arn:aws:s3:::{bucket}/{keys}",
    }
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Statement": [statement | more]}))


def open_share_dialog(tab: Tab, name: str) -> tuple[list[str], list[str]]:
    """Share a row, and return the choices of the menu and the links that are offered first."""
    tab.select(name)
    tab.click("Share")
    tab.see("Expires")
    choices = tab.run("[...document.querySelector('dialog select')].map(option => option.text)")
    return choices, tab.run("document.querySelector('dialog textarea').value").splitlines()


def close_share_dialog(tab: Tab) -> None:
    tab.click("Close")
    tab.click("Clear")


@pytest.mark.heavy
def test_public_buckets_are_marked_in_the_list_and_inside(tab: Tab, s3: Any, data: Path) -> None:
    for bucket in ("acl", "blocked", "listing", "policy", "prefix"):
        s3.create_bucket(Bucket=bucket)
    publish_as_1_21(data, "acl")
    s3.put_bucket_acl(Bucket="listing", ACL="public-read")
    allow_reads(s3, "blocked", "*")
    block = {"RestrictPublicBuckets": True}
    s3.put_public_access_block(Bucket="blocked", PublicAccessBlockConfiguration=block)
    allow_reads(s3, "policy", "*")
    allow_reads(s3, "prefix", "open/*")
    tab.reload()
    labels = "[...document.querySelectorAll('#list .label')]"
    tab.wait(f"{labels}.filter(label => label.childNodes.length === 2).length === 6")  # all loaded
    assert dict(
        tab.run(f"{labels}.map(label => [...label.childNodes].map(e => e.textContent))")
    ) == {
        "acl": "Public",
        "blocked": "",
        "listing": "Partly public",
        "photos": "",
        "policy": "Public",
        "prefix": "Partly public",
    }
    tab.click("acl")
    tab.wait("$('badge').innerText === 'Public'")
    s3.put_bucket_acl(Bucket="acl", ACL="private")
    tab.run("reloadView()")
    assert tab.run("$('badge').innerText") == ""


@pytest.mark.heavy
def test_a_public_file_gets_a_permanent_link(tab: Tab, browser: Browser, s3: Any) -> None:
    s3.put_object(
        Bucket="photos", Key="é #1?.txt", Body=b"open", ContentType="text/plain", ACL="public-read"
    )
    tab.click("photos")
    choices, [link] = open_share_dialog(tab, "é #1?.txt")
    assert choices == ["Never (public link)", "After 1 hour", "After 1 day", "After 7 days"]
    assert link.endswith("/photos/%C3%A9%20%231%3F.txt")
    tab.see("Share é #1?.txt")
    assert tab.place(named("Copy"))["y"] == tab.place(named("Close"))["y"]
    assert Tab(browser, link).text() == "open"


def test_permanent_links_are_offered_only_if_every_file_is_public(tab: Tab, s3: Any) -> None:
    for key in ("open/", "open/a", "open/b", "mixed/a", "mixed/b", "private"):
        s3.put_object(Bucket="photos", Key=key)
    s3.put_object_acl(Bucket="photos", Key="mixed/a", ACL="public-read")
    allow_reads(s3, "photos", "open/*")
    tab.click("photos")
    for name, count, is_public in (("open", 2, True), ("mixed", 2, False), ("private", 1, False)):
        choices, links = open_share_dialog(tab, name)
        assert ("Never (public link)" in choices) == is_public
        assert ["X-Amz-Signature" not in link for link in links] == [is_public] * count
        close_share_dialog(tab)


@pytest.mark.heavy
def test_a_file_that_is_public_under_conditions_gets_a_presigned_url_first(
    tab: Tab, s3: Any
) -> None:
    s3.put_object(Bucket="photos", Key="a")
    allow_reads(s3, "photos", "*", Condition={"IpAddress": {"aws:SourceIp": "127.0.0.0/8"}})
    tab.click("photos")
    choices, [link] = open_share_dialog(tab, "a")
    assert "Never (public link)" in choices and "X-Amz-Signature" in link
    tab.run(
        "menu = document.querySelector('dialog select'); menu.selectedIndex = 0; menu.onchange()"
    )
    tab.see("only where the bucket policy's conditions are met")
