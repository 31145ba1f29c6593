"""A device's own web page uses the lone file through presigned URLs, from another port."""

import hashlib
import json

import pytest

from support import boto
from support.browser import Tab
from support.servers import ACL, lone_server

PART = 5 * 2**20
# The page makes its bytes itself, and reads the headers that an uploader such as Uppy needs.
SCRIPT = """
    window.send = async (url, method, size, fill) => {
        const body = new Blob([new Uint8Array(size).fill(fill)], {type: "video/mp4"});
        const response = await fetch(url, {method, body});
        return [response.status, response.headers.get("etag")];
    };
    window.receive = async (url, headers = {}) => {
        const response = await fetch(url, {headers}), body = await response.bytes();
        const digest = new Uint8Array(await crypto.subtle.digest("SHA-256", body)).toHex();
        return [response.status, response.headers.get("content-range"), digest];
    };
    window.post = async (url, body) => (await fetch(url, {method: "POST", body})).text();
"""


def sha256(data):
    return hashlib.sha256(data).hexdigest()


@pytest.fixture
def page(chromium, server):
    """Any page will do, as long as another server has sent it."""
    tab = Tab(chromium, f"{server.url}/minio/health/ready")
    tab.run(SCRIPT)
    return lambda name, *arguments: tab.run(f"{name}(...{json.dumps(arguments)})")


def signer(device):
    s3 = boto.client(device, signature_version="s3v4")
    return lambda operation, **more: s3.generate_presigned_url(
        operation, {"Bucket": "clips", "Key": "day 1/é.mp4", **more}
    )


def test_a_page_uploads_and_downloads_whole_objects_and_parts(page, server, tmp_path):
    options = ACL, "--bucket=clips", f"--cors-origin={server.url}"
    with lone_server(*options, data=tmp_path / "data") as device:
        url = signer(device)
        etag = f'"{hashlib.md5(b"aaa").hexdigest()}"'
        assert page("send", url("put_object"), "PUT", 3, ord("a")) == [200, etag]
        assert page("receive", url("get_object")) == [200, None, sha256(b"aaa")]

        created = page("post", url("create_multipart_upload"))
        upload = {"UploadId": created.partition("<UploadId>")[2].partition("<")[0]}
        parts = ""
        for number, size in (1, PART), (2, 7):
            address = url("upload_part", PartNumber=number, **upload)
            _, etag = page("send", address, "PUT", size, number)
            parts += f"<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"
        document = f"<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>"
        assert "-2" in page("post", url("complete_multipart_upload", **upload), document)

        whole = b"\1" * PART + b"\2" * 7
        last = [206, f"bytes {PART}-{PART + 6}/{PART + 7}", sha256(whole[PART:])]
        assert page("receive", url("get_object")) == [200, None, sha256(whole)]
        assert page("receive", url("get_object", PartNumber=2)) == last
        assert page("receive", url("get_object"), {"range": "bytes=-7"}) == last
        assert page("receive", url("get_object", Key="missing"))[0] == 404


def test_a_page_that_is_not_listed_cannot_upload(page, tmp_path):
    options = ACL, "--bucket=clips", "--cors-origin=https://device.local:8443"
    with lone_server(*options, data=tmp_path / "data") as device:
        with pytest.raises(AssertionError, match="Failed to fetch"):
            page("send", signer(device)("put_object"), "PUT", 3, 0)
        assert boto.client(device).list_objects_v2(Bucket="clips")["KeyCount"] == 0
