"""A restore rejects content that it can prove wrong, and vouches only for what it has checked."""

import base64
import contextlib
import hashlib

import pytest

import zs3
from support.mirrors import Answered, Provider
from zs3_tools._remote.remote_server import RemoteServer
from zs3_tools.commands._restore.download import Downloader, MismatchError

MD5 = hashlib.md5(b"abcd").hexdigest()
TWO_PARTS = zs3.multipart_etag([hashlib.md5(part).hexdigest() for part in (b"ab", b"cd")])
PART_SIZE = {"content-length": "2"}
KMS = {"x-amz-server-side-encryption": "aws:kms"}
CHECKSUM = {"x-amz-checksum-sha256": base64.b64encode(hashlib.sha256(b"abcd").digest()).decode()}


@pytest.fixture(scope="module")
def remote():
    """A server that only gives the test's answers, and its client."""
    with Provider(0) as provider, contextlib.closing(RemoteServer(provider.url)) as client:
        yield provider, client


@pytest.mark.parametrize(
    ("etag", "headers", "can_be_checked"),
    [
        (MD5, {}, True),
        (zs3.multipart_etag([MD5]), {}, True),
        (TWO_PARTS, PART_SIZE, True),
        (TWO_PARTS, {}, False),
        (TWO_PARTS, {"content-length": "4"}, False),  # the server ignores partNumber
        (TWO_PARTS, CHECKSUM | {"x-amz-checksum-type": "COMPOSITE"}, False),
        (TWO_PARTS, CHECKSUM | {"x-amz-checksum-type": "FULL_OBJECT"}, True),
        ("0" * 32, KMS, False),
        ("0" * 32, KMS | CHECKSUM, True),
        ("opaque", {}, False),
        ("opaque", CHECKSUM, True),
    ],
)
def test_a_download_is_checked_as_far_as_the_server_allows(remote, etag, headers, can_be_checked):
    provider, client = remote

    def read(content, keeps_mismatch=False):
        fields = headers | {"etag": etag, "x-amz-request-id": "1"}
        provider.answer = lambda _: Answered(200, fields, content)
        downloader = Downloader(client, "photos", zs3.ObjectInfo("k", 4, etag, 0, headers), "")
        return downloader.read(bytearray().extend, None, keeps_mismatch)

    assert read(b"abcd").is_verified == can_be_checked
    kept = read(b"abcX", keeps_mismatch=True)
    assert not kept.is_verified and bool(kept.mismatch) == can_be_checked
    for wrong in b"", b"abc", b"abcde", *([b"abcX"] if can_be_checked else []):
        with pytest.raises(MismatchError):
            read(wrong)
