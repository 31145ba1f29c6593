"""Editing, expiring and rotating a key on the web console's Users page."""

import shlex
import time

import pytest

from support.browser import Browser, Tab
from support.key_commands import listed, new_key, outcome, users
from support.servers import single_server

pytestmark = pytest.mark.slow
INPUTS = "document.querySelectorAll('dialog input')"


@pytest.fixture
def port(request, tmp_path):
    kind = getattr(request, "param", "standalone")
    with single_server(
        kind, "--extension=users", "--host=127.0.0.1", data=tmp_path / "data"
    ) as one:
        yield one.port


def users_page(browser: Browser, port: int) -> Tab:
    tab = Tab(browser, f"http://127.0.0.1:{port}/#users")
    tab.sign_in()
    tab.see("do everything")
    return tab


def shown_settings(tab: Tab) -> dict[str, str]:
    text = tab.wait("document.querySelector('dialog label textarea')?.value")
    return dict(word.split("=") for word in shlex.split(text)[1::2])


@pytest.mark.heavy_after_first
@pytest.mark.parametrize("port", ["cluster", "standalone"], indirect=True)
def test_a_key_is_edited_and_rotated_and_only_the_changed_fields_are_sent(browser, port):
    old = new_key(port, "app", "--bucket=photos", "--prefix=a", "--expires=2040-06-30T12:00Z")
    outcome(port, old, key="a/k")
    tab = users_page(browser, port)
    tab.see(time.strftime("%Y-%m-%d", time.gmtime()))
    tab.click("Edit")
    tab.wait(f"{INPUTS}.length === 3")
    assert tab.run(f"[...{INPUTS}].map(each => each.value)") == ["photos", "a/", "2040-06-30"]
    users(port, "edit", "app", "--read-only").ok()  # another admin's change must stay
    expires = listed(port)["app"]["expires"]
    tab.write(f"{INPUTS}[0]", "photos, videos")
    tab.click("Save")
    tab.see("read photos/a/, videos/a/")
    assert listed(port)["app"]["expires"] == expires

    for day, wanted in ("2041-01-01", 2240611200), ("", None):
        tab.click("Edit")
        tab.wait(f"{INPUTS}.length === 3")
        tab.run(f"{INPUTS}[2].value = '{day}'; {INPUTS}[1].value = ''")
        tab.click("Save")
        tab.wait("!document.querySelector('dialog') && $('users-page').ariaBusy === 'false'")
        assert listed(port)["app"]["expires"] == wanted

    tab.click("Rotate")
    tab.click("Cancel")
    assert outcome(port, old) == "ok"
    tab.click("Rotate")
    tab.see("stops working at once")
    tab.click("Rotate")
    new = "user", "app", shown_settings(tab)["AWS_SECRET_ACCESS_KEY"]
    assert [outcome(port, old), outcome(port, new)] == ["SignatureDoesNotMatch", "ok"]


def test_on_a_phone_the_last_use_has_a_label_and_the_buttons_fit(browser, port):
    new_key(port, "app")
    tab = users_page(browser, port)
    screen = {"width": 320, "height": 667, "deviceScaleFactor": 1, "mobile": True}
    tab.call("Emulation.setDeviceMetricsOverride", **screen)
    cell = "document.querySelector('.last-used:not(:empty)')"
    tab.wait(f"getComputedStyle({cell}, '::before').content.includes('Last used')")
    assert tab.run("document.documentElement.scrollWidth") == screen["width"]


@pytest.mark.heavy
def test_a_new_key_can_expire_and_gets_the_https_address(browser, tmp_path):
    certificate = pytest.importorskip("trustme").CA().issue_cert("s3.example.test")
    certificate.private_key_and_cert_chain_pem.write_to_path(tmp_path / "tls.pem")
    flags = "--extension=users,https", f"--certificate={tmp_path}/tls.pem", "--host=127.0.0.1"
    with single_server("standalone", *flags, data=tmp_path / "data") as server:
        tab = users_page(browser, server.port)
        tab.click("Add user")
        tab.write(f"{INPUTS}[0]", "app")
        tab.write(f"{INPUTS}[1]", "photos")
        tab.run(f"{INPUTS}[3].value = '2041-01-01'")
        tab.click("Add")
        assert shown_settings(tab)["AWS_ENDPOINT_URL"] == f"https://s3.example.test:{server.port}"
        assert listed(server.port)["app"]["expires"] == 2240611200
