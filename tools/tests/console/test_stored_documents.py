"""Stored HTML documents cannot read the secret key that a user enters in the web console."""

from collections.abc import Iterator

import pytest

from support.browser import Browser, Tab
from support.client import Client
from support.servers import ACL, Server
from support.signatures import presign

SITE = b"""<!doctype html><title>site</title><script src="/public/script.js"></script>
<form action="/public/form.html"><input name="a" value="1"><button>Send</button></form>"""
READ_SECRET = """new Promise(resolve => {
  const page = window.open("/");
  const read = () => {
    try { resolve("read " + page.document.getElementById("secret").id); }
    catch (error) { error.name === "TypeError" ? setTimeout(read, 50) : resolve(error.name); }
  };
  read();
})"""  # a TypeError: the page is not loaded yet


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """A server whose console shares the port of the S3 API, which is the default."""
    data = tmp_path_factory.mktemp("pages") / "data"
    with Server(ACL, "--bucket=photos,public", "--public-read=public", data=data) as running:
        for bucket in ("photos", "public"):
            running.client(bucket).put("index.html", SITE, content_type="text/html").ok()
        script = b"document.title = 'ran'"
        running.client("public").put("script.js", script, content_type="text/javascript").ok()
        yield running


def test_a_document_at_a_presigned_url_cannot_read_the_sign_in_form(
    server: Server, browser: Browser
) -> None:
    host = f"zs3.test:{server.port}"
    tab = Tab(browser, f"http://{host}{presign('GET', host, '/photos/index.html')}")
    assert tab.run("document.title") == "ran"
    assert tab.run(READ_SECRET) == "SecurityError"


@pytest.mark.heavy
@pytest.mark.parametrize("host", ["127.0.0.1", "zs3.test"])
def test_a_public_site_has_a_different_origin_than_the_console(
    server: Server, browser: Browser, host: str
) -> None:
    """Browsers fill saved passwords into all forms of an origin."""
    tab = Tab(browser, f"http://{host}:{server.port}/public/index.html")
    assert tab.run("document.title") == "ran" and tab.run("origin") == "null"
    assert tab.run(READ_SECRET) == "SecurityError"
    tab.reload("Send")
    assert tab.run("location.search") == "?a=1"


def test_a_site_with_its_own_host_can_use_local_storage(server: Server, browser: Browser) -> None:
    tab = Tab(browser, f"http://public.localhost:{server.port}/index.html")
    assert tab.run("localStorage.a = 1") == 1
    assert tab.run("fetch('script.js').then(answer => answer.status)") == 200


@pytest.mark.parametrize(("kind", "is_document"), {
    "text/html": True, "Text/HTML; charset=utf-8": True, "image/svg+xml": True, "text/xml": True,
    "html": True, "*/*": True,  # browsers guess the type
    "text/plain": False, "application/pdf": False, "text/javascript; charset=utf-8": False,
}.items())  # fmt: skip
def test_only_documents_are_sandboxed(disk: Client, kind: str, is_document: bool) -> None:
    disk.put("k", b"x", content_type=kind).ok()
    assert is_document == ("sandbox" in disk.get("k").headers.get("content-security-policy", ""))


@pytest.mark.parametrize(("host", "path", "is_isolated"), [
    ("s3.test", "/public-bucket/index.html", True),
    ("localhost:9000", "/public-bucket/index.html", True),
    ("public-bucket.s3.test", "/index.html", False),
])  # fmt: skip
def test_a_site_is_sandboxed_unless_it_has_its_own_host(
    disk: Client, host: str, path: str, is_isolated: bool
) -> None:
    document, key = {"content-type": "text/html"}, path.removeprefix("/public-bucket")
    disk.request("PUT", f"/public-bucket{key}", headers=document).ok()
    answer = disk.unsigned("GET", path, {"host": host, "x-forwarded-proto": "https"}).ok()
    assert is_isolated == ("content-security-policy" in answer.headers)
