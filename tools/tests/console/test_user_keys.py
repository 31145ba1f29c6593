"""Adding, disabling and removing users on the web console's Users page."""

from __future__ import annotations

import configparser
import json
import shlex
from pathlib import Path

import pytest

import zs3
from support.boto import raw_client
from support.browser import Browser, Tab
from support.presets import add_key

pytestmark = pytest.mark.slow

SETTINGS = "document.querySelector('dialog textarea').value"


def users_page(browser: Browser, url: str, *keys: str) -> Tab:
    tab = Tab(browser, f"{url}/#users")
    tab.sign_in(*keys)
    tab.see("All buckets")
    return tab


def fill_in(tab: Tab, *texts: str) -> None:
    for number, text in enumerate(texts):
        tab.write(f"document.querySelectorAll('dialog input')[{number}]", text)


def choose(tab: Tab, option: int) -> None:
    menu = "document.querySelector('dialog select')"
    tab.run(f"{menu}.selectedIndex = {option}; {menu}.dispatchEvent(new Event('change'))")


def test_a_new_user_gets_settings_that_work_and_its_secret_key_is_shown_once(browser: Browser):
    with zs3.start(extension="users") as server:
        tab = users_page(browser, server.url)
        tab.click("Add user")
        assert "not encrypted" not in tab.text()
        fill_in(tab, "laptop", "backups, photos", "<b>home")
        choose(tab, 2)
        tab.click("Add")
        tab.see("read and append to backups/<b>home/, photos/<b>home/")
        variables = dict(word.split("=") for word in shlex.split(tab.run(SETTINGS))[1::2])
        secret = variables["AWS_SECRET_ACCESS_KEY"]
        s3 = server.client(
            endpoint_url=variables["AWS_ENDPOINT_URL"],
            aws_access_key_id=variables["AWS_ACCESS_KEY_ID"],
            aws_secret_access_key=secret,
        )
        assert s3.put_object(Bucket="backups", Key="<b>home/a", Body=b"a")["VersionId"]

        choose(tab, 1)
        rclone = configparser.ConfigParser()
        rclone.read_string(tab.run(SETTINGS))
        assert rclone["laptop"]["secret_access_key"] == secret
        assert rclone["laptop"].getboolean("no_check_bucket")

        tab.click("Close")
        tab.see("2 users")
        tab.click("Policy")
        shown = json.loads(tab.wait("document.querySelector('dialog pre')?.textContent"))
        assert "arn:aws:s3:::backups/<b>home/*" in shown["Statement"][0]["Resource"]
        tab.click("Close")
        tab.click("How requests are signed")
        tab.see("Canonical request")
        assert "_zs3/users" not in tab.run("$('request').textContent")
        assert secret not in tab.run("document.body.innerHTML + JSON.stringify(sessionStorage)")


def test_a_rejected_form_keeps_its_fields_and_says_why(browser: Browser):
    with zs3.start(extension="users") as server:
        tab = users_page(browser, server.url)
        tab.click("Add user")
        fill_in(tab, "app", "photos", "a*")
        tab.click("Add")
        tab.see("A prefix cannot contain *")
        assert server.client().list_buckets()["Buckets"] == []
        tab.write("document.querySelectorAll('dialog input')[2]", "a")
        tab.click("Add")
        tab.see("read and write photos/a/")


def test_disabling_enabling_and_removing_take_effect_at_once(browser: Browser):
    with zs3.start(extension="users") as server:
        app = add_key(raw_client(server), "app")
        tab = users_page(browser, server.url)
        tab.click("Disable")
        tab.see("Disabled")
        assert app.put("a").error == "InvalidAccessKeyId"
        tab.click("Enable")
        tab.see("Enabled")
        app.put("a").ok()
        tab.click("Remove")
        tab.click("Remove user")
        tab.see("1 user")
        assert app.put("a").error == "InvalidAccessKeyId"


def test_plain_http_to_another_machine_gets_a_warning(chromium: Browser):
    """The fixture `browser` would fail, since Chromium logs a warning of its own."""
    with zs3.start(extension="users", acl="admin:ANN:first") as server:
        tab = users_page(chromium, server.url.replace("127.0.0.1", "zs3.test"), "ANN", "first")
        tab.click("Add user")
        tab.see("the secret key is not encrypted")


def test_without_the_extension_the_page_says_how_to_load_it(browser: Browser, tmp_path: Path):
    with zs3.start(extension="users", data_dir=tmp_path) as server:
        add_key(raw_client(server), "app")
    with zs3.start(data_dir=tmp_path) as server:
        tab = users_page(browser, server.url)
        tab.see("cannot sign in")
        tab.see("restart the server with --extension=users")
        assert "Add user" not in tab.text()
