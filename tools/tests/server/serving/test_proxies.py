"""nginx, Caddy and Apache as reverse proxies, with the configurations in the guides."""

import contextlib
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from ports import reserve_port
from support.client import Client, signed_put
from support.docs import code_blocks
from support.proxies import nginx_command
from support.servers import ACL, HERE, Server, reachable, running_program, wait_until
from support.signatures import ADMIN

boto3 = pytest.importorskip("boto3", reason="boto3 is not installed")

DOCUMENTED = (HERE / "docs/guides/https.md").read_text()
BODY = os.urandom(2**20) * 30
REFUSED = {
    "SignatureDoesNotMatch": {},  # the request has a wrong secret
    "NoSuchBucket": {"Bucket": "missing"},
    "PreconditionFailed": {"IfNoneMatch": "*"},
    "MetadataTooLarge": {"Metadata": {"a": "x" * 3000}},
    "InvalidStorageClass": {"StorageClass": "GLACIER"},
    "BadDigest": {"ContentMD5": "A" * 22 + "=="},
}


def nginx(folder: Path, port: int, upstream: int) -> list[str]:
    """Write the documented configuration. Returns the command that starts nginx with it."""
    text = re.findall(r"```nginx\n(.*?)```", DOCUMENTED, re.S)[0]
    text = re.sub("/etc/ssl/s3.example.com", f"{folder}/tls", text)
    text = text.replace("listen 443", f"listen 127.0.0.1:{port}").replace("9000", str(upstream))
    return nginx_command(folder, text)


def caddy(folder: Path, port: int, upstream: int) -> list[str]:
    """The same for Caddy, with the certificate of the test."""
    text = re.findall(r"```\n(s3.example.com \{.*?\n\})\n```", DOCUMENTED, re.S)[0]
    site = f"https://localhost:{port} {{\n bind 127.0.0.1\n tls {folder}/tls.pem {folder}/tls.key"
    text = text.replace("s3.example.com {", site).replace("9000", str(upstream))
    (folder / "Caddyfile").write_text(f"{{\n admin off\n auto_https off\n}}\n{text}\n")
    return ["caddy", "run", "--config", f"{folder}/Caddyfile", "--adapter", "caddyfile"]


def apache2(folder: Path, port: int, upstream: int) -> list[str]:
    """The same for Apache, as Debian packages it."""
    text = (HERE / "docs/examples/apache.conf").read_text()
    text = re.sub("/etc/ssl/s3.example.com", f"{folder}/tls", text).replace("9000", str(upstream))
    program = shutil.which("apache2", path=f"{os.environ['PATH']}:/usr/sbin") or ""
    modules = Path(program).parents[1] / "lib/apache2/modules"
    loaded = "\n".join(
        f"LoadModule {name}_module {modules}/mod_{name}.so"
        for name in ("mpm_event", "authz_core", "headers", "proxy", "proxy_http", "ssl")
    )
    own = f"PidFile {folder}/pid\nErrorLog {folder}/log\nMutex file:{folder}\n"
    text = f"{loaded}\nListen 127.0.0.1:{port}\n{own}" + text.replace("*:443", f"*:{port}")
    (folder / "apache.conf").write_text(text)
    return [program, "-f", f"{folder}/apache.conf", "-D", "FOREGROUND"]


@pytest.fixture(scope="module", params=[nginx, caddy, apache2])
def url(request: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The URL of a proxy for TLS, and a server behind it with the bucket `photos`."""
    program, folder = request.param.__name__, tmp_path_factory.mktemp("proxy")
    search = f"{os.environ['PATH']}:/usr/sbin"
    if not (shutil.which(program, path=search) and shutil.which("openssl")):
        pytest.skip(f"{program} or openssl is not installed")
    subprocess.run(
        ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=localhost",
         "-keyout", folder / "tls.key", "-out", folder / "tls.pem"],
        check=True, capture_output=True,
    )  # fmt: skip
    port = reserve_port()
    homes = dict.fromkeys(("HOME", "XDG_DATA_HOME", "XDG_CONFIG_HOME"), str(folder))
    with Server(ACL, "--bucket=photos", data=folder / "data") as server:
        command = request.param(folder, port, server.port)
        environment = os.environ | homes | {"PATH": search}
        with running_program(command, stderr=subprocess.DEVNULL, env=environment) as process:
            wait_until(lambda: process.poll() is not None or reachable("127.0.0.1", port))
            assert process.poll() is None
            yield f"https://localhost:{port}"
    shutil.rmtree(folder)


def client(url: str, secret: str = ADMIN[2]) -> Any:
    config = boto3.session.Config(
        retries={"total_max_attempts": 1}, s3={"addressing_style": "path"}
    )
    return boto3.client(
        "s3",
        endpoint_url=url,
        region_name="us-east-1",
        verify=False,
        config=config,
        aws_access_key_id=ADMIN[1],
        aws_secret_access_key=secret,
    )


@pytest.mark.heavy
@pytest.mark.filterwarnings("ignore:Unverified HTTPS request")
def test_through_a_proxy_a_large_upload_succeeds_or_has_its_error(url: str) -> None:
    s3, wrong = client(url), client(url, "wrong")
    s3.put_object(Bucket="photos", Key="k", Body=BODY)
    assert s3.get_object(Bucket="photos", Key="k")["Body"].read() == BODY
    for code, change in REFUSED.items():
        sender = s3 if change else wrong
        with pytest.raises(s3.exceptions.ClientError) as caught:
            sender.put_object(**{"Bucket": "photos", "Key": "k", "Body": BODY} | change)
        assert caught.value.response["Error"]["Code"] == code


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Unverified HTTPS request")
@pytest.mark.heavy_after_first
def test_through_a_proxy_metadata_keeps_its_names(url: str) -> None:
    """Caddy capitalises the names in responses."""
    s3, metadata = client(url), {"my-name": "1", "my_name": "2", "my.name": "3"}
    s3.put_object(Bucket="photos", Key="k", Body=b"x", Metadata=metadata)
    found = s3.head_object(Bucket="photos", Key="k")["Metadata"]
    assert {name.lower(): value for name, value in found.items()} == metadata


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Unverified HTTPS request")
def test_through_a_proxy_keys_are_unchanged(url: str) -> None:
    s3 = client(url)
    for key in ("a//b", "a%2Fb", "a b+c&d;é", "folder/"):
        s3.put_object(Bucket="photos", Key=key, Body=key.encode())
        assert s3.get_object(Bucket="photos", Key=key)["Body"].read() == key.encode()


@pytest.mark.parametrize("is_proxy", [False, True])
def test_an_upload_is_rejected_only_after_its_body_if_it_comes_through_a_proxy(
    disk: Client, is_proxy: bool
) -> None:
    header = {"x_forwarded_for": "192.0.2.1"} if is_proxy else {}
    with disk.connect() as connection:
        connection.send(signed_put(disk, "k", 2_000_000, if_match='"0"', **header))
        connection.send(bytes(1_000_000))
        connection.socket.settimeout(0.5)
        if is_proxy:
            with pytest.raises(TimeoutError):
                connection.socket.recv(1)
            connection.send(bytes(1_000_000))
        connection.socket.settimeout(20)
        assert connection.answer().error == "NoSuchKey"


@pytest.mark.slow
def test_nginx_gives_a_website_its_own_domain(tmp_path: Path) -> None:
    program = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
    if not program:
        pytest.skip("nginx is not installed")
    [recipe] = code_blocks("docs/guides/browser-access.md", "nginx")
    options = ACL, "--bucket=site", "--public-read=site", "--domain=s3.example.com"
    port = reserve_port()
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(Server(*options, data=tmp_path / "data"))
        s3 = client(server.url)
        for key in ("index.html", "a b/index.html", "404.html"):
            s3.put_object(Bucket="site", Key=key, Body=key.encode(), ContentType="text/html")
        pages = {"IndexDocument": {"Suffix": "index.html"}, "ErrorDocument": {"Key": "404.html"}}
        s3.put_bucket_website(Bucket="site", WebsiteConfiguration=pages)
        recipe = recipe.replace("9000", str(server.port))
        command = nginx_command(tmp_path, recipe.replace("listen 80", f"listen 127.0.0.1:{port}"))
        stack.enter_context(running_program([program, *command[1:]]))
        wait_until(lambda: reachable("127.0.0.1", port))
        visitor = stack.enter_context(contextlib.closing(Client([port], "")))
        headers = {"host": "www.example.com", "accept": "*/*", "authorization": "Basic YTpi"}
        for target, page in {
            "/": (200, b"index.html"),
            "/?list-type=2": (200, b"index.html"),
            "/a%20b/?location=paris": (200, b"a b/index.html"),
            "/missing": (404, b"404.html"),
        }.items():
            answer = visitor.unsigned("GET", target, headers)
            assert (answer.status, answer.body) == page
            assert "content-security-policy" not in answer.headers
        assert visitor.unsigned("GET", "/a%20b", headers).headers["location"] == "/a%20b/"
        home = visitor.unsigned("GET", "/", {"x-amz-anything": "1"})
        assert home.body == b"index.html"  # a cache would give a listing to all visitors
        assert visitor.unsigned("GET", "/", {"if-none-match": home.etag}).status == 304
        assert visitor.unsigned("GET", "/", {"range": "bytes=0-4"}).body == b"index"
        for stale in (
            {"if-match": '"old"'},
            {"if-unmodified-since": "Sat, 01 Jan 2000 00:00:00 GMT"},
        ):
            assert visitor.unsigned("GET", "/", {"range": "bytes=5-", **stale}).status == 412
        for path in "/minio/health/live", "/minio/v2/metrics/cluster", "/_zs3/health":
            assert visitor.unsigned("GET", path).status == 404
