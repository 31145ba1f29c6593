"""Changed credential files take effect in all workers, without failing a request."""

import contextlib
import json
import os
import signal
import sys
import threading
import time

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

import zs3
import zs3_dist
from support.client import head_bytes
from support.processes import children
from support.servers import (
    CHANGED,
    NODE,
    QUICK_KEY,
    Server,
    distributed,
    run_zs3,
    wait_until,
    with_mounts,
)
from support.signatures import ADMIN
from zs3_tools.cluster.encryption import KeyTransport

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="Windows has no SIGHUP")

ONLY_ON_SIGHUP = CHANGED.format("zs3.SETTLE_SECONDS = 3600")
QUICKLY = CHANGED.format("patch_names(WATCH_SECONDS=0.02, SETTLE_SECONDS=0.1)")


def user(number):
    return ("writer", f"user{number}", f"secret{number}")


def write_credentials(path, *users):
    path.with_suffix(".new").write_text("".join(":".join(each) + "\n" for each in users))
    path.with_suffix(".new").replace(path)


def serve(tmp_path, *flags, prelude=ONLY_ON_SIGHUP):
    write_credentials(tmp_path / "users", ADMIN, user(0))
    variables = {"ZS3_ACL_FILE": str(tmp_path / "users")}
    flags = "--bucket=photos", "--quiet", *flags
    return Server(*flags, data=tmp_path / "data", environment=variables, prelude=prelude)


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


@pytest.mark.heavy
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
        kept = text and ":".join(user(0)) + "\n"
        (tmp_path / "users").write_text(text + kept, errors="surrogateescape")
        hang_up(server)
        server.wait_for_line(f"keeping the previous credentials.*{message}")
        assert status(server, user(0)) == 200
        assert status(server, ("admin", "a", "hunter2")) == 403
    assert "hunter2" not in "".join(server.lines)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it finds the workers in /proc")
def test_a_restarted_worker_has_the_reloaded_credentials(tmp_path):
    with serve(tmp_path, "--workers=2") as server:
        write_credentials(tmp_path / "users", ADMIN, user(1))
        hang_up(server, workers=2)
        for worker in children(server.process.pid):
            os.kill(worker, signal.SIGKILL)
        server.wait_for_line("workers exited")
        assert (status(server, user(0)), status(server, user(1))) == (403, 200)


def test_credentials_on_the_command_line_stay(tmp_path):
    with serve(tmp_path, "--workers=1", f"--acl={':'.join(user(7))}") as server:
        hang_up(server)
        assert (status(server, user(0)), status(server, user(7))) == (403, 200)


def test_revoking_credentials_invalidates_their_sessions_and_stops_their_listeners(tmp_path):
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


def problems(server):
    with contextlib.closing(server.client()) as s3:
        return json.loads(s3.request("GET", "/_zs3/status").ok().body)["problems"]


def reloads(server):
    return sum("reloaded the credentials" in line for line in server.lines)


def test_a_secret_that_kubernetes_replaces_takes_effect_without_a_signal(tmp_path):
    """Kubernetes changes the symbolic link of a directory."""
    for number in (0, 1):
        (tmp_path / str(number)).mkdir()
        write_credentials(tmp_path / f"{number}/users", ADMIN, user(number))
    (tmp_path / "current").symlink_to("0")
    variables = {"ZS3_ACL_FILE": str(tmp_path / "current/users")}
    flags = "--bucket=photos", "--workers=2"
    with Server(*flags, data=tmp_path / "data", environment=variables, prelude=QUICKLY) as server:
        (tmp_path / "next").symlink_to("1")
        (tmp_path / "next").replace(tmp_path / "current")
        wait_until(lambda: reloads(server) == 2)
        assert {status(server, user(1)) for _ in range(6)} == {200}
        assert {status(server, user(0)) for _ in range(6)} == {403}


def test_a_file_that_is_cut_off_inside_any_line_locks_nobody_out(tmp_path):
    with serve(tmp_path, "--workers=1", prelude=QUICKLY) as server:
        server.wait_for_line("Flushing is off")  # the last line of the banner
        whole = (tmp_path / "users").read_text()
        first_line = whole.index("\n")
        for length in (0, 3, first_line - 2, first_line + 4, len(whole) - 3):
            before = len(server.lines)
            (tmp_path / "users").write_text(whole[:length])
            wait_until(lambda before=before: len(server.lines) > before)
            assert "keeping the previous credentials" in server.lines[before]
            assert (status(server, ADMIN), status(server, user(0))) == (200, 200)
        wait_until(lambda: problems(server))
        (tmp_path / "users").write_text(whole)
        wait_until(lambda: not problems(server))
        (tmp_path / "users").write_text(whole[:first_line])  # this removes the last user
        wait_until(lambda: status(server, user(0)) == 403)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows that a file is open")
def test_a_file_is_not_loaded_while_a_program_is_writing_it(tmp_path):
    with serve(tmp_path, "--workers=1", prelude=QUICKLY) as server:
        with open(tmp_path / "users", "w") as file:
            print(":".join(ADMIN), file=file, flush=True)
            time.sleep(1)  # ten times as long as a closed file needs
            assert status(server, user(0)) == 200
            print(":".join(user(1)), file=file)
        wait_until(lambda: status(server, user(1)) == 200)


def test_only_sighup_can_remove_the_last_admin(tmp_path):
    with serve(tmp_path, "--workers=1", prelude=QUICKLY) as server:
        write_credentials(tmp_path / "users", user(0))
        wait_until(lambda: "no admin" in str(problems(server)))
        server.process.send_signal(signal.SIGHUP)
        wait_until(lambda: status(server, ADMIN) == 403)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it finds the workers in /proc")
def test_a_worker_restarted_with_an_invalid_file_restores_no_revoked_user(tmp_path):
    with serve(tmp_path, "--workers=2", prelude=QUICKLY) as server:
        write_credentials(tmp_path / "users", ADMIN, user(1))
        server.process.send_signal(signal.SIGHUP)
        wait_until(lambda: reloads(server) >= 2)
        write_credentials(tmp_path / "users", ADMIN, ("writter", "a", "b"), user(1))
        for worker in children(server.process.pid):
            os.kill(worker, signal.SIGKILL)
        server.wait_for_line("workers exited")
        assert (status(server, user(0)), status(server, user(1))) == (403, 200)
        wait_until(lambda: "line 2" in str(problems(server)))


@pytest.mark.slow
def test_a_typo_fails_the_status_but_not_the_health_check(tmp_path):
    with serve(tmp_path, "--workers=1") as server:
        variables = {"ZS3_ACL_FILE": str(tmp_path / "users")}
        port = f"--port={server.port}"
        write_credentials(tmp_path / "users", ("writter", "a", "hunter2"), ADMIN)
        hang_up(server)
        wait_until(lambda: problems(server))
        broken = {"ZS3_EXTENSION": "https", "ZS3_CERTIFICATE": "missing", "ZS3_BUCKET_FILE": "gone"}
        assert run_zs3("--check", port, **variables, **broken).returncode == 0
        assert run_zs3("--check", "--prot=1", port, **variables).returncode == 2
        shown = run_zs3("status", port, **variables)
        assert shown.returncode == 1 and "previous credentials" in shown.stdout
        assert "hunter2" not in shown.stdout + shown.stderr
        write_credentials(tmp_path / "users", ADMIN)
        hang_up(server)
        wait_until(lambda: not problems(server))


@pytest.mark.parametrize(
    ("before", "after", "is_cut_off"),
    [
        (b"# the root password\nsecret\n", b"# the root password\n", True),
        (b"# the root password\nsecret\n", b"# rotated in May", True),
        (b"#begins-with-a-hash\n", b"#so-does-this\n", False),
        (b"admin:a:first\nreader:b:secret\n", b"admin:a:second\nreader:b:sec", True),
        (b"admin:a:first\nreader:b:secret", b"admin:a:second\nreader:b:secret", False),
        (b"first-password\n", b"second-password", False),
    ],
)
def test_a_file_that_is_renamed_into_place_can_be_cut_off_too(before, after, is_cut_off):
    assert (
        zs3.seems_cut_off(zs3.FileCopy(before.decode(), 1), zs3.FileCopy(after.decode(), 2))
        == is_cut_off
    )


@pytest.mark.skipif(sys.platform != "linux", reason="it needs a bind mount")
def test_replacing_a_file_that_is_mounted_by_itself_is_a_problem(tmp_path):
    original = tmp_path / "on-the-host"
    original.write_text(":".join(ADMIN) + "\n")
    mount = ["--bind", str(original), str(tmp_path / "users")]
    with serve(tmp_path, "--workers=1", prelude=with_mounts(mount)) as server:
        assert not problems(server)
        (tmp_path / "new").write_text("admin:alice:correct-horse\n")
        (tmp_path / "new").replace(original)
        wait_until(lambda: "has been replaced" in " ".join(problems(server)))


def test_an_edit_whose_declared_key_needs_a_restart_still_revokes_and_rotates(tmp_path):
    declared = ("read-write@photos", "app", "the-secret-of-app")
    rotated = (*ADMIN[:2], "a-new-secret-key")
    with serve(tmp_path, "--workers=1", prelude=QUICKLY) as server:
        write_credentials(tmp_path / "users", rotated, declared)
        server.wait_for_line("don't work yet.*Restart")
        assert [status(server, each) for each in (user(0), ADMIN, declared)] == [403] * 3
        assert status(server, rotated) == 200
        write_credentials(tmp_path / "users", ADMIN, declared)
        wait_until(lambda: status(server, ADMIN) == 200)
        assert "don't work yet" in problems(server)[0]
        write_credentials(tmp_path / "users", ADMIN)
        wait_until(lambda: problems(server) == [])


def test_a_cluster_secret_ends_with_the_admin_from_whom_it_came(tmp_path):
    def accepts(credential):
        """Return whether the node accepts a message from someone who has these credentials."""
        seal = zs3_dist.Seal(zs3_dist.Contact(1, "127.0.0.1:1"), "\0".join(credential[1:]))
        question = zs3_dist.Question(zs3_dist.Contact(0, f"127.0.0.1:{node.port}"), "unknown", b"")
        with contextlib.closing(zs3_dist.Connections(seal, KeyTransport(seal))) as peers:
            return peers.ask([question], lambda _: False, 1, 60)[0].status == 404

    earlier = ("admin", "AAA", "sorts-before-the-first-admin")
    with serve(
        tmp_path, *distributed([]), prelude=NODE.replace(QUICK_KEY, "import zs3_dist")
    ) as node:
        write_credentials(tmp_path / "users", ADMIN, earlier)
        hang_up(node)
        assert accepts(ADMIN) and not accepts(earlier)
        write_credentials(tmp_path / "users", earlier)
        hang_up(node)
        node.wait_for_line("cluster secret came from the revoked admin")
        assert accepts(earlier) and not accepts(ADMIN)
