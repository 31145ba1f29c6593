"""Which requests get the web console, and with which security headers."""

import base64
import hashlib
import re

import pytest

import zs3
from tools.tests.console.pages import BROWSER, console_host, send_unsigned


def test_only_browsers_get_the_console(server: zs3.RunningServer) -> None:
    url = f"http://{console_host(server)}"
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
        response, text = send_unsigned(server, method, target, headers)
        assert response.status == status, (method, target, headers)
        is_page = status == 200 and target != link
        kind = "text/html; charset=utf-8" if is_page else "application/xml"
        assert response.headers["Content-Type"] == kind
        assert ("<!doctype html>" in text) == (is_page and method == "GET")


def test_no_page_turns_the_console_off() -> None:
    with zs3.start(no_page=True) as server:
        assert send_unsigned(server, "GET", "/", BROWSER)[0].status == 403


def test_the_console_is_self_contained_and_has_a_strict_content_security_policy(
    server: zs3.RunningServer,
) -> None:
    response, text = send_unsigned(server, "GET", "/", BROWSER)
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
def test_the_console_can_use_the_default_credentials_on_a_local_host(host: str) -> None:
    settings = zs3.Settings({}, zs3.API, only_local=True)
    service = zs3.Service(None, settings)
    for method in ("GET", "PUT", "POST", "DELETE"):
        headers = {"host": host, "origin": f"http://{host}"}
        zs3.check_host(service, zs3.Request(method, "/photos/k", "", headers, settings))
