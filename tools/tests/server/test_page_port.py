"""--page-port: the web page on a port of its own, and documents in buckets without a sandbox."""

from __future__ import annotations

import re
import urllib.error
import urllib.request
from pathlib import Path

import pytest

import zs3
from support.client import Answer, Client
from support.servers import ACL, Server

BROWSER = {"accept": "text/html,*/*"}


def browse(port: int, path: str = "/", host: str = "localhost") -> Answer:
    """The answer that a browser gets."""
    client = Client([port])
    answer = client.unsigned("GET", path, BROWSER | {"host": f"{host}:{port}"})
    client.close()
    return answer


@pytest.mark.parametrize(
    "option", ["--page-port=0", "--console-address=:0", "--console-address=127.0.0.1:0"]
)
def test_the_page_is_on_its_port_only_and_documents_elsewhere_run_all_scripts(
    folder: Path, option: str
) -> None:
    options = ACL, option, "--bucket=site", "--public-read=site"
    with Server(*options, data=folder) as server:
        s3 = server.client("site")
        s3.put("index.html", b"<p>", content_type="text/html").ok()
        moved = browse(server.port)
        assert moved.status == 302
        found = re.fullmatch(r"http://localhost:(\d+)/", moved.headers["location"])
        port = int(found[1]) if found else 0
        assert b"<title>zs3</title>" in browse(port).ok().body
        for at, is_isolated in ((server.port, False), (port, True)):
            shown = browse(at, "/site/index.html").ok()
            assert ("content-security-policy" in shown.headers) == is_isolated
        assert browse(server.port, host="s3.example.com").status == 403  # perhaps of a proxy
        proxied = s3.unsigned("GET", "/", BROWSER | {"x-forwarded-proto": "https"})
        assert proxied.headers["location"] == f"http://127.0.0.1:{port}/"  # it has no TLS
        s3.close()


def test_without_the_page_its_port_is_not_opened() -> None:
    with zs3.start(no_page=True, page_port=0) as server:
        asked = urllib.request.Request(server.url, headers=BROWSER)
        with pytest.raises(urllib.error.HTTPError, match="403"):
            urllib.request.urlopen(asked)


def test_servers_in_tests_show_documents_as_s3_does_and_have_a_page() -> None:
    """A report that a test suite uploads can be opened."""
    with zs3.start(bucket="site", public_read="site") as server:
        server.client().put_object(
            Bucket="site", Key="index.html", Body=b"<p>", ContentType="text/html"
        )
        with urllib.request.urlopen(f"{server.url}/site/index.html") as shown:
            assert "Content-Security-Policy" not in shown.headers
        with urllib.request.urlopen(urllib.request.Request(server.url, headers=BROWSER)) as page:
            assert page.url != f"{server.url}/" and b"<title>zs3</title>" in page.read()


@pytest.mark.parametrize("text", ["9001/tcp", "localhost", "65536", "localhost:"])
def test_another_text_than_a_port_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="is not a port such as 9001"):
        zs3.read_arguments([f"--page-port={text}"])


def test_the_last_port_is_accepted_and_that_of_kubernetes_ignored(monkeypatch) -> None:
    assert zs3.read_arguments(["--page-port=65535"]).page_port == "65535"
    monkeypatch.setenv("ZS3_PAGE_PORT", "tcp://10.0.0.1:9001")  # of a service zs3-page
    assert zs3.read_arguments([]).page_port == ""


@pytest.mark.parametrize(
    ("options", "asked", "address"),
    [
        ([], "0.0.0.0", "127.0.0.1"),
        ([ACL], "0.0.0.0", "0.0.0.0"),
        (["--host=0.0.0.0"], "127.0.0.1", "127.0.0.1"),
    ],
)
def test_the_default_keys_stay_on_this_machine(
    options: list[str], asked: str, address: str
) -> None:
    """The port of the page answers all requests of S3, too."""
    args = zs3.read_arguments([*options, "--port=0", f"--console-address={asked}:0"])
    for listener in zs3.open_listeners(args):
        listener.close()
    assert args.page_host == address
