"""A copy runs in a second thread, which its connection keeps for the next copy."""

import os
import sys

import pytest

from support.servers import ACL, CHANGED, Server, lone_server, wait_until

# Each copy logs its thread. While the file "short" exists, no such thread can be started.
LOGGING = """
import threading
def copy_object(store, bucket, key, *others, real=zs3.FileStore.copy_object):
    os.write(2, f"copied {key} in {threading.get_native_id()}\\n".encode())
    return real(store, bucket, key, *others)
zs3.FileStore.copy_object = copy_object
def start(thread, real=threading.Thread.start):
    if os.path.exists("short") and thread.name.startswith("ThreadPoolExecutor"):
        raise RuntimeError("can't start new thread")
    real(thread)
threading.Thread.start = start
"""


@pytest.fixture(params=["lone", "full"])
def server(request, tmp_path):
    options, data = (ACL, "--bucket=photos", "--workers=1"), tmp_path / "data"
    if request.param == "lone":
        running = lone_server(*options, data=data, change=LOGGING)
    else:
        running = Server(*options, data=data, prelude=CHANGED.format(LOGGING))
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
