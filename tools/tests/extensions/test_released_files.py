"""The extension files of each release still work with today's server.

Users copy these files next to zs3.py, and may upgrade zs3.py alone. The files are read from the git
history, so these tests are skipped in a clone without it."""

from __future__ import annotations

import contextlib
import http.client
import http.server
import json
import queue
import re
import shutil
import ssl
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import boto3
import pytest
import trustme
from botocore.exceptions import ClientError

from support.checksums import md5_base64
from support.client import Client
from support.releases import EXTENSIONS, copy_extensions
from support.servers import ACL, Server, wait_until
from support.signatures import ADMIN, basic_authorization
from support.users import Admin, allow, deny

# Until 1.7.0, the libraries of the extensions were in the same directory.
LIBRARY = re.compile(
    "(aws|event|metrics|mirror|usage)_.+|durable_queue|prometheus|remote_server|s3_client"
)


def releases_with(name: str) -> pytest.MarkDecorator:
    """Run a test with each release that has this extension. The quick run takes the latest."""
    *older, latest = (version for version, names in EXTENSIONS.items() if name in names)
    slow = [pytest.param(version, marks=pytest.mark.slow) for version in older]
    return pytest.mark.parametrize("version", [*slow, latest])


@contextlib.contextmanager
def serving(version: str, name: str, directory: Path, *options: str) -> Iterator[Client]:
    """Start today's server with an extension file of a release. Yields a client of `photos`."""
    path = copy_extensions(version, directory / "tools") / f"{name}.py"
    arguments = (ACL, "--bucket=photos", f"--extension={path}", *options)
    with (
        Server(*arguments, data=directory / "data") as server,
        contextlib.closing(server.client("photos")) as s3,
    ):
        yield s3


@pytest.fixture
def webhook() -> Iterator[tuple[str, queue.Queue[dict]]]:
    """The URL of an HTTP server, and the JSON documents that are posted to it."""
    documents: queue.Queue[dict] = queue.Queue()

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            documents.put(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(204)
            self.end_headers()

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as receiver:
        threading.Thread(target=receiver.serve_forever, args=(0.02,), daemon=True).start()
        yield f"http://127.0.0.1:{receiver.server_port}/hook", documents
        receiver.shutdown()


@pytest.mark.slow
@pytest.mark.parametrize("version", EXTENSIONS)
def test_the_table_lists_all_files_of_a_release(version: str, tmp_path: Path) -> None:
    copied = {path.stem for path in copy_extensions(version, tmp_path).glob("*.py")}
    extensions = {name for name in copied if not LIBRARY.fullmatch(name)}
    assert extensions == set(EXTENSIONS[version])


@pytest.mark.heavy_after_first
@releases_with("object_lock")
def test_object_lock_protects_a_version(version: str, tmp_path: Path) -> None:
    with serving(version, "object_lock", tmp_path) as s3:
        s3.bucket = "locked"
        s3.on_bucket("PUT", headers={"x-amz-bucket-object-lock-enabled": "true"}).ok()
        tomorrow = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 86400))
        locked = s3.put(
            "k",
            b"locked",
            content_md5=md5_base64(b"locked"),
            x_amz_object_lock_mode="COMPLIANCE",
            x_amz_object_lock_retain_until_date=tomorrow,
        )
        locked_version = {"versionId": locked.ok().headers["x-amz-version-id"]}
        free_version = {"versionId": s3.put("k", b"free").ok().headers["x-amz-version-id"]}
        assert s3.on_key("DELETE", "k", locked_version).error == "AccessDenied"
        s3.on_key("DELETE", "k", free_version).ok()
        assert s3.get("k").ok().body == b"locked"
        assert s3.get("k", "retention").ok().text("Mode") == "COMPLIANCE"


@pytest.mark.slow
@pytest.mark.heavy_after_first
@releases_with("events")
def test_events_are_posted_to_a_webhook(version: str, tmp_path: Path, webhook: tuple) -> None:
    url, documents = webhook
    with serving(version, "events", tmp_path, f"--events={url}") as s3:
        s3.put("cat", b"meow").ok()
        s3.delete("cat").ok()
        records = [documents.get(timeout=30)["Records"][0] for _ in range(2)]
    assert [(record["eventName"], record["s3"]["object"]["key"]) for record in records] == [
        ("ObjectCreated:Put", "cat"),
        ("ObjectRemoved:Delete", "cat"),
    ]


@releases_with("watch")
def test_watch_streams_changes_to_a_listener(version: str, tmp_path: Path) -> None:
    query = "events=s3%3AObjectCreated%3A%2A&ping=10"
    with (
        serving(version, "watch", tmp_path) as s3,
        contextlib.closing(http.client.HTTPConnection(s3.host, timeout=30)) as listener,
    ):
        listener.request("GET", f"/photos?{query}", headers=s3.signed_head("GET", "/photos", query))
        with listener.getresponse() as stream:
            assert stream.status == 200
            s3.put("cat", b"meow").ok()
            record = next(record for line in stream for record in json.loads(line)["Records"] or [])
    assert (record["eventName"], record["s3"]["object"]["key"]) == ("s3:ObjectCreated:Put", "cat")


@releases_with("temporary_keys")
def test_temporary_credentials_obey_their_session_policy(version: str, tmp_path: Path) -> None:
    statement = {"Effect": "Allow", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::photos/*"}
    with serving(version, "temporary_keys", tmp_path) as s3:
        s3.put("cat", b"meow").ok()
        endpoint = {"endpoint_url": f"http://{s3.host}", "region_name": "us-east-1"}
        sts = boto3.client(
            "sts", **endpoint, aws_access_key_id=ADMIN[1], aws_secret_access_key=ADMIN[2]
        )
        credentials = sts.assume_role(
            RoleArn="arn:aws:iam::000000000000:role/any",
            RoleSessionName="job",
            Policy=json.dumps({"Statement": [statement]}),
        )["Credentials"]
        temporary = boto3.client(
            "s3",
            **endpoint,
            aws_access_key_id=credentials["AccessKeyId"],
            aws_secret_access_key=credentials["SecretAccessKey"],
            aws_session_token=credentials["SessionToken"],
        )
        assert temporary.get_object(Bucket="photos", Key="cat")["Body"].read() == b"meow"
        with pytest.raises(ClientError, match="AccessDenied"):
            temporary.delete_object(Bucket="photos", Key="cat")


@pytest.mark.heavy_after_first
@releases_with("usage")
def test_usage_counts_bytes_and_enforces_a_quota(version: str, tmp_path: Path) -> None:
    with serving(version, "usage", tmp_path, "--quota=photos=1K") as s3:
        s3.put("fits", bytes(1000)).ok()
        refused = s3.put("too large", bytes(1000))
        assert (refused.status, refused.text("Code")) == (403, "QuotaExceeded")
        line = b'zs3_bucket_bytes{bucket="photos"} 1000\n'
        headers = basic_authorization(ADMIN)
        # After a slow count, a report repeats that count's numbers for a while.
        wait_until(lambda: line in s3.unsigned("GET", "/_zs3/usage", headers).ok().body)


@releases_with("metrics")
def test_metrics_count_requests(version: str, tmp_path: Path) -> None:
    with serving(version, "metrics", tmp_path) as s3:
        for key in "abc":
            s3.put(key, b"x").ok()
        report = s3.unsigned("GET", "/_zs3/metrics", basic_authorization(ADMIN)).ok()
    name = 'minio_s3_requests_total{api="putobject"'
    lines = report.body.decode().splitlines()
    assert [line.split()[-1] for line in lines if line.startswith(name)] == ["3"]


@releases_with("https")
def test_https_serves_with_the_certificate(version: str, tmp_path: Path) -> None:
    issuer = trustme.CA()
    pem = tmp_path / "server.pem"
    issuer.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(pem)
    context = ssl.create_default_context(cadata=issuer.cert_pem.bytes().decode())
    with (
        serving(version, "https", tmp_path, f"--certificate={pem}") as s3,
        contextlib.closing(http.client.HTTPSConnection(s3.host, context=context)) as connection,
    ):
        s3.put("cat", b"meow").ok()
        connection.request("GET", "/photos/cat", headers=s3.signed_head("GET", "/photos/cat"))
        assert connection.getresponse().read() == b"meow"


@pytest.mark.heavy_after_first
@releases_with("mirror")
def test_the_mirror_receives_writes_and_deletes(version: str, tmp_path: Path) -> None:
    with Server(data=tmp_path / "mirror") as destination:
        url = f"http://minioadmin:minioadmin@127.0.0.1:{destination.port}"
        with (
            serving(version, "mirror", tmp_path, f"--mirror={url}") as s3,
            contextlib.closing(
                destination.client("photos", ("", "minioadmin", "minioadmin"))
            ) as mirror,
        ):
            s3.put("cat", b"meow").ok()
            wait_until(lambda: mirror.get("cat").body == b"meow")
            s3.delete("cat").ok()
            wait_until(lambda: mirror.get("cat").status == 404)


@releases_with("users")
def test_a_users_policy_decides(version: str, tmp_path: Path) -> None:
    untagged = {"Null": {"s3:RequestObjectTag/a": "true"}}
    with serving(version, "users", tmp_path) as s3:
        user = Admin(s3).add_user("app", allow("PutObject", **untagged), deny("*", "photos/b"))
        with contextlib.closing(user):
            answers = user.put("a"), user.put("a", x_amz_tagging="a=1"), user.put("b")
    assert [answer.status for answer in answers] == [200, 403, 403]


def test_a_copy_of_only_the_extensions_directory_uses_todays_libraries(tmp_path: Path) -> None:
    copy = shutil.move(copy_extensions("1.15.0", tmp_path / "tools"), tmp_path / "copy")
    arguments = (ACL, "--bucket=photos", f"--extension={copy}/users.py")
    with (
        Server(*arguments, data=tmp_path / "data") as server,
        contextlib.closing(server.client("photos")) as s3,
        contextlib.closing(Admin(s3).add_user("app", allow("PutObject"))) as user,
    ):
        assert (user.put("a").status, user.get("a").status) == (200, 403)
