"""Receive event notifications, and compare them with the acknowledged writes."""

import contextlib
import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote_plus

from isolation import wait_for
from nas_check.comparison import Problem
from nas_check.model import Model

DELIVERY_SECONDS = 75


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Webhook

    def do_POST(self) -> None:
        length = int(self.headers.get("Content-Length", 0))
        body = self.rfile.read(length)
        if not body or len(body) < length:
            raise ConnectionError("the sender's power has failed")
        for record in json.loads(body).get("Records", []):
            bucket, key = record["s3"]["bucket"]["name"], record["s3"]["object"]["key"]
            request_id = record["responseElements"]["x-amz-request-id"]
            self.server.received.add((request_id, f"/{bucket}/{unquote_plus(key)}"))
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):  # each cut breaks the connections
            super().handle()


class Webhook(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/"
        self.received: set[tuple[str, str]] = set()  # request IDs and paths
        self._rejected: set[str] = set()
        threading.Thread(target=self.serve_forever, args=[0.1], daemon=True).start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()

    def problems(self, model: Model) -> Iterator[Problem]:
        expected = {
            (write.request_id, path): write
            for path, writes in model.writes.items()
            for write in writes
            if write.request_id
        }
        wait_for(lambda: self.received.issuperset(expected), DELIVERY_SECONDS)
        received = self.received.copy()
        for event in expected.keys() - received:
            yield Problem("lost event", f"{event}: {expected[event]}")
        self._rejected |= model.rejected
        for request_id, path in received:
            if request_id in self._rejected:
                yield Problem("an event for a rejected request", f"{request_id}, {path}")
