"""GET ?zs3-usage: who may learn what, bad requests, and files that other programs have left."""

import contextlib
import json
import os
import re
import socket
import sys

import pytest

from support.client import head_bytes
from support.servers import ACL, CHANGED, Server
from support.signatures import READER
from support.usage import figures, folder_usage
from support.versions import set_versioning

UNKNOWN = dict.fromkeys(["noncurrent", "noncurrent_bytes", "uploads", "upload_bytes"])


def ask(s3, **parameters):
    return s3.on_bucket("GET", {"zs3-usage": ""} | parameters)


def set_policy(s3, effect, actions, principal="*", **condition):
    statement = {
        "Effect": effect,
        "Principal": principal,
        "Action": [f"s3:{action}" for action in actions],
        "Resource": f"arn:aws:s3:::{s3.bucket}",
        **condition,
    }
    policy = {"Version": "2012-10-17", "Statement": [statement]}
    s3.on_bucket("PUT", "policy", json.dumps(policy).encode()).ok()


@pytest.fixture
def filled(s3):
    set_versioning(s3, "Enabled")
    s3.put("open/a", bytes(5)).ok()
    s3.put("gone/b", bytes(70)).ok()
    s3.delete("gone/b").ok()
    s3.put_part("coming/c", s3.create_upload("coming/c"), 1, bytes(900)).ok()
    return s3


def test_a_folder_is_shown_even_if_no_listing_has_it(filled):
    with contextlib.closing(filled.using(READER)) as reader:
        assert folder_usage(reader)["folders"] == [
            {"prefix": "coming/", **figures(uploads=[900])},
            {"prefix": "gone/", **figures(noncurrent=[70])},
            {"prefix": "open/", **figures([5])},
        ]
        assert ask(reader, forecast="true").error == "AccessDenied"


def test_a_client_learns_nothing_about_what_it_may_not_list(filled):
    set_policy(filled, "Deny", ["ListBucketVersions", "ListBucketMultipartUploads"])
    with contextlib.closing(filled.using(READER)) as reader:
        usage = folder_usage(reader)
    assert usage["total"] == figures([5]) | UNKNOWN
    assert usage["folders"] == [{"prefix": "open/", **figures([5]), **UNKNOWN}]


def test_a_client_that_is_limited_to_a_folder_counts_only_that_folder(filled):
    set_policy(filled, "Deny", ["ListBucket"], Condition={"StringNotLike": {"s3:prefix": "open/*"}})
    with contextlib.closing(filled.using(READER)) as reader:
        assert folder_usage(reader, "open/")["total"] == figures([5])
        assert {ask(reader, prefix=prefix).error for prefix in ("", "gone/")} == {"AccessDenied"}


def test_the_right_to_list_one_level_is_no_right_to_count_all_levels(filled):
    set_policy(filled, "Deny", ["ListBucket"], Condition={"StringNotEquals": {"s3:delimiter": "/"}})
    with contextlib.closing(filled.using(READER)) as reader:
        reader.list(delimiter="/").ok()
        assert ask(reader, delimiter="/").error == "AccessDenied"


def test_an_anonymous_client_cannot_count_a_public_bucket(s3):
    set_policy(s3, "Allow", ["ListBucket"])
    s3.unsigned("GET", f"/{s3.bucket}").ok()
    assert s3.unsigned("GET", f"/{s3.bucket}?zs3-usage").error == "AccessDenied"


@pytest.mark.parametrize("version", ["HTTP/1.0", "HTTP/1.1"])
@pytest.mark.parametrize("wish", ["close", "keep-alive"])
def test_a_count_says_once_that_it_closes_the_connection(disk, version, wish):
    path, query = f"/{disk.bucket}", "zs3-usage="
    headers = disk.signed_head("GET", path, query) | {"connection": wish}
    with socket.create_connection(("127.0.0.1", disk.ports[0]), timeout=30) as connection:
        connection.sendall(head_bytes("GET", f"{path}?{query}", headers, version))
        response = connection.makefile("rb").read()
    assert response.startswith(b"HTTP/1.1 200")
    assert re.findall(rb"(?i)\nconnection: (\S+)", response) == [b"close"]


def test_a_bad_request_is_rejected_before_the_count(s3):
    for parameters in {"prefix": "a"}, {"prefix": "a" * 1024 + "/"}, {"forecast": "yes"}:
        assert ask(s3, **parameters).error == "InvalidArgument"
    assert s3.on_bucket("GET", "zs3-usage", bucket="missing").error == "NoSuchBucket"


@pytest.mark.parametrize(
    "prefix", ["../", "./", "a/../../", "\0/", "/", "a/file/", "x" * 300 + "/"]
)
def test_a_prefix_that_is_no_directory_of_the_bucket_has_nothing(disk, prefix):
    disk.put("a/file", b"1").ok()
    assert folder_usage(disk, prefix)["total"] == figures()


@pytest.mark.skipif(sys.platform != "linux", reason="it needs links, and names that are not UTF-8")
def test_unusual_files_count_as_in_a_listing(disk, tmp_path):
    top = disk.folder
    disk.put("taken/a", bytes(1)).ok()
    disk.put("taken", bytes(2)).ok()  # its path is taken, so it is in .keys
    disk.put("hidden/a", bytes(4)).ok()
    disk.put("hidden", bytes(8)).ok()
    disk.delete("hidden/a").ok()
    (top / "hidden").write_bytes(bytes(16))  # it hides the object in .keys
    (tmp_path / "outside").write_bytes(bytes(32))
    deep = top / "/".join(["d" * 200] * 5)
    for directory in deep, top / "empty/empty", top / ".zs3-tmp", top / os.fsdecode(b"\xe9"):
        directory.mkdir(parents=True)
    (deep / "short").write_bytes(bytes(64))
    (deep / ("too long" * 5)).write_bytes(bytes(128))
    (top / ".zs3-tmp/temp").write_bytes(bytes(256))
    (top / os.fsdecode(b"\xe9/\xff")).write_bytes(bytes(512))
    (top / "file-link").symlink_to(tmp_path / "outside")
    (top / "directory-link").symlink_to(tmp_path)
    (top / "taken/loop").symlink_to(top)
    (top / "dangling").symlink_to("nowhere")
    os.mkfifo(top / "pipe")
    usage = folder_usage(disk)
    assert usage["total"] == figures([*map(int, disk.list().texts("Contents/Size"))])
    assert usage["total"] == figures([1, 2, 16, 32, 32, 64, 512])
    for folder in usage["folders"]:
        assert folder_usage(disk, folder.pop("prefix"))["total"] == folder


# Every entry is followed by progress, and three folders are many.
SMALL_LIMITS = """
from zs3_tools.server.usage import entries, folders
folders.PROGRESS_SECONDS = -1
folders.MAX_USAGE_FOLDERS = 2
entries.FEW_FOLDERS = 3
entries.BATCH_FILES = 2
"""


def test_only_the_largest_folders_are_named_after_reports_of_progress(tmp_path):
    for size, name in enumerate("cadbe", 1):
        (tmp_path / "data/photos" / name).mkdir(parents=True)
        for number in range(3):
            (tmp_path / "data/photos" / name / str(number)).write_bytes(bytes(size))
    with (
        Server(ACL, data=tmp_path / "data", prelude=CHANGED.format(SMALL_LIMITS)) as server,
        contextlib.closing(server.client("photos")) as s3,
    ):
        *progress, last = map(json.loads, ask(s3).ok().body.splitlines())
    assert [line["counted"] for line in progress] == [0, 2, 3, 5, 6, 8, 9, 11, 12, 14, 15]
    assert [row["prefix"] for row in last["usage"]["folders"]] == ["e/", "b/"]
    assert last["usage"]["other_folders"] == {"folders": 3, **figures([1, 2, 3] * 3)}
