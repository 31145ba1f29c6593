"""zs3.start() leaves the stacks of a program's own threads as the program has chosen them."""

import contextlib
import ctypes
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import zs3
from support.client import Client
from support.signatures import ADMIN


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
