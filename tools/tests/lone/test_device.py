"""What a device needs from the lone file: safe defaults, HTTPS, keys, cleanup and a clean stop."""

import os
import random
import re
import shutil
import signal
import socket
import ssl
import stat
import sys
from pathlib import Path

import pytest
import trustme

from support.client import Client, Connection, HttpsPort, race, signed_put, unchanged
from support.servers import ACL, lone_server, wait_until
from support.signatures import presign
from support.writes import NO_ATTRIBUTES

DEFAULT = ("admin", "minioadmin", "minioadmin")
QUICK_RELOADS = "zs3.WATCH_SECONDS = 0.02; zs3.SETTLE_SECONDS = 0.05"
QUICK_CLEANUPS = "zs3.CLEANUP_SECONDS = 0.05"
REMOTE = """
setup = zs3.Connection.setup
zs3.Connection.setup = lambda self: (setup(self), setattr(self, "client", "192.168.1.9"))
"""
linux = pytest.mark.skipif(sys.platform != "linux", reason="does not apply: it reads /proc")


def leftovers(data):
    """Return temporary files and uploads, but not the passing directories of keeps_names()."""
    found = [*data.glob(".tmp/temp-*")]
    for path, directories, names in os.walk(data / ".uploads"):  # rglob fails if a directory goes
        found += [Path(path, name) for name in directories + names]
    return found


# --- Defaults ---


def test_the_default_credentials_serve_only_this_machine_and_no_web_page(data, closing):
    with lone_server("--bucket=photos", data=data) as server:
        assert "http://127.0.0.1:" in server.lines[0] and server.wait_for_line("WARNING")
        s3 = closing(server.client("photos", DEFAULT))
        s3.put("k").ok()
        assert s3.get("k", x_forwarded_for="8.8.8.8").error == "AccessDenied"
        s3.host = "rebound.example.com"
        assert s3.get("k").error == "AccessDenied"
    assert stat.S_IMODE(data.stat().st_mode) == 0o700


def test_a_write_is_flushed_by_default(data, closing):
    logs = "zs3.flush_fully = lambda file: zs3.LOG.info('flush of %d', os.fstat(file).st_ino)"
    with lone_server(
        ACL, "--bucket=b-1", data=data, change=logs, environment={"ZS3_FSYNC": ""}
    ) as (server):
        closing(server.client("b-1")).put("a/b/k").ok()
    flushed = re.findall(r"flush of (\d+)", server.log)
    inodes = [str((data / "b-1" / path).stat().st_ino) for path in ("a/b/k", "a/b", "a", "")]
    assert flushed[flushed.index(inodes[0]) :][:4] == inodes


def test_bit_rot_is_not_delivered(data, closing):
    with lone_server(ACL, "--bucket=photos", data=data) as server:
        s3 = closing(server.client("photos"))
        s3.put("k", b"intact").ok()
        before = (data / "photos/k").stat()
        with open(data / "photos/k", "r+b") as file:
            file.write(b"I")
        os.utime(data / "photos/k", ns=(before.st_atime_ns, before.st_mtime_ns))
        assert s3.get("k").error == "ObjectCorrupted"


def test_a_replaced_data_directory_is_not_served(data, closing):
    with lone_server(ACL, "--bucket=photos", data=data) as server:
        s3 = closing(server.client("photos"))
        data.rename(data.with_name("away"))
        (data / "photos").mkdir(parents=True)
        for answer in s3.put("k"), s3.on_bucket("GET"), s3.unsigned("GET", "/_zs3/health"):
            assert answer.status == 503
        shutil.rmtree(data)
        data.with_name("away").rename(data)
        s3.put("k").ok()


def test_an_overwrite_does_not_open_a_private_file_to_other_users(data, closing):
    with lone_server(ACL, "--bucket=photos", data=data) as server:
        s3 = closing(server.client("photos"))
        s3.put("k").ok()
        (data / "photos/k").chmod(0o600)
        s3.put("k", b"new").ok()
        s3.put("odd//key").ok()
    for path in data / "photos/k", *filter(Path.is_file, (data / ".keys").rglob("*")):
        assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_metadata_lasts_on_a_disk_without_extended_attributes(data, closing):
    for is_first in True, False:
        with lone_server(ACL, "--bucket=photos", data=data, change=NO_ATTRIBUTES) as server:
            s3 = closing(server.client("photos"))
            if is_first:
                etag = s3.put("k", b"x", x_amz_meta_a="b").ok().etag
            assert (s3.head("k").etag, s3.head("k").headers["x-amz-meta-a"]) == (etag, "b")


def test_the_log_has_each_request_and_no_signature(data, closing):
    with lone_server(ACL, "--bucket=photos", data=data) as server:
        s3 = closing(server.client("photos"))
        target = presign("PUT", s3.host, "/photos/k")
        s3.unsigned("PUT", target).ok()
    assert server.log.count('"PUT /photos/k?') == 1 and "/_zs3/health" not in server.log
    assert re.search("X-Amz-Signature=([0-9a-f]+)", target)[1] not in server.log


# --- Keys ---


def test_a_limited_key_reaches_and_sees_only_its_buckets(data, closing):
    acl = f"{ACL},writer@photos:camera:secret"
    with lone_server(acl, "--bucket=photos,logs", data=data) as server:
        closing(server.client("logs")).put("k", b"private").ok()
        s3 = closing(server.client("photos", ("", "camera", "secret")))
        s3.put("k").ok()
        assert s3.service().texts("Buckets/Bucket/Name") == ["photos"]
        assert s3.put("copy", x_amz_copy_source="logs/k").error == "AccessDenied"
        assert s3.on_bucket("DELETE").error == "AccessDenied"
        for bucket in "logs", "missing":
            assert s3.on_bucket("GET", bucket=bucket).error == "AccessDenied"
            assert s3.unsigned("GET", f"/{bucket}").error == "AccessDenied"


def test_a_changed_credentials_file_takes_effect_unless_it_looks_wrong(data, tmp_path, closing):
    path = tmp_path / "acl"
    path.write_text("admin:owner:secret\nreader:old:secret\n")
    variables = {"ZS3_ACL_FILE": str(path)}
    with lone_server(data=data, environment=variables, change=QUICK_RELOADS) as server:

        def works(access):
            return closing(server.client("", ("", access, "secret"))).service().status == 200

        assert works("old") and not works("new")
        path.write_text("admin:owner:secret\nreader:new:secret\n")
        server.wait_for_line("reloaded the credentials: 2")
        assert works("new") and not works("old")
        for text, problem in (
            ("admin:owner\n", "no secret"),
            ("admin:minioadmin:minioadmin\n", "default secret"),
            ("admin:owner:secret\nread-only@photos:a:secret\n", "preset"),
            ("reader:new:secret\n", "no admin"),
        ):
            path.write_text(text)
            server.wait_for_line(f"keeping the previous.*{problem}")
            assert works("owner")
        server.process.send_signal(signal.SIGHUP)
        server.wait_for_line("reloaded the credentials: 1")
        assert works("new") and not works("owner")


def test_SIGHUP_without_a_credentials_file_changes_nothing(data, closing):
    with lone_server(ACL, data=data) as server:
        server.process.send_signal(signal.SIGHUP)
        closing(server.client()).service().ok()
        assert server.stop() == 0


# --- HTTPS ---


def test_other_machines_must_use_https_and_get_a_renewed_certificate(data, tmp_path, closing):
    path = tmp_path / "both.pem"

    def renew():
        (issuer := trustme.CA()).configure_trust(context := ssl.create_default_context())
        issuer.issue_cert("127.0.0.1", "localhost").private_key_and_cert_chain_pem.write_to_path(
            path
        )
        return context

    context = renew()
    options = ACL, "--bucket=photos", f"--certificate={path}"
    with lone_server(*options, data=data, change=REMOTE) as server:
        assert "requires https" in closing(server.client("photos")).put("k").text("Message")
        s3 = closing(server.client())
        s3.host = "photos.localhost"
        assert s3.unsigned("PUT", presign("PUT", s3.host, "/_zs3/k")).status == 400
        for body in os.urandom(3_000_000), b"small":
            s3 = closing(Client([HttpsPort(server.port, context)], "photos"))
            s3.put("k", body).ok()
            assert unchanged(s3, "k", body)
            context = renew()
        path.write_text("half a file")
        server.healthy()
    assert "HTTPS at https://" in server.log


def test_a_wrong_certificate_stops_the_start(run, tmp_path, data):
    (tmp_path / "wrong.pem").write_text("text")
    done = run(f"--certificate={tmp_path}/wrong.pem")
    assert done.returncode == 2 and "PEM" in done.stderr and not data.exists()


# --- Connections ---


def test_connections_are_bounded_and_an_idle_one_makes_room(data, closing):
    change = "zs3.MAX_CONNECTIONS = 3; zs3.HttpServer._close_idle.__defaults__ = (0,)"
    with lone_server(ACL, "--bucket=photos", data=data, change=change) as server:
        s3 = closing(server.client("photos"))
        busy = [closing(Connection(server.port)) for _ in range(3)]
        for connection in busy:
            connection.send(signed_put(s3, "k", 1))
        wait_until(lambda: len(leftovers(data)) == 3)
        assert closing(Connection(server.port)).answer().error == "SlowDown"
        busy[0].send(b"x")
        busy[0].answer().ok()
        wait_until(server.healthy)
        assert busy[0].closed()


def test_a_stalled_client_holds_up_no_other(data, closing):
    with lone_server(ACL, "--bucket=photos", data=data, change="zs3.TURN_SECONDS = 600") as server:
        s3 = closing(server.client("photos"))
        s3.put("large", bytes(30_000_000)).ok()
        reads = s3.signed_head("GET", "/photos/large")
        head = "".join(f"{name}: {value}\r\n" for name, value in reads.items())
        for text in "GET /", f"GET /photos/large HTTP/1.1\r\n{head}\r\n":
            closing(Connection(server.port)).send(text.encode())
        closing(Connection(server.port)).send(signed_put(s3, "k", 5) + b"x")
        clients = [closing(server.client("photos")) for _ in range(8)]
        assert all(each.status == 200 for each in race(8, lambda n: clients[n].head("large")))
        server.kill()


def test_a_stop_finishes_an_upload_and_leaves_nothing_behind(data, closing):
    with lone_server(ACL, "--bucket=photos", data=data) as server:
        connection = closing(Connection(server.port))
        connection.send(signed_put(closing(server.client("photos")), "k", 2) + b"a")
        wait_until(lambda: leftovers(data))
        server.process.terminate()

        def is_closed():
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", server.port))

        wait_until(is_closed)
        connection.send(b"b")
        assert connection.answer().status == 200 and server.process.wait(20) == 0
    assert (data / "photos/k").read_bytes() == b"ab"
    assert not leftovers(data) and not [*data.glob(".locks/temp-*")]


# --- Cleanup ---


def test_a_start_deletes_the_files_of_a_crashed_server_but_not_of_a_running_one(data, closing):
    with lone_server(ACL, "--bucket=photos", data=data) as first:
        s3 = closing(first.client("photos"))
        closing(Connection(first.port)).send(signed_put(s3, "k", 2) + b"a")
        wait_until(lambda: leftovers(data))
        logs = "clean = zs3.delete_leftovers\n"
        logs += "zs3.delete_leftovers = lambda root: (clean(root), zs3.LOG.info('cleaned'))"
        with lone_server(ACL, data=data, change=logs) as second:
            second.wait_for_line("cleaned")
            assert leftovers(data)
        first.kill()
    with lone_server(ACL, data=data):
        wait_until(lambda: not leftovers(data))


@pytest.mark.parametrize(("expiry", "expires"), [("0.3s", True), ("0", False), ("1h", False)])
def test_an_abandoned_upload_expires(expiry, expires, data, closing):
    logs = """
sweep = zs3.delete_idle_uploads
def logged(*given):
    zs3.LOG.info("kept %d", len(kept := sweep(*given)))
    return kept
zs3.delete_idle_uploads = logged
"""
    options = ACL, "--bucket=photos", f"--upload-expiry={expiry}"
    with lone_server(*options, data=data, change=QUICK_CLEANUPS + logs) as server:
        s3 = closing(server.client("photos"))
        s3.put_part("k", s3.create_upload("k"), 1, b"x")
        wait_until(lambda: "expired" in server.log or server.log.count("kept 1") > 12)
        assert bool(s3.on_bucket("GET", "uploads").texts("Upload/Key")) != expires


def test_a_clock_that_is_set_does_not_expire_an_upload_in_progress(data, closing):
    with lone_server(ACL, "--bucket=photos", data=data) as server:
        closing(server.client("photos")).create_upload("k")
    later = "zs3.unix_time = lambda: zs3.time.time() + 30 * 86400\nsleep = zs3.time.sleep\n"
    later += (
        "zs3.time.sleep = lambda seconds: (zs3.LOG.info('pause of %d', seconds), sleep(seconds))"
    )
    with lone_server(ACL, data=data, change=later) as server:
        server.wait_for_line("pause of 600")
    assert any(map(Path.is_file, leftovers(data)))


@linux
@pytest.mark.heavy
@pytest.mark.timeout(600)  # 8,640 clips take up to two minutes on Python 3.11
def test_a_days_use_leaves_memory_and_leftovers_as_they_were(data, closing):
    """A camera stores a clip every 10 s and keeps 100 of them. Some clients give up halfway."""
    options = ACL, "--bucket=clips", "--min-part-size=1", "--upload-expiry=0.5s", "--quiet"
    chance = random.Random(0)
    states = []
    with lone_server(*options, data=data, change=QUICK_CLEANUPS) as server:
        process = Path(f"/proc/{server.process.pid}")
        for hour in range(24):
            s3 = server.client("clips")
            for number in range(hour * 360, hour * 360 + 360):
                key, old = (f"{each // 6}/{each}" for each in (number, number - 100))
                s3.put(key, chance.randbytes(chance.randrange(40_000)), x_amz_meta_n=key).ok()
                s3.get(key, user_agent=key).ok()
                s3.delete(old).ok()
                if number % 30 == 0:
                    s3.list(prefix=key).ok()
                    s3.multipart("summary", [b"a", key.encode()]).ok()
                    s3.put_part(key, s3.create_upload(key), 1, b"abandoned").ok()
                    with Connection(server.port) as connection:
                        connection.send(signed_put(s3, key, 100) + b"cut off")
            s3.close()
            wait_until(lambda: not leftovers(data) and len([*process.glob("task/*")]) == 4)
            memory = int(re.search(r"RssAnon:\s*(\d+)", (process / "status").read_text())[1])
            states.append((memory, len([*process.glob("fd/*")]), len([*data.rglob("*")])))
    noon, midnight = states[11], states[-1]
    assert midnight[0] <= noon[0] + 512 and midnight[1:] == noon[1:], states
