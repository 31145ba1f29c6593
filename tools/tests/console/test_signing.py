"""The web console's signatures, and its page "How requests are signed"."""

import hashlib
import hmac
import json

import pytest

import zs3
from support.browser import Tab
from tools.tests.console.pages import console_host


def steps(tab: Tab) -> dict[str, str]:
    """Return the texts that the console shows about the last request."""
    tab.run("location.hash = '#signing'")
    tab.wait("$('sent').textContent && $('signing-page').offsetParent !== null")
    return dict(tab.run("[...document.querySelectorAll('pre')].map(e => [e.id, e.textContent])"))


@pytest.mark.slow
def test_each_step_of_a_signature_is_shown(tab: Tab, server: zs3.RunningServer) -> None:
    shown = steps(tab)
    canonical, text = shown["canonical-request"][:-1], shown["string-to-sign"]
    lines = canonical.split("\n")
    assert lines[:3] == ["GET", "/", "prefix="] and lines[3] == f"host:{console_host(server)}"
    _, date, scope, digest = text.split("\n")
    assert digest == hashlib.sha256(canonical.encode()).hexdigest()
    key = zs3.signing_key("minioadmin", date[:8], scope.split("/")[1])
    assert shown["signing-keys"].endswith(f'HMAC(key 3, "aws4_request") = {key.hex()}')
    assert shown["signature"] == zs3.signature(key, text)
    assert f"Signature={shown['signature']}" in shown["sent"]
    assert shown["received"].startswith("200\n") and "<Name>photos</Name>" in shown["received"]
    colors = tab.run("""[...document.querySelectorAll("pre span")]
        .map(({textContent, style}) => [textContent, style.background])""")
    assert len(set(map(tuple, colors))) == len(dict(colors)) == len({color for _, color in colors})
    assert [text for text, _ in colors].count(shown["signature"]) == 2
    tab.run("reloadView()")  # as after an upload
    tab.click("Back")
    tab.see("photos")


@pytest.mark.slow
def test_a_line_that_a_proxy_changed_is_marked(tab: Tab) -> None:
    """The test acts like a proxy that changes the query."""
    tab.run("""void (fetch = (fetch => (target, options) =>
        fetch(target.replace("prefix=", "prefix=x"), options))(fetch))""")
    tab.run("void reloadView()")
    tab.see("The secret key is wrong, or a proxy is modifying requests")
    steps(tab)
    assert tab.run("[...document.querySelectorAll('mark')].map(line => line.textContent)") == [
        "prefix=\nOn the server: prefix=x\n"
    ]


def test_hmac_matches_the_standard_library_for_short_and_long_keys(tab: Tab) -> None:
    for key in ("", "k" * 64, "k" * 65):
        digest = hmac.digest(key.encode(), b"text", "sha256").hex()
        assert tab.run(f"hex(hmac(utf8('{key}'), utf8('text')))") == digest


def test_sha256_matches_hashlib(tab: Tab) -> None:
    for text in ("", "abc", "é" * 27, "x" * 55, "x" * 56, "x" * 64, "x" * 1000):
        digest = hashlib.sha256(text.encode()).hexdigest()
        assert tab.run(f"hex(sha256(utf8({json.dumps(text)})))") == digest
