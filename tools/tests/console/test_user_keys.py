"""Adding, disabling and removing users on the web console's Users page."""

import configparser
import json
import shlex
from pathlib import Path

import pytest

import zs3
from support.boto import raw_client
from support.browser import Browser, Tab
from support.presets import add_key
from support.servers import Server
from support.signatures import ADMIN

pytestmark = pytest.mark.slow

SETTINGS = "document.querySelector('dialog label textarea').value"
SECRET = "document.querySelector('dialog .secret textarea')?.value"


def users_page(browser: Browser, url: str, *keys: str) -> Tab:
    tab = Tab(browser, f"{url}/#users")
    tab.sign_in(*keys)
    tab.see("do everything")
    return tab


def fill_in(tab: Tab, *texts: str) -> None:
    for number, text in enumerate(texts):
        tab.write(f"document.querySelectorAll('dialog input')[{number}]", text)


def choose(tab: Tab, option: int) -> None:
    menu = "document.querySelector('dialog select')"
    tab.run(f"{menu}.selectedIndex = {option}; {menu}.dispatchEvent(new Event('change'))")


@pytest.mark.heavy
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
        assert variables["AWS_REGION"] == "us-east-1"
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


def add_app(tab: Tab) -> str:
    """Add a user, and return the secret key that the dialog shows."""
    tab.click("Add user")
    fill_in(tab, "app", "photos")
    tab.click("Add")
    return tab.wait(SECRET)


@pytest.mark.heavy
def test_the_secret_key_has_a_copy_button_and_escape_asks_before_discarding_it(browser: Browser):
    with zs3.start(extension="users") as server:
        tab = users_page(browser, server.url)
        secret = add_app(tab)
        tab.run("document.oncopy = () => { window.copied = getSelection().toString(); }")
        tab.click("Copy")
        assert tab.wait("window.copied") == secret
        for _ in range(2):  # Chromium does not let a page cancel Escape twice in a row
            tab.key("Escape")
            tab.see("Discard the secret key?")
            tab.key("Escape")
            assert tab.wait(SECRET) == secret
        tab.key("Escape")
        tab.click("Discard")
        tab.see("2 users")
        assert not tab.run("document.querySelector('dialog')")


@pytest.mark.heavy
def test_on_the_consoles_own_port_the_settings_name_the_s3_port(browser: Browser, tmp_path: Path):
    options = ("--extension=users", "--page-port=0", f"--acl={':'.join(ADMIN)}")
    with Server(*options, data=tmp_path) as server:
        port = server.wait_for_line(r"web console at").rpartition(":")[2].strip()
        tab = users_page(browser, f"http://127.0.0.1:{port}", *ADMIN[1:])
        add_app(tab)
        assert f"AWS_ENDPOINT_URL=http://127.0.0.1:{server.port}\n" in tab.run(SETTINGS)


@pytest.mark.heavy
def test_the_table_says_what_the_command_says(browser: Browser, capsys):
    roles = "admin:ANN:a,admin@docs:BEN:b,anyone:CY:c,reader:DI:d,writer@photos+docs:ED:e"
    with zs3.start(extension="users", acl=roles) as server:
        add_key(raw_client(server), "app", prefix="team")
        port = server.url.rpartition(":")[2]
        zs3.main(["users", "list", "--json", f"--port={port}", f"--acl={roles}"])
        keys = json.loads(capsys.readouterr().out)["keys"]
        tab = users_page(browser, server.url, "ANN", "a")
        shown = tab.run("[...$('user-list').rows].map(row => row.cells[3].textContent)")
        assert shown == [key["permissions"] for key in keys]


@pytest.mark.heavy
@pytest.mark.parametrize("buckets", [["photos"], ["photos", "videos"]], ids=len)
def test_a_key_with_a_prefix_lands_in_its_folder(browser: Browser, buckets: list[str]):
    with zs3.start(extension="users") as server:
        app = add_key(raw_client(server), "app", buckets=buckets, prefix="a/ü, 5%#")
        app.put("a/ü, 5%#/cat.txt").ok()
        tab = Tab(browser, server.url)
        tab.sign_in(*app.credential[1:])
        if len(buckets) > 1:
            tab.click("photos")
        tab.see("cat.txt")
        tab.run("location.hash = '#/photos/a/'")
        tab.wait("location.hash !== '#/photos/a/'")
        tab.see("cat.txt")


@pytest.mark.heavy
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


@pytest.mark.heavy
def test_disabling_enabling_and_removing_take_effect_at_once(browser: Browser):
    with zs3.start(extension="users") as server:
        app = add_key(raw_client(server), "app")
        tab = users_page(browser, server.url)
        tab.click("Disable")
        tab.see("Disabled")
        assert app.put("a").error == "InvalidAccessKeyId"
        tab.click("Enable")
        tab.wait("$('user-list').rows[1].cells[1].innerText === 'Enabled'")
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


@pytest.mark.heavy
def test_without_the_extension_the_page_says_how_to_load_it(browser: Browser, tmp_path: Path):
    with zs3.start(extension="users", data_dir=tmp_path) as server:
        add_key(raw_client(server), "app")
    with zs3.start(data_dir=tmp_path) as server:
        tab = users_page(browser, server.url)
        tab.see("cannot sign in")
        tab.see("restart the server with --extension=users")
        assert "Add user" not in tab.text()
