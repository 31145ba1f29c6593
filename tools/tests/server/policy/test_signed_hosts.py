"""--signed-host: presigned URLs that were signed for another name of the server. In a Compose
network, an application signs http://minio:9000/..., and a browser opens
http://localhost:9000/..."""

import json
import os
import re
import shutil
import subprocess
import urllib.parse
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from support.client import Answer, Client, head_bytes
from support.servers import HERE, Server
from support.signatures import ADMIN, Signer, key_path, presign, presign_v2
from zs3_tools.program.arguments import read_arguments

DOCKER_GUIDE = (HERE / "docs/guides/docker.md").read_text()
OPTIONS = [f"--acl={':'.join(ADMIN)}", "--signed-host=Minio:9000,s3.example.com:443"]


@pytest.fixture(scope="module")
def s3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    """A client of a server with OPTIONS and the object photos/a cat."""
    data = tmp_path_factory.mktemp("links") / "data"
    with Server(*OPTIONS, "--bucket=photos", data=data) as server:
        client = server.client("photos")
        client.put("a cat", b"meow").ok()
        yield client
        client.close()


def browse(s3: Client, url: str, method: str = "GET", body: bytes = b"") -> Answer:
    """Request a URL in which localhost has replaced minio:9000."""
    parts = urllib.parse.urlsplit(url)
    host = parts.netloc.replace("minio:9000", f"localhost:{s3.ports[0]}")
    return s3.unsigned(method, f"{parts.path}?{parts.query}", {"host": host}, body)


@pytest.mark.parametrize(
    ("signed", "opened", "path"),
    [
        ("minio:9000", "localhost:9000", "/photos/a%20cat"),
        ("minio:9000", "127.0.0.1:8080", "/photos/a%20cat"),
        ("s3.example.com", "localhost", "/photos/a%20cat"),
        ("photos.minio:9000", "photos.localhost:9000", "/a%20cat"),
        ("photos.s3.example.com", "photos.s3.localhost", "/a%20cat"),
        ("localhost", "localhost:9000", "/photos/a%20cat"),  # without the port, as git-annex signs
    ],
)
def test_a_url_for_a_signed_host_works_at_other_hosts(
    s3: Client, signed: str, opened: str, path: str
) -> None:
    url = presign("GET", signed, path)
    assert s3.unsigned("GET", url, {"host": opened}).ok().body == b"meow"


@pytest.mark.parametrize(
    ("signed", "opened", "path"),
    [
        ("minio", "localhost:9000", "/photos/a%20cat"),
        ("minio:9001", "localhost:9000", "/photos/a%20cat"),
        ("other:9000", "localhost:9000", "/photos/a%20cat"),
        ("xminio:9000", "localhost:9000", "/photos/a%20cat"),
        ("videos.minio:9000", "photos.localhost:9000", "/a%20cat"),
        ("minio:9000", "photos.localhost:9000", "/a%20cat"),  # its path names another bucket
    ],
)
def test_a_url_for_any_other_host_is_SignatureDoesNotMatch(
    s3: Client, signed: str, opened: str, path: str
) -> None:
    url = presign("GET", signed, path)
    answer = s3.unsigned("GET", url, {"host": opened})
    assert answer.error == "SignatureDoesNotMatch"
    assert f"\nhost:{opened}\n" in (answer.text("CanonicalRequest") or "")


def test_a_url_for_a_signed_host_is_valid_for_its_method_key_and_time_only(s3: Client) -> None:
    url = "http://minio:9000" + presign("GET", "minio:9000", "/photos/a%20cat")
    assert browse(s3, url).ok().body == b"meow"
    assert browse(s3, url, "DELETE").error == "SignatureDoesNotMatch"
    assert browse(s3, url.replace("cat", "dog")).error == "SignatureDoesNotMatch"
    assert browse(s3, url + "&versionId=null").error == "SignatureDoesNotMatch"
    old = "http://minio:9000" + presign("GET", "minio:9000", "/photos/a%20cat", when=1e9)
    assert browse(s3, old).error == "AccessDenied"


@pytest.mark.parametrize(
    ("host", "path"),
    [
        ("localhost:9000", "/photos/a%20cat"),
        ("photos.localhost:9000", "/a%20cat"),
    ],
)
def test_a_url_of_signature_version_2_works_at_every_host(s3: Client, host: str, path: str) -> None:
    url = presign_v2("GET", "/photos/a%20cat").partition("?")[2]
    assert s3.unsigned("GET", f"{path}?{url}", {"host": host}).ok().body == b"meow"


def test_an_authorization_header_for_a_signed_host_works_behind_a_proxy(s3: Client) -> None:
    path, signer = key_path("photos", "a cat"), Signer()
    signed = s3.signed_head("GET", path, headers={"host": "s3.example.com"}, signer=signer)
    head = head_bytes("GET", path, signed | {"host": f"127.0.0.1:{s3.ports[0]}"})
    assert s3.exchange("GET", head).ok().body == b"meow"


def signer_of_boto3(version: str, style: str) -> Any:
    """A client that sends no requests, but only signs."""
    boto3: Any = pytest.importorskip("boto3")
    return boto3.client(
        "s3",
        endpoint_url="http://minio:9000",
        region_name="us-east-1",
        aws_access_key_id=ADMIN[1],
        aws_secret_access_key=ADMIN[2],
        config=boto3.session.Config(signature_version=version, s3={"addressing_style": style}),
    )


@pytest.mark.parametrize("style", ["path", "virtual"])
@pytest.mark.parametrize("version", ["s3v4", "s3"])
def test_presigned_urls_of_boto3_work_at_another_host(s3: Client, version: str, style: str) -> None:
    signer = signer_of_boto3(version, style)

    def link(operation: str, **extra: str) -> str:
        return str(
            signer.generate_presigned_url(operation, {"Bucket": "photos", "Key": "ä/b+c", **extra})
        )

    assert urllib.parse.urlsplit(link("get_object")).hostname in ("minio", "photos.minio")
    browse(s3, link("put_object"), "PUT", b"from boto3").ok()
    assert browse(s3, link("get_object")).ok().body == b"from boto3"
    shown = browse(s3, link("get_object", ResponseContentDisposition="attachment")).ok()
    assert shown.headers["content-disposition"] == "attachment"
    browse(s3, link("delete_object"), "DELETE").ok()
    assert browse(s3, link("get_object")).error == "NoSuchKey"


@pytest.mark.parametrize("style", ["path", "virtual"])
@pytest.mark.parametrize("version", ["s3v4", "s3"])
def test_presigned_posts_of_boto3_work_at_another_host(
    s3: Client, version: str, style: str
) -> None:
    """The policy has no host."""
    form = signer_of_boto3(version, style).generate_presigned_post("photos", "form")
    fields = {**form["fields"], "file": version}
    lines = [
        f'--b\r\nContent-Disposition: form-data; name="{name}"\r\n\r\n{value}\r\n'
        for name, value in fields.items()
    ]
    url = urllib.parse.urlsplit(form["url"])
    host = url.netloc.replace("minio:9000", f"localhost:{s3.ports[0]}")
    headers = {"host": host, "content-type": "multipart/form-data; boundary=b"}
    s3.unsigned("POST", url.path, headers, ("".join(lines) + "--b--\r\n").encode()).ok()
    assert s3.get("form").ok().body == version.encode()


def test_the_documented_compose_file_names_the_host_that_its_application_uses() -> None:
    (command,) = re.findall(r"command: python /zs3.pyz (.*--signed-host.*)", DOCKER_GUIDE)
    (app,) = re.findall(r"AWS_ENDPOINT_URL_S3: http://(.*)", DOCKER_GUIDE)
    assert read_arguments(command.split()).signed_host == [app]


AWS_SDK = """
const s3 = require("@aws-sdk/client-s3");
const { getSignedUrl } = require("@aws-sdk/s3-request-presigner");
const [accessKeyId, secretAccessKey] = process.argv.slice(1);
const links = [true, false].flatMap((forcePathStyle) => {
  const client = new s3.S3Client({ endpoint: "http://minio:9000", region: "us-east-1",
    forcePathStyle, credentials: { accessKeyId, secretAccessKey } });
  const object = { Bucket: "photos", Key: "a b/c" };
  return [new s3.PutObjectCommand(object), new s3.GetObjectCommand(object)].map(
    (command) => getSignedUrl(client, command));
});
Promise.all(links).then((urls) => console.log(JSON.stringify(urls)));
"""


def test_presigned_urls_of_the_javascript_sdk_work_at_another_host(s3: Client) -> None:
    """Needs `npm install @aws-sdk/client-s3 @aws-sdk/s3-request-presigner` in NODE_PATH."""
    packages = Path(os.environ.get("NODE_PATH", "node_modules"))
    if not shutil.which("node") or not (packages / "@aws-sdk/s3-request-presigner").exists():
        pytest.skip("the JavaScript SDK is not installed")
    command = ["node", "-e", AWS_SDK, *ADMIN[1:]]
    output = subprocess.run(command, check=True, capture_output=True, timeout=60).stdout
    put, get, hosted_put, hosted_get = json.loads(output)
    for upload, download in ((put, get), (hosted_put, hosted_get)):
        browse(s3, upload, "PUT", upload.encode()).ok()
        assert browse(s3, download).ok().body == upload.encode()


@pytest.mark.parametrize(
    ("text", "hosts"),
    [
        ("minio:9000", ["minio:9000"]),
        ("a, B:80,[::1]:9000", ["a", "b", "[::1]:9000"]),
        ("", []),
        ("http://minio:9000", None),
        ("minio:", None),
        ("minio:900000", None),
        ("*", None),
        ("a b", None),
        ("minio:9000/photos", None),
    ],
)
def test_signed_host_is_a_list_of_hosts_with_optional_ports(
    text: str, hosts: list[str] | None
) -> None:
    if hosts is None:
        with pytest.raises(ValueError, match="is not a host such as minio:9000"):
            read_arguments([f"--signed-host={text}"])
    else:
        assert read_arguments([f"--signed-host={text}"]).signed_host == hosts
