"""Creating, configuring and deleting buckets in the web console."""

import contextlib
import json
from typing import Any

import pytest

import zs3
from support.browser import Browser, Tab, named
from tools.tests.console.pages import reloading, send_unsigned


@pytest.mark.heavy
def test_a_bucket_can_be_created_and_deleted(tab: Tab, s3: Any) -> None:
    tab.click("New bucket")
    for name in ("a/b", "Fotos", "my photos", "-a"):
        tab.answer(name, "New bucket")
        assert tab.run("document.querySelector('dialog input:invalid').value") == name
    tab.press("document.querySelectorAll('dialog [type=checkbox]')[1]")
    tab.answer("new", "New bucket")
    tab.see("Nothing here yet")
    assert s3.get_bucket_versioning(Bucket="new")["Status"] == "Enabled"
    assert "s3:GetObject" in s3.get_bucket_policy(Bucket="new")["Policy"]
    for _ in range(2):
        s3.put_object(Bucket="new", Key="k")
    tab.click("Buckets")
    tab.wait("$('list').rows.length === 2")
    tab.press("$('list').querySelector('input')")
    for button in ("Cancel", "Delete"):
        tab.click("Delete")
        tab.see("the bucket new, with 1 file and 1 previous version. This cannot be undone.")
        tab.answer("photos", "Delete")
        assert tab.run("document.querySelector('dialog input:invalid') !== null")
        tab.answer("new", button)
    tab.wait("$('list').rows.length === 1")
    assert [bucket["Name"] for bucket in s3.list_buckets()["Buckets"]] == ["photos"]


@pytest.mark.heavy
def test_settings_turn_versioning_and_public_access_on_and_off(
    tab: Tab, s3: Any, server: zs3.RunningServer
) -> None:
    s3.put_object(Bucket="photos", Key="a", Body=b"x")
    tab.click("photos")
    for status, state in ((200, "Enabled"), (403, "Suspended")):
        tab.click("Settings")
        tab.see("Settings of")
        for box in range(2):
            tab.press(f"document.querySelectorAll('dialog [type=checkbox]')[{box}]")
        with reloading(tab):
            tab.click("Save")
        assert s3.get_bucket_versioning(Bucket="photos")["Status"] == state
        assert send_unsigned(server, "GET", "/photos/a", {})[0].status == status


@pytest.mark.heavy
def test_a_new_bucket_expires_noncurrent_versions_after_30_days(tab: Tab, s3: Any) -> None:
    """The user can change the number of days. Lifecycle rules of other clients are kept."""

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
        tab.see("Settings of")
        tab.press("document.querySelector('dialog [type=checkbox]')")  # old versions are left
        tab.write("document.querySelector('dialog [type=number]')", text)
        with reloading(tab):
            tab.click("Save")
            if left:
                tab.see("more than 7 days ago")
                tab.click("Save")
        assert days() == left
    rule = {
        "ID": "a",
        "Status": "Enabled",
        "Filter": {"Prefix": "a"},
        "NoncurrentVersionExpiration": {"NoncurrentDays": 5},
    }
    s3.put_bucket_lifecycle_configuration(Bucket="new", LifecycleConfiguration={"Rules": [rule]})
    tab.click("Settings")
    tab.see("Settings of")
    assert tab.run("document.querySelector('dialog [type=number]')") is None
    assert "would replace lifecycle rules" in tab.text()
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
        tab.see("Settings of")
        share = "document.querySelectorAll('dialog [type=checkbox]')[1]"
        assert tab.run(f"{share}.checked") == is_public
        tab.run(f"{share}.checked = false")
        with reloading(tab):
            tab.click("Save")
        left = json.loads(s3.get_bucket_policy(Bucket="constructor")["Policy"])
        assert left == {"Statement": [deny]}


@pytest.mark.heavy
def test_settings_report_that_the_option_public_read_keeps_a_bucket_public(
    browser: Browser,
) -> None:
    with zs3.start(bucket="photos", public_read="photos") as server:
        tab = Tab(browser, server.url)
        tab.sign_in()
        for name in ("photos", "Settings"):
            tab.click(name)
        tab.see("Settings of")
        tab.press("document.querySelectorAll('dialog [type=checkbox]')[1]")
        tab.click("Save")
        tab.see("This bucket is still public")


@pytest.mark.slow
def test_save_is_in_view_on_a_phone(phone: Tab) -> None:
    for name in ("photos", "Settings"):
        phone.click(name)
    phone.see("Save")
    assert phone.run(f"{named('Save')}.getBoundingClientRect().bottom < innerHeight")
