"""Helpers for the tests of the web console."""

import contextlib
import http.client
import json
from collections.abc import Iterator
from typing import Any

import zs3
from support.browser import Tab

BROWSER = {"Accept": "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8"}

SCRIPT = "<script>document.title='run'</script>"


def object_keys(s3: Any) -> list[str]:
    return [each["Key"] for each in s3.list_objects_v2(Bucket="photos").get("Contents", ())]


def requests(tab: Tab) -> list[str]:
    """Return the last requests as the console lists them, newest first."""
    return list(tab.run("[...$('request')].map(option => option.text)"))


def buttons(tab: Tab) -> list[str]:
    """Return the visible buttons of the open dialog or else of the page, except those in rows."""
    return list(
        tab.run("""(() => {
        const all = (document.querySelector("dialog") ?? document).querySelectorAll("button");
        return [...all].filter(each => each.offsetParent)
            .filter(each => !each.closest("#list") && !each.matches(".turn"))
            .map(each => each.textContent);
    })()""")
    )


def rows(tab: Tab) -> list[str]:
    """Return the names in the list."""
    return list(tab.run("[...$('list').querySelectorAll('bdi')].map(name => name.textContent)"))


def select_all(tab: Tab) -> None:
    tab.press("$('list').querySelector('input')")
    tab.click("Select all")


def send_unsigned(
    server: zs3.RunningServer, method: str, target: str, headers: dict[str, str], host: str = ""
) -> tuple[http.client.HTTPResponse, str]:
    """Send an unsigned request to the console's port, or to another host."""
    with contextlib.closing(http.client.HTTPConnection(host or console_host(server))) as connection:
        connection.request(method, target, headers=headers)
        response = connection.getresponse()
        return response, response.read().decode()


def console_host(server: zs3.RunningServer) -> str:
    moved = send_unsigned(server, "GET", "/", BROWSER, server.url[7:])[0].headers["Location"]
    return (moved or server.url).split("/")[2]


@contextlib.contextmanager
def reloading(tab: Tab) -> Iterator[None]:
    """After the block, wait until the list has been reloaded. Until then, it ignores clicks."""
    tab.run("view.isOld = true")
    yield
    tab.wait("!view.isOld")


def settle(tab: Tab) -> None:
    """Wait until the page has finished its work, or waits for the user."""
    is_idle = "pendingRequests === 0 && !document.querySelector('progress')"
    while not tab.run(is_idle):  # an operation on many files may take long, but must not stall
        tab.wait(f"({is_idle}) || startedRequests > {tab.run('startedRequests') + 20}")
    tab.wait(is_idle)
    # An uncaught error reaches its dialog in a later task.
    tab.run("new Promise((resolve) => setTimeout(resolve))")
    tab.wait(is_idle)


def open_console(tab: Tab, url: str, access: str, secret: str) -> None:
    """Load the console afresh, and sign in."""
    tab.run("onbeforeunload = null; addEventListener('pagehide', () => sessionStorage.clear())")
    tab.run("window.isOldPage = true; history.replaceState(null, '', '/?old')")
    tab.call("Page.navigate", url=url)
    tab.wait("!window.isOldPage && document.readyState === 'complete'")
    tab.run(f"$('access').value = {json.dumps(access)}; $('secret').value = {json.dumps(secret)}")
    tab.run("$('signin').requestSubmit()")
    tab.wait("!$('folder').hidden || document.querySelector('dialog') !== null")
    settle(tab)
