"""zs3.start() leaves the stacks of a program's own threads as the program has chosen them."""

import contextlib
import ctypes
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import zs3
from support.client import Client
from support.replacements import checked
from support.servers import HERE
from support.signatures import ADMIN
from zs3_tools.server.serving.jobs import start_thread

FORKING_HOST = """
import os, signal, threading, zs3

def start_slowly():
    with find_name("large_stacks")():
        is_starting.set()
        has_forked.wait()

signal.alarm(30)
is_starting, has_forked = threading.Event(), threading.Event()
threading.Thread(target=start_slowly).start()
is_starting.wait()
if not os.fork():
    signal.alarm(30)
    find_name("start_thread")(os._exit, 0).join()
has_forked.set()
assert os.wait()[1] == 0
"""


def own_stack_bytes():
    libc = ctypes.CDLL(None)
    attributes = ctypes.create_string_buffer(128)
    size = ctypes.c_size_t()
    libc.pthread_getattr_np(ctypes.c_ulong(threading.get_ident()), attributes)
    libc.pthread_attr_getstacksize(attributes, ctypes.byref(size))
    libc.pthread_attr_destroy(attributes)
    return size.value


@pytest.mark.parametrize("chosen", [0, 256 * 1024, 64 * 1024 * 1024])
def test_a_running_server_keeps_the_programs_size_of_stack(chosen):
    earlier = threading.stack_size(chosen)
    try:
        with zs3.start(acl=":".join(ADMIN), bucket="photos") as server:
            with contextlib.closing(Client([int(server.url.rpartition(":")[2])], "photos")) as s3:
                s3.multipart("cat", [b"meow"]).ok()
            with ThreadPoolExecutor(1) as thread:
                size = thread.submit(own_stack_bytes).result()
    finally:
        assert threading.stack_size(earlier) == chosen
    if chosen:
        assert chosen <= size <= 4 * chosen  # glibc reuses stacks that are up to four times larger


def test_the_servers_threads_get_a_size_of_stack_that_the_program_has_chosen():
    chosen = 64 * 1024 * 1024
    sizes = []
    earlier = threading.stack_size(chosen)
    try:
        start_thread(lambda: sizes.append(own_stack_bytes())).join()
    finally:
        threading.stack_size(earlier)
    assert sizes[0] >= chosen


@pytest.mark.slow
def test_a_program_can_fork_while_the_server_starts_a_thread():
    """The fork must not wait: it holds a lock of ThreadPoolExecutor, which the server may need."""
    subprocess.run([sys.executable, "-c", checked(FORKING_HOST)], cwd=HERE, check=True)
