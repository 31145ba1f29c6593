"""What a host name means, and which web pages may use the default credentials."""

import contextlib

import pytest

import zs3
from support.client import Client
from support.commands import ZS3, started
from support.signatures import presign_v2
from zs3_tools.program.arguments import make_settings, read_arguments
from zs3_tools.server.storage.store import ServerStore

DEFAULT = ("admin", "minioadmin", "minioadmin")
SIGNED = {"authorization": "AWS minioadmin:signature"}
BROWSER = {"user-agent": "Mozilla/5.0"}
HTTPS = {"x-forwarded-proto": "https"}
ALLOWED = "https://app.example"


@pytest.mark.parametrize(
    ("is_blocked", "line", "headers"),
    [
        (True, "POST localhost", {"origin": "https://evil.example"}),
        (True, "POST minio", {"origin": "null"}),
        (True, "POST evil.example", {"origin": "http://evil.example"}),
        (True, "PUT evil.example", SIGNED | {"origin": "http://evil.example"}),
        (True, "GET evil.example", SIGNED | BROWSER),
        (True, "GET evil.example", SIGNED | BROWSER | HTTPS),
        (True, "GET evil.example", SIGNED | {"referer": "http://evil.example/page"}),
        (True, "GET evil.example?X-Amz-%53ignature=a", BROWSER),
        (False, "POST localhost", {"origin": ALLOWED}),
        (False, "POST s3.example", {"origin": ALLOWED}),
        (False, "POST s3.example", {}),
        (False, "POST minio", SIGNED | {"origin": "http://localhost:8080"}),  # behind a proxy
        (False, "GET minio.default", SIGNED),
        (False, "GET nas.lan", SIGNED | BROWSER),
        (False, "GET s3.example", BROWSER),
        (False, "GET s3.example?Signature=a", BROWSER | {"referer": "http://localhost:3000/"}),
        (False, "GET s3.example", SIGNED | BROWSER | HTTPS | {"sec-fetch-site": "same-origin"}),
    ],
)
def test_on_all_addresses_only_foreign_pages_are_blocked(folder, is_blocked, line, headers):
    method, target = line.split()
    host, _, query = target.partition("?")
    with contextlib.closing(ServerStore(str(folder))) as store:
        for secret in "minioadmin", "private":
            flags = ["--host=0.0.0.0", f"--cors-origin={ALLOWED}", f"--acl=admin:a:{secret}"]
            settings = make_settings(read_arguments(flags))
            request = zs3.Request(method, "/bucket", query, {"host": host} | headers, settings)
            body = zs3.Service(store, settings).respond(request).body
            assert (b"default credentials" in body) == (is_blocked and secret == "minioadmin")


def test_minio_domain_is_the_server_for_routes_signatures_and_the_sandbox(tmp_path):
    variables = {"MINIO_DOMAIN": "corp.test", "ZS3_BUCKET": "site", "ZS3_WORKERS": "1"}
    with (
        started(*ZS3, "server", "--address=:0", str(tmp_path), **variables) as server,
        contextlib.closing(Client([server.port], "site", DEFAULT)) as s3,
    ):
        s3.put("page", b"<p>", content_type="text/html").ok()
        url = presign_v2("GET", "/site/page", credential=DEFAULT)
        for host in "minio.corp.test", "MINIO.corp.test.:9000":
            page = s3.unsigned("GET", url, {"host": host}).ok()
            assert page.headers["content-security-policy"].startswith("sandbox")
            s3.request("GET", "/_zs3/status", headers={"host": host}).ok()
        own = s3.unsigned("GET", url.removeprefix("/site"), {"host": "site.corp.test"}).ok()
        assert "content-security-policy" not in own.headers


@pytest.mark.parametrize("path", ["/_zs3/status", "/_zs3/metrics", "/minio/admin/v3/info"])
def test_on_all_addresses_the_servers_own_paths_are_guarded_too(folder, path):
    args = read_arguments(["--host=0.0.0.0", "--extension=metrics,users"])
    headers = {"host": "evil.example"} | SIGNED | BROWSER
    request = zs3.Request("GET", path, "", headers, make_settings(args))
    with contextlib.closing(ServerStore(str(folder))) as store:
        assert b"default credentials" in zs3.Service(store, request.settings).respond(request).body
