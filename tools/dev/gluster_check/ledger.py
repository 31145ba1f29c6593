"""Uploads through the load balancer, and what the webhook and the mirror's target have received."""

import contextlib
import http.server
import itertools
import json
import re
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from .site import BALANCER_PORT, Client, request
from .volume import CheckError

BUCKET = "ledger"
TARGET_PORT = 9010
WEBHOOK_PORT = 9020
UPLOADERS = 2
UPLOAD_PAUSE_SECONDS = 0.2
WEBHOOK_SECONDS = 0.05  # so that a fault often finds an event in flight


def content_of(key: str) -> bytes:
    return key.encode() * 100


def versions_on(port: int, prefix: str) -> Counter[str]:
    """Return how many versions each key has."""
    listing = request(port, "GET", f"/{BUCKET}?prefix={prefix}&versions").decode()
    if "<IsTruncated>true" in listing:
        raise CheckError(f"the stage {prefix} has more versions than one listing shows")
    return Counter(re.findall("<Key>(.*?)</Key>", listing))


class Stage:
    """The uploads below one prefix. Each key is uploaded once."""

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix
        self.acknowledged: list[str] = []
        self.failures: list[tuple[int, bytes]] = []
        self.events: list[str] = []  # their keys
        self.senders: set[str] = set()  # the paths to which the events were posted
        self._numbers = itertools.count()

    @contextlib.contextmanager
    def uploading(self) -> Iterator[None]:
        """Keep uploading during a `with` block."""
        is_over = threading.Event()
        with ThreadPoolExecutor(UPLOADERS) as pool:
            jobs = [pool.submit(self._upload_until, is_over) for _ in range(UPLOADERS)]
            try:
                yield
            finally:
                is_over.set()
        for job in jobs:
            job.result()

    def _upload_until(self, is_over: threading.Event) -> None:
        with contextlib.closing(Client(BALANCER_PORT)) as client:
            while not is_over.wait(UPLOAD_PAUSE_SECONDS):
                key = f"{self.prefix}{next(self._numbers)}"
                status, body = client.send("PUT", f"/{BUCKET}/{key}", content_of(key))
                if status == 200:
                    self.acknowledged.append(key)
                else:
                    self.failures.append((status, body))


def start_webhook(stages: list[Stage]) -> None:
    """Record each event of BUCKET in the stage that it belongs to."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            with contextlib.suppress(ConnectionError):  # the sender was killed
                if body := self.rfile.read(int(self.headers["Content-Length"])):
                    self._record(*json.loads(body)["Key"].split("/", 1))
                self.send_response_only(204)
                self.end_headers()

        def _record(self, bucket: str, key: str) -> None:
            for stage in stages:
                if bucket == BUCKET and key.startswith(stage.prefix):
                    stage.events.append(key)
                    stage.senders.add(self.path)
                    time.sleep(WEBHOOK_SECONDS)

    server = http.server.ThreadingHTTPServer(("127.0.0.1", WEBHOOK_PORT), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
