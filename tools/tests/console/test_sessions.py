"""Nothing of a user stays usable or readable in the console once the session has ended."""

import json

import pytest

from support.browser import Tab
from support.signatures import ADMIN
from tools.tests.console.pages import console_host

pytestmark = pytest.mark.slow

# Notes what the page shows if Chromium revives it from its back/forward cache.
NOTE_REVIVAL = """addEventListener("pageshow", ({ persisted }) =>
    persisted && (localStorage.revived = document.body.innerText))"""
TOMORROW = """void (Date = class extends Date {
    constructor(...given) { super(...(given.length ? given : [Date.now() + 86400000])); }
})"""


def see_sign_in(tab: Tab) -> str:
    """Wait for the sign-in form, and return all that the tab still holds."""
    tab.wait("document.readyState === 'complete' && window.signin?.hidden === false")
    return tab.run("""document.body.innerHTML.replace(/<script>[^]*/, "") + location.hash
        + JSON.stringify([sessionStorage, credentials, $("access").value, $("secret").value])""")


def navigate(tab: Tab, url: str) -> None:
    tab.run("window.isOldPage = true")
    tab.call("Page.navigate", url=url)
    tab.wait("!window.isOldPage && document.readyState === 'complete'")


@pytest.mark.heavy
def test_back_after_signing_out_revives_no_session(browser, docs_server, root):
    root.put("payroll").ok()
    url = f"http://{console_host(docs_server)}/"
    tab = Tab(browser, f"{url}#/docs/")
    tab.sign_in(*ADMIN[1:])
    tab.see("payroll")
    tab.reload()
    tab.see("payroll")
    tab.run(NOTE_REVIVAL)
    navigate(tab, "data:text/html,another site")
    navigate(tab, url)
    tab.see("docs")
    tab.reload("Sign out")
    see_sign_in(tab)
    first = tab.call("Page.getNavigationHistory")["entries"][-3]
    assert first["url"].endswith("#/docs/")
    with tab.loading():
        tab.call("Page.navigateToHistoryEntry", entryId=first["id"])
    kept = see_sign_in(tab)
    assert tab.run("localStorage.revived"), "Chromium has not used its back/forward cache"
    assert "payroll" not in tab.run("localStorage.revived")
    assert "payroll" not in kept and ADMIN[1] not in kept


def test_signing_out_ends_the_session_of_a_duplicated_tab(browser, docs_server):
    url = f"http://{console_host(docs_server)}/"
    first = Tab(browser, url)
    first.sign_in(*ADMIN[1:])
    first.see("docs")
    second = Tab(browser, url, first.context)
    second.run(
        f"sessionStorage.credentials = {json.dumps(first.run('sessionStorage.credentials'))}"
    )
    second.reload()
    second.see("docs")
    with first.loading():
        second.reload("Sign out")
    assert ADMIN[1] not in see_sign_in(first)


@pytest.mark.parametrize("place", ["#signing", "#/"])
def test_an_expired_session_leaves_nothing_to_read(browser, docs_server, root, place):
    root.put("payroll").ok()
    tab = Tab(browser, f"http://{console_host(docs_server)}/#/docs/")
    tab.sign_in(*ADMIN[1:])
    tab.see("payroll")
    tab.reload()
    tab.see("payroll")
    with tab.loading():
        tab.run(f"{TOMORROW}; location.hash = '{place}'")
    kept = see_sign_in(tab)
    assert "expired at midnight" in tab.text()
    assert "payroll" not in kept and ADMIN[1] not in kept and "#/docs" not in kept
    tab.click("How requests are signed")
    tab.see("Canonical request")
    assert "HMAC(" not in tab.text()


@pytest.mark.parametrize("button", ["payroll", "Download", "Share"])
def test_a_disabled_key_is_signed_out_with_the_reason(visit, root, button):
    root.put("payroll", b"x").ok()
    tab = visit("docs/", "read-write").tab
    tab.select("payroll")
    root.request("PUT", "/_zs3/users", {"accessKey": "app", "status": "disabled"}).ok()
    tab.reload(button)
    assert "payroll" not in see_sign_in(tab)
    assert "your access key has been disabled or removed" in tab.text()


def test_the_next_user_starts_at_the_list_of_buckets(visit):
    user = visit("")
    user.click("Users")
    user.tab.reload("Sign out")
    see_sign_in(user.tab)
    assert user.tab.run("location.hash") == ""
    user.tab.sign_in(f"{ADMIN[1]} ", ADMIN[2])  # as pasted
    user.tab.see("docs")
    assert user.tab.run("$('secret').value") == ""


def test_a_failed_attempt_is_not_shown_to_the_next_user(browser, docs_server):
    tab = Tab(browser, docs_server.url)
    tab.sign_in("someone", "else")
    tab.click("Close")
    tab.sign_in(*ADMIN[1:])
    tab.see("docs")
    assert "403" not in tab.run("$('request').textContent")


def test_signing_out_asks_while_work_is_running(visit_by_proxy, proxy, root):
    root.put("a").ok()
    user = visit_by_proxy("docs/")
    user.act_on("a", "Delete")
    held = proxy.add("delay", "DELETE")
    user.tab.click("Delete")
    held.wait()
    user.tab.click("Sign out")
    user.tab.see("Work is still running")
    user.tab.reload("Sign out")
    see_sign_in(user.tab)
    assert "may be incomplete" in user.tab.text()


def test_signing_in_to_a_server_that_hangs_can_be_canceled(browser, proxy):
    tab = Tab(browser, f"http://{proxy.host}/")
    held = proxy.add("delay")
    tab.sign_in(*ADMIN[1:])
    tab.see("Signing in")
    tab.click("Cancel")
    see_sign_in(tab)
    held.end()
    tab.click("Sign in")
    tab.see("docs")
