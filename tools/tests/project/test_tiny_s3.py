"""docs/examples/tiny_s3.py responds as zs3.py does, and real clients can use it."""

import ast
import contextlib
import datetime
import os
import random
import re
import shutil
import subprocess
import sys

import pytest
from botocore.exceptions import ClientError

from planted_bugs.sources import definitions
from support import boto
from support.client import Client, Connection
from support.docs import read
from support.servers import HERE, Program, Server
from support.signatures import Signer

TINY = "docs/examples/tiny_s3.py"
TOUR = "docs/reading.md"
SOURCE = read("zs3.py")
KEYS = ("admin", "access", "secret")
PART = bytes(5 << 20)

# The intended differences. First, the fields that only zs3.py returns.
OMITTED = {
    "AcceptRanges", "AccessPointAlias", "Bucket", "BucketArn", "BucketRegion", "ChecksumAlgorithm",
    "ChecksumCRC32", "ChecksumType", "ContinuationToken", "Delimiter", "Location", "Marker",
    "MaxKeys", "Owner", "StartAfter", "StorageClass",
}  # fmt: skip
# The fields whose values each server chooses for itself.
OPAQUE = {"NextContinuationToken", "UploadId"}
# A call -> the status and error code of the tiny server, and of zs3.py.
DIFFERENT = {
    "a backward range": ((416, "InvalidRange"), (200, None)),
    "a conditional read": ((200, None), (412, "PreconditionFailed")),
    "a wrong checksum": ((200, None), (400, "BadDigest")),
    "a copy": ((501, "NotImplemented"), (200, None)),
    "tags": ((501, "NotImplemented"), (200, None)),
    "no parts": ((400, "InvalidPartOrder"), (400, "MalformedXML")),
}


@pytest.fixture
def tiny():
    with Program() as server:
        server.launch([sys.executable, "-S", str(HERE / TINY), "0"], {})
        server.wait_until_listening()
        yield server


def comparable(value):
    """Return a result of boto3 without the fields and values that may differ."""
    if isinstance(value, dict):
        kept = value.keys() - OMITTED
        return {name: name in OPAQUE or comparable(value[name]) for name in kept}
    if isinstance(value, list):
        return [comparable(each) for each in value]
    return "a date" if isinstance(value, datetime.datetime) else value


class Recorder:
    """Makes boto3 calls on the bucket `photos`, and keeps their results by name."""

    def __init__(self, server):
        self.client = boto.client(server, KEYS)
        self.results = {}

    def __call__(self, name, operation, **arguments):
        bucket = {} if operation == "list_buckets" else {"Bucket": "photos"}
        try:
            result = getattr(self.client, operation)(**bucket | arguments)
        except ClientError as error:
            result = {"Code": error.response["Error"]["Code"]}
            result["ResponseMetadata"] = error.response["ResponseMetadata"]
        result["Status"] = result.pop("ResponseMetadata")["HTTPStatusCode"]
        if "Body" in result:
            result["Body"] = result["Body"].read()
        if operation == "list_objects":  # the tiny server adds the fields of ListObjectsV2
            result.pop("KeyCount", None)
        assert name not in self.results
        self.results[name] = comparable(result)
        return result


def use_objects(call):
    headers = {"ContentType": "text/plain", "CacheControl": "no-cache", "Metadata": {"a": "b  c"}}
    etag = call("put", "put_object", Key="k", Body=b"0123456789", **headers)["ETag"]
    for operation in ("get_object", "head_object"):
        call(operation, operation, Key="k")
        call(f"{operation} of a missing key", operation, Key="missing")
    for span in ("0-0", "2-5", "7-", "-3", "-99", "5-99", "10-", "-0", "1-2,4-5", "x"):
        call(f"range {span}", "get_object", Key="k", Range=f"bytes={span}")
    for key in ("k", "new"):
        for condition in ({"IfMatch": '"other"'}, {"IfMatch": etag}, {"IfNoneMatch": "*"}):
            call(f"{key} {condition}", "put_object", Key=key, Body=b"replaced", **condition)
    call("If-None-Match with an ETag", "put_object", Key="k", IfNoneMatch=etag)
    call("a wrong MD5", "put_object", Key="k", Body=b"a", ContentMD5="A" * 22 + "==")
    call("after the conditions", "get_object", Key="k")
    call("a backward range", "get_object", Key="k", Range="bytes=5-2")
    call("a conditional read", "get_object", Key="k", IfMatch='"other"')
    call("a wrong checksum", "put_object", Key="gone", Body=b"a", ChecksumCRC32="AAAAAA==")
    call("a copy", "copy_object", Key="gone", CopySource="photos/k")
    call("tags", "put_object_tagging", Key="k", Tagging={"TagSet": []})
    for attempt in (1, 2):
        call(f"delete {attempt}", "delete_object", Key="gone")


def use_listings(call):
    for key in ("Z", "a", "a/", "a/b", "a/c/d", "a-b", "b c+d%20&<", "é/😀"):
        call(f"put {key}", "put_object", Key=key, Body=key.encode())
    for query in ({}, {"Delimiter": "/"}, {"Delimiter": "/", "Prefix": "a/"}, {"StartAfter": "a/"}):
        token = {}
        for number in range(10):
            page = call(f"{query} {number}", "list_objects_v2", MaxKeys=2, **query, **token)
            if not page["IsTruncated"]:
                break
            token = {"ContinuationToken": page["NextContinuationToken"]}
    call("with a marker", "list_objects", Delimiter="/", Marker="a", MaxKeys=2)
    for limit in (0, -1):
        call(f"max-keys={limit}", "list_objects_v2", MaxKeys=limit)


def use_multipart_uploads(call):
    created = call("create", "create_multipart_upload", Key="big", Metadata={"a": "b"})
    upload = {"Key": "big", "UploadId": created["UploadId"]}
    parts = {}
    for number, body in ((3, b"end"), (2, b"unused"), (1, PART)):
        result = call(f"part {number}", "upload_part", PartNumber=number, Body=body, **upload)
        parts[number] = {"PartNumber": number, "ETag": result["ETag"]}
    call("another key", "upload_part", PartNumber=1, **upload | {"Key": "k"})
    for name, listed in {
        "no parts": [],
        "the wrong order": [parts[3], parts[1]],
        "a repeated part": [parts[1], parts[1]],
        "a small part": [parts[2], parts[3]],
        "a wrong ETag": [parts[1] | {"ETag": parts[2]["ETag"]}],
        "a missing part": [parts[1] | {"PartNumber": 4}],
        "complete": [parts[1], parts[3]],
    }.items():
        call(name, "complete_multipart_upload", MultipartUpload={"Parts": listed}, **upload)
    call("the joined object", "get_object", Key="big", Range="bytes=-5")
    upload["UploadId"] = call("create again", "create_multipart_upload", Key="big")["UploadId"]
    call("abort", "abort_multipart_upload", **upload)
    call("after the abort", "upload_part", PartNumber=1, **upload)


def results_of(server):
    call = Recorder(server)
    for operation in ("head_bucket", "list_objects_v2", "delete_bucket"):
        call(f"{operation} of a missing bucket", operation)
    for operation in ("create_bucket", "head_bucket", "delete_bucket"):
        call(f"{operation} of an empty bucket", operation, Bucket="empty")
    call("create the bucket", "create_bucket")
    call("create the bucket again", "create_bucket")
    call("list the buckets", "list_buckets")
    use_objects(call)
    use_listings(call)
    use_multipart_uploads(call)
    call("delete a full bucket", "delete_bucket")
    for keys in (("admin", "access", "wrong"), ("admin", "unknown", "secret")):
        call.client = boto.client(server, keys)
        call(f"as {keys}", "list_buckets")
    return call.results


def test_boto3_gets_the_same_results_as_from_zs3(tiny, tmp_path):
    with Server(f"--acl={':'.join(KEYS)}", "--workers=1", data=tmp_path / "data") as server:
        both = results_of(tiny), results_of(server)
    for name, expected in DIFFERENT.items():
        results = [each.pop(name) for each in both]
        assert tuple((each["Status"], each.get("Code")) for each in results) == expected, name
    assert both[0] == both[1]
    assert both[0]["the joined object"]["Body"] == b"\0\0end"


@pytest.mark.parametrize(
    ("rest", "code"),
    [
        ("transfer-encoding: chunked\r\n\r\n", "MissingContentLength"),
        ("content-length: -1\r\n\r\n", "MissingContentLength"),
        ("\r\n", "AccessDenied"),
    ],
)
def test_unsupported_framing_and_a_missing_signature_get_an_s3_error(tiny, rest, code):
    with contextlib.closing(Connection(tiny.port)) as connection:
        connection.send(f"PUT /photos/k HTTP/1.1\r\nhost: localhost\r\n{rest}".encode())
        assert connection.answer("PUT").text("Code") == code


@pytest.mark.parametrize("unsigned", ["host", "x-amz-meta-color"])
def test_a_header_that_the_signature_must_cover_but_does_not_is_AccessDenied(tiny, unsigned):
    signer = Signer(KEYS)
    headers = {"host": "localhost", "x-amz-meta-color": "black", "x-amz-date": signer.date}
    headers["x-amz-content-sha256"] = "UNSIGNED-PAYLOAD"
    signed = {name: value for name, value in headers.items() if name != unsigned}
    signature = signer.signature("GET", "/", "", signed, "UNSIGNED-PAYLOAD")
    headers["authorization"] = signer.authorization(signed, signature)
    with contextlib.closing(Client([tiny.port])) as client:
        assert client.unsigned("GET", "/", headers).text("Code") == "AccessDenied"


def names_in(source):
    """Return the names of a module's classes, functions, methods and constants."""
    return {*definitions(source), *re.findall(r"(?m)^class (\w+)", source)}


def test_each_pointer_into_zs3_resolves():
    nodes = ast.walk(ast.parse(read(TINY)))
    defined = [node for node in nodes if isinstance(node, ast.FunctionDef | ast.ClassDef)]
    docstrings = "\n".join(ast.get_docstring(node) or "" for node in defined)
    pointers = ", ".join(re.findall(r"\[(.+?)\]", docstrings)).split(", ")
    assert len(pointers) > 30
    assert set(pointers) - names_in(SOURCE) == set()


def test_the_tour_leads_from_real_functions_to_real_counterparts():
    table = read(TOUR).partition("| In `tiny_s3.py` |")[2].partition("\n\n")[0]
    rows = [line.split(" | ") for line in table.splitlines()[2:]]
    assert rows
    for column, source in enumerate([read(TINY), SOURCE]):
        names = re.findall(r"`([\w.]+)`", " ".join(row[column] for row in rows))
        assert set(names) - names_in(source) == set()


def test_the_tiny_server_stays_tiny():
    assert read(TINY).count("\n") == pytest.approx(450, rel=0.05)  # as the README and the tour say


# A client -> its commands that create a bucket, sync a directory up, list it, and download it.
CLIENTS = {
    "aws": ["s3 mb s3://photos", "s3 sync --delete up s3://photos",
            "s3 ls --recursive s3://photos", "s3 sync s3://photos down"],
    "rclone": ["mkdir tiny:photos", "sync up tiny:photos",
               "ls tiny:photos", "sync tiny:photos down"],
}  # fmt: skip


@pytest.mark.heavy
@pytest.mark.parametrize("client", CLIENTS)
def test_a_real_client_uploads_lists_syncs_and_downloads(client, tiny, tmp_path):
    if not shutil.which(client):
        pytest.skip(f"{client} is not installed")
    variables = os.environ | {
        "AWS_ACCESS_KEY_ID": "access", "AWS_SECRET_ACCESS_KEY": "secret",
        "AWS_DEFAULT_REGION": "us-east-1",
        "RCLONE_CONFIG_TINY_TYPE": "s3", "RCLONE_CONFIG_TINY_PROVIDER": "Other",
        "RCLONE_CONFIG_TINY_ENV_AUTH": "true", "RCLONE_CONFIG_TINY_ENDPOINT": tiny.url,
        "RCLONE_S3_UPLOAD_CUTOFF": "8M",
    }  # fmt: skip
    endpoint = [f"--endpoint-url={tiny.url}"] if client == "aws" else []

    def run(command):
        words = [client, *endpoint, *command.split()]
        return subprocess.check_output(words, cwd=tmp_path, env=variables, text=True)

    create, upload, listing, download = CLIENTS[client]
    files = {"big.bin": random.Random(0).randbytes(20 << 20), "a b/c+é.txt": b"meow", "old": b""}
    (tmp_path / "up/a b").mkdir(parents=True)
    for name, content in files.items():
        (tmp_path / "up" / name).write_bytes(content)
    run(create)
    run(upload)
    listed = run(listing)
    assert all(name in listed for name in files)
    del files["old"]
    (tmp_path / "up/old").unlink()
    run(upload)
    run(download)
    down = tmp_path / "down"
    found = [path for path in down.rglob("*") if path.is_file()]
    assert {path.relative_to(down).as_posix(): path.read_bytes() for path in found} == files
    assert "-" in boto.client(tiny, KEYS).head_object(Bucket="photos", Key="big.bin")["ETag"]
