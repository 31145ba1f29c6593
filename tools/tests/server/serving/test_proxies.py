"""nginx, Caddy and Apache as reverse proxies, with the configurations in the guides."""

import contextlib
import functools
import json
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
from support.key_commands import key_in
from support.proxies import nginx_command
from support.servers import (
    ACL,
    HERE,
    Server,
    enter_nodes,
    reachable,
    run_zs3,
    running_program,
    wait_until,
)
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


@contextlib.contextmanager
def running_proxy(configure: Any, folder: Path, upstream: int) -> Iterator[int]:
    """Run a proxy for TLS with the certificate `folder`/tls.pem, and yield its port."""
    search = f"{os.environ['PATH']}:/usr/sbin"
    if not (shutil.which(configure.__name__, path=search) and shutil.which("openssl")):
        pytest.skip(f"{configure.__name__} or openssl is not installed")
    subprocess.run(
        ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=localhost",
         "-keyout", folder / "tls.key", "-out", folder / "tls.pem"],
        check=True, capture_output=True,
    )  # fmt: skip
    port = reserve_port()
    homes = dict.fromkeys(("HOME", "XDG_DATA_HOME", "XDG_CONFIG_HOME"), str(folder))
    command = configure(folder, port, upstream)
    environment = os.environ | homes | {"PATH": search}
    with running_program(command, stderr=subprocess.DEVNULL, env=environment) as process:
        wait_until(lambda: process.poll() is not None or reachable("127.0.0.1", port))
        assert process.poll() is None
        yield port


@pytest.fixture(scope="module", params=[nginx, caddy, apache2])
def url(request: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The URL of a proxy for TLS, and a server behind it with the bucket `photos`."""
    folder = tmp_path_factory.mktemp("proxy")
    with (
        Server(ACL, "--bucket=photos", data=folder / "data") as server,
        running_proxy(request.param, folder, server.port) as port,
    ):
        yield f"https://localhost:{port}"
    shutil.rmtree(folder)


def client(url: str, secret: str = ADMIN[2], access: str = ADMIN[1]) -> Any:
    config = boto3.session.Config(
        retries={"total_max_attempts": 1}, s3={"addressing_style": "path"}
    )
    return boto3.client(
        "s3",
        endpoint_url=url,
        region_name="us-east-1",
        verify=False,
        config=config,
        aws_access_key_id=access,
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


def command_through(port: int, folder: Path, line: str) -> Any:
    """Run a zs3 command through the proxy of running_proxy(), and return its JSON."""
    options = ACL, "--https", "--host=localhost", f"--port={port}", "--json"
    done = run_zs3(*line.split(), *options, SSL_CERT_FILE=f"{folder}/tls.pem")
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def upload_outcome(url: str, secret: str, bucket: str, size: int = 1) -> str:
    """Upload an object with the access key `app`. Return "ok", or the error's code."""
    s3 = client(url, secret, "app")
    try:
        s3.put_object(Bucket=bucket, Key=f"2026/{size}", Body=b"x" * size)
    except s3.exceptions.ClientError as error:
        return error.response["Error"]["Code"]
    return "ok"


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.filterwarnings("ignore:Unverified HTTPS request")
@pytest.mark.parametrize("proxy", [nginx, caddy, apache2])
def test_through_a_proxy_an_owner_manages_keys_and_space(proxy: Any, tmp_path: Path) -> None:
    env_file = tmp_path / "app.env"
    with (
        Server(ACL, data=tmp_path / "data", command="server") as server,
        running_proxy(proxy, tmp_path, server.port) as port,
    ):
        url = f"https://localhost:{port}"
        zs3 = functools.partial(command_through, port, tmp_path)
        old = zs3("users add app --bucket=photos")["secret_key"]
        zs3(f"users rotate app --env-file={env_file}")
        secret = key_in(env_file)[2]
        assert f"AWS_ENDPOINT_URL={url}\n" in env_file.read_text()
        assert upload_outcome(url, old, "photos") == "SignatureDoesNotMatch"

        zs3("users edit app --bucket=videos --expires=30d")
        assert upload_outcome(url, secret, "photos") == "AccessDenied"

        zs3("quota videos 1M")
        assert upload_outcome(url, secret, "videos", 700_000) == "ok"
        assert upload_outcome(url, secret, "videos", 600_000) == "QuotaExceeded"
        assert zs3("usage videos")["buckets"][0]["total"]["current_bytes"] == 700_000


@pytest.mark.heavy
@pytest.mark.filterwarnings("ignore:Unverified HTTPS request")
def test_through_a_proxy_an_owner_manages_a_cluster(tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        nodes = enter_nodes(stack, tmp_path, 3, ACL)
        port = stack.enter_context(running_proxy(nginx, tmp_path, nodes[0].port))
        url = f"https://localhost:{port}"
        zs3 = functools.partial(command_through, port, tmp_path)
        old = zs3("users add app --bucket=photos")["secret_key"]
        secret = zs3("users rotate app")["secret_key"]
        assert upload_outcome(nodes[1].url, old, "photos") == "SignatureDoesNotMatch"
        assert upload_outcome(url, secret, "photos", 700_000) == "ok"

        zs3(f"nodes remove 127.0.0.1:{nodes[2].port} --yes")
        addresses = {node["address"] for node in zs3("nodes")["nodes"]}
        assert addresses == {f"127.0.0.1:{node.port}" for node in nodes[:2]}
        assert (
            client(url).head_object(Bucket="photos", Key="2026/700000")["ContentLength"] == 700_000
        )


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
