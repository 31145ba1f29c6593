"""What a sync tool waits for: all pages of a large bucket, idle and while a client adds keys."""

import html
import http.client
import re
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from urllib.parse import quote

from .load import TIMEOUT_SECONDS
from .servers import Server

UPLOAD_SECONDS = 0.5  # between two new keys in a bucket that is in use
QUIET_SECONDS = 3.0  # a bucket counts as idle this long after its last change
NEXT_TOKEN = re.compile(rb"<NextContinuationToken>(.+?)</NextContinuationToken>")


def count_keys(get_page: Callable[[str], bytes], bucket: str) -> int:
    """List all pages of a bucket with get_page(target), and return the number of keys."""
    count = 0
    token = ""
    while True:
        page = get_page(f"/{bucket}?{token}list-type=2")
        count += page.count(b"<Key>")
        following = NEXT_TOKEN.search(page)
        if not following:
            return count
        token = f"continuation-token={quote(html.unescape(following[1].decode()), safe='')}&"


def time_listing(server: Server, bucket: str, least_keys: int) -> float:
    """List a bucket on one connection. Return the seconds, or raise RuntimeError."""
    began = time.perf_counter()
    with closing(http.client.HTTPConnection(*server.addresses[0], TIMEOUT_SECONDS)) as connection:

        def get_page(target: str) -> bytes:
            connection.request("GET", target, headers=server.sign("GET", target))
            response = connection.getresponse()
            page = response.read()
            if response.status != 200:
                raise RuntimeError(f"a page has the status {response.status}: {page[:200]!r}")
            return page

        count = count_keys(get_page, bucket)
    seconds = time.perf_counter() - began
    if count < least_keys:
        raise RuntimeError(f"the listing has {count} keys instead of {least_keys}")
    return seconds


def change(server: Server, method: str, target: str) -> None:
    """Upload or delete an empty object. Raises RuntimeError."""
    status, body = server.ask(method, target)
    if status >= 300:
        raise RuntimeError(f"{method} {target} failed: {status} {body[:200]!r}")


def time_listing_in_use(server: Server, bucket: str, least_keys: int) -> float:
    """Like time_listing, while another client adds keys. They are deleted afterward."""
    added = []
    has_ended = threading.Event()

    def add_key() -> None:
        added.append(f"/{bucket}/new-{secrets.token_hex(8)}")
        change(server, "PUT", added[-1])

    def keep_adding() -> None:
        while not has_ended.wait(UPLOAD_SECONDS):
            add_key()

    add_key()
    with ThreadPoolExecutor(1) as thread:
        writer = thread.submit(keep_adding)
        try:
            seconds = time_listing(server, bucket, least_keys + 1)
        finally:
            has_ended.set()
        writer.result()
    for target in added:
        change(server, "DELETE", target)
    return seconds


def run_listings(server: Server, bucket: str, keys: int) -> Iterator[tuple[str, float]]:
    """Yield the state of the bucket, and the seconds of a full listing in that state."""
    time.sleep(QUIET_SECONDS)
    yield "idle", time_listing(server, bucket, keys)
    yield "in use", time_listing_in_use(server, bucket, keys)
