"""A copy runs in a second thread, which its connection keeps for the next copy."""

import os
import socket
import sys

import pytest

from support.client import head_bytes
from support.servers import ACL, CHANGED, Server, lone_server, wait_until

# Each copy logs its thread. While the file "short" exists, no such thread can be started. A copy to
# the key "slow" waits for the file "go".
LOGGING = """
import threading, time
zs3.BLANK_SECONDS = zs3.SILENT_SECONDS = 0.05
def copy_object(store, bucket, key, *others, real=zs3.FileStore.copy_object):
    os.write(2, f"copied {key} in {threading.get_native_id()}\\n".encode())
    while key == "slow" and not os.path.exists("go"):
        time.sleep(0.01)
    return real(store, bucket, key, *others)
zs3.FileStore.copy_object = copy_object
def start(thread, real=threading.Thread.start):
    if os.path.exists("short") and thread.name.startswith("ThreadPoolExecutor"):
        raise RuntimeError("can't start new thread")
    real(thread)
threading.Thread.start = start
"""
# Another thread can refer to a closed connection for any length of time.
REMEMBERING = """
def close(server, connection, real=zs3.HttpServer.close, closed=[]):
    closed.append(connection)
    real(server, connection)
zs3.HttpServer.close = close
"""


@pytest.fixture(params=["lone", "full"])
def server(request, tmp_path):
    options, data = (ACL, "--bucket=photos", "--workers=1"), tmp_path / "data"
    if request.param == "lone":
        running = lone_server(*options, data=data, change=LOGGING + REMEMBERING)
    else:
        running = Server(*options, data=data, prelude=CHANGED.format(LOGGING + REMEMBERING))
    with running as started:
        yield started


def copies(server, last):
    """Return the key and the thread of each copy so far."""
    server.wait_for_line(f"copied {last} ")
    return [tuple(line.split()[1::2]) for line in server.lines if line.startswith("copied ")]


@pytest.mark.skipif(sys.platform != "linux", reason="does not apply: needs /proc")
def test_the_thread_of_copies_ends_with_its_connection(server):
    s3 = server.client("photos")
    s3.put("source", b"meow").ok()
    for key in "abc":
        s3.copy("source", key).ok()
    [thread] = {thread for _, thread in copies(server, "c")}
    s3.close()
    wait_until(lambda: not os.path.exists(f"/proc/{server.process.pid}/task/{thread}"))


def test_a_copy_that_gets_no_thread_is_made_once(server, tmp_path):
    s3 = server.client("photos")
    s3.put("source", b"meow").ok()
    (tmp_path / "short").touch()
    s3.copy("source", "first").ok()
    (tmp_path / "short").unlink()
    s3.copy("source", "second").ok()
    s3.close()
    assert [key for key, _ in copies(server, "second")] == ["first", "second"]


def test_the_response_after_a_slow_copy_is_complete(server, tmp_path):
    s3 = server.client("photos")
    s3.put("source", b"meow").ok()
    s3.close()

    def request(method, headers):
        signed = s3.signed_head(method, "/photos/slow", "", headers)
        return head_bytes(method, "/photos/slow", signed)

    with s3.connect() as connection:
        connection.send(request("PUT", {"x-amz-copy-source": "photos/source"}))
        connection.socket.recv(1, socket.MSG_PEEK)  # the response has begun
        (tmp_path / "go").touch()
        assert connection.answer().ok().text("ETag")
        connection.send(request("GET", {}))
        assert connection.answer().ok().body == b"meow"
