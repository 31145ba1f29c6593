"""SIGHUP reloads the credentials in all workers, without failing a request."""

import contextlib
import os
import signal
import sys
import threading

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

from support.client import head_bytes
from support.servers import Server, wait_until
from support.signatures import ADMIN

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="Windows has no SIGHUP")


def user(number):
    return ("writer", f"user{number}", f"secret{number}")


def write_credentials(path, *users):
    path.with_suffix(".new").write_text("".join(":".join(each) + "\n" for each in users))
    path.with_suffix(".new").replace(path)


def serve(tmp_path, *flags):
    write_credentials(tmp_path / "users", ADMIN, user(0))
    variables = {"ZS3_ACL_FILE": str(tmp_path / "users")}
    return Server(
        "--bucket=photos", "--quiet", *flags, data=tmp_path / "data", environment=variables
    )


def hang_up(server, workers=1):
    """Send SIGHUP, and wait until each worker has logged the result."""

    def count():
        return sum("reloaded" in line or "SIGHUP" in line for line in server.lines)

    before = count()
    server.process.send_signal(signal.SIGHUP)
    wait_until(lambda: count() == before + workers)


def status(server, credential):
    with contextlib.closing(server.client("photos", credential)) as s3:
        return s3.on_bucket("GET").status


def test_ten_rotations_under_load_fail_no_valid_request(tmp_path):
    statuses = []
    done = threading.Event()

    def load():
        with contextlib.closing(server.client("photos")) as s3:
            while not done.is_set():
                statuses.append(s3.put("k", b"x").status)

    with serve(tmp_path, "--workers=2") as server:
        threads = [threading.Thread(target=load) for _ in range(4)]
        for thread in threads:
            thread.start()
        try:
            for number in range(1, 11):
                write_credentials(tmp_path / "users", ADMIN, user(number))
                hang_up(server, workers=2)
                assert {status(server, user(number)) for _ in range(6)} == {200}
                assert {status(server, user(number - 1)) for _ in range(6)} == {403}
            assert all(thread.is_alive() for thread in threads)
        finally:
            done.set()
            for thread in threads:
                thread.join()
    assert set(statuses) == {200}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("# users\n\nadmin:a:hunter2\nwriter:b\n", r"entry 2 has no secret.*\(line 4\)"),
        ("admin:a:hunter2\nreader:a:hunter2\n", r"repeats an access key \(line 2\)"),
        ("admin:a:hunter2\nreader:b:\udcfc\n", r"not UTF-8.*\(line 2\)"),
        ("", "is empty"),
        ("admin:a:minioadmin\n", "default secret key"),
    ],
)
def test_an_invalid_file_keeps_the_previous_credentials(tmp_path, text, message):
    with serve(tmp_path, "--workers=1") as server:
        (tmp_path / "users").write_text(text, errors="surrogateescape")
        hang_up(server)
        server.wait_for_line(f"keeping the previous credentials: .*{message}")
        assert status(server, user(0)) == 200
    assert "hunter2" not in "".join(server.lines)


@pytest.mark.skipif(sys.platform != "linux", reason="it finds the workers in /proc")
def test_a_restarted_worker_has_the_reloaded_credentials(tmp_path):
    with serve(tmp_path, "--workers=2") as server:
        write_credentials(tmp_path / "users", ADMIN, user(1))
        hang_up(server, workers=2)
        pid = server.process.pid
        with open(f"/proc/{pid}/task/{pid}/children") as children:
            for worker in children.read().split():
                os.kill(int(worker), signal.SIGKILL)
        server.wait_for_line("workers exited")
        assert (status(server, user(0)), status(server, user(1))) == (403, 200)


def test_credentials_on_the_command_line_stay(tmp_path):
    with serve(tmp_path, "--workers=1", f"--acl={':'.join(user(7))}") as server:
        hang_up(server)
        assert (status(server, user(0)), status(server, user(7))) == (403, 200)


def test_revoking_credentials_ends_their_sessions_and_listeners(tmp_path):
    def client(service, access, secret, token=None):
        keys = {"aws_access_key_id": access, "aws_secret_access_key": secret}
        where = {"endpoint_url": f"http://127.0.0.1:{server.port}", "region_name": "us-east-1"}
        return boto3.client(service, **where, **keys, aws_session_token=token, config=Config())

    with serve(tmp_path, "--workers=1", "--extension=temporary-keys,watch") as server:
        keys = client("sts", *user(0)[1:]).get_session_token()["Credentials"]
        session = ("", keys["AccessKeyId"], keys["SecretAccessKey"])
        connections = []
        for credential, headers in (
            (user(0), {}),
            (session, {"x-amz-security-token": keys["SessionToken"]}),
        ):
            s3 = server.client("photos", credential)
            signed = s3.signed_head("GET", "/photos", "events=s3%3A%2A", headers)
            connections.append(s3.connect())
            connections[-1].send(head_bytes("GET", "/photos?events=s3%3A%2A", signed))
        wait_until(lambda: len(list(server.data.glob(".watch/.listeners/photos/*"))) == 2)
        write_credentials(tmp_path / "users", ADMIN)
        hang_up(server)
        with contextlib.closing(server.client("photos")) as admin:
            admin.put("after").ok()
        for connection in connections:
            with connection:
                answer = connection.answer()  # returns when the stream has ended
                assert answer.status == 200 and b"after" not in answer.body
        with pytest.raises(ClientError, match="InvalidToken"):
            client("s3", *session[1:], keys["SessionToken"]).list_buckets()
