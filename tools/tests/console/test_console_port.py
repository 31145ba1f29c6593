"""--page-port: the web console on a separate port, and stored documents without a sandbox."""

import re
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

import pytest

import zs3
from support.client import Answer, Client
from support.servers import ACL, Server
from zs3_tools.program.arguments import read_arguments
from zs3_tools.program.serving import open_listeners

BROWSER = {"accept": "text/html,*/*"}


def browse(port: int, path: str = "/", host: str = "localhost") -> Answer:
    """Return the response that a browser gets."""
    client = Client([port])
    answer = client.unsigned("GET", path, BROWSER | {"host": f"{host}:{port}"})
    client.close()
    return answer


@pytest.mark.parametrize(
    "option", ["--page-port=0", "--console-address=:0", "--console-address=127.0.0.1:0"]
)
def test_only_the_console_port_serves_the_console_and_sandboxes_documents(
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


@pytest.mark.parametrize(("address", "is_named"), [("127.0.0.1", True), ("0.0.0.0", False)])
def test_the_s3_port_is_named_only_if_it_listens_where_the_console_does(
    folder: Path, address: str, is_named: bool
) -> None:
    with Server(ACL, "--host=127.0.0.1", f"--console-address={address}:0", data=folder) as server:
        port = urllib.parse.urlsplit(browse(server.port).headers["location"]).port or 0
        client = Client([port])
        response = client.request("GET", "/", headers={"x-zs3-permissions": ""}).ok()
        client.close()
    assert ("x-zs3-port" in response.headers) == is_named


def test_no_page_also_turns_off_the_console_port() -> None:
    with zs3.start(no_page=True, page_port=0) as server:
        asked = urllib.request.Request(server.url, headers=BROWSER)
        with pytest.raises(urllib.error.HTTPError, match="403"):
            urllib.request.urlopen(asked)


def test_a_test_server_has_a_console_and_does_not_sandbox_documents() -> None:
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
def test_an_invalid_port_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="is not a port such as 9001"):
        read_arguments([f"--page-port={text}"])


def test_port_65535_is_accepted_and_a_kubernetes_service_variable_is_ignored(monkeypatch) -> None:
    assert read_arguments(["--page-port=65535"]).page_port == "65535"
    monkeypatch.setenv("ZS3_PAGE_PORT", "tcp://10.0.0.1:9001")  # of a service zs3-page
    assert read_arguments([]).page_port == ""


@pytest.mark.parametrize(
    ("options", "asked", "address"),
    [
        ([], "0.0.0.0", "127.0.0.1"),
        ([ACL], "0.0.0.0", "0.0.0.0"),
        (["--host=0.0.0.0"], "127.0.0.1", "127.0.0.1"),
    ],
)
def test_with_default_credentials_the_console_port_listens_on_loopback(
    options: list[str], asked: str, address: str
) -> None:
    """The console's port also serves the whole S3 API."""
    args = read_arguments([*options, "--port=0", f"--console-address={asked}:0"])
    for listener in open_listeners(args):
        listener.close()
    assert args.page_host == address
