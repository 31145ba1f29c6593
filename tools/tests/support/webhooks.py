"""Configurations and receivers of event notifications."""

import contextlib
import http.server
import json
import threading
import time
from typing import Any
from urllib.parse import unquote_plus

from support.servers import wait_until


def event_rule(queue, event="ObjectCreated:*", prefix=""):
    """Return a QueueConfiguration for the SQS queue with this name."""
    return (
        f"<QueueConfiguration><Event>s3:{event}</Event><Queue>arn:aws:sqs:us-east-1:1:{queue}</Queue>"
        f"<Filter><S3Key><FilterRule><Name>prefix</Name><Value>{prefix}</Value></FilterRule></S3Key>"
        "</Filter></QueueConfiguration>"
    )


def notification(*rules):
    """Return the body of PutBucketNotificationConfiguration."""
    return f"<NotificationConfiguration>{''.join(rules)}</NotificationConfiguration>".encode()


@contextlib.contextmanager
def webhook(context=None, gate=None, status=200):
    """Yield a URL, and the list of the JSON documents that are posted to it.

    If `gate` is a threading.Event, each response waits for it."""
    documents = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            if body := self.rfile.read(int(self.headers.get("Content-Length", 0))):
                documents.append(json.loads(body))
            if gate:
                gate.wait(30)
            self.send_response_only(status)
            self.end_headers()

        do_HEAD = do_POST

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as receiver:
        if context:
            receiver.socket = context.wrap_socket(receiver.socket, server_side=True)
        threading.Thread(target=receiver.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield f"http{'s' if context else ''}://127.0.0.1:{receiver.server_port}/hook", documents
        finally:
            receiver.shutdown()


class Receiver(http.server.ThreadingHTTPServer):
    """Collects the records that are posted to it. Its response is `status`, and 500 if it has
    `most` records."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), ReceiverHandler)
        self.records: list[dict[str, Any]] = []
        self.paths: list[str] = []
        self.messages: list[dict[str, Any]] = []
        self.status, self.most = 200, 1000
        self.fails_every_other = False
        self.authorization: str | None = None
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_port}"

    def seen(self, count: int) -> list[tuple[str, str]]:
        """The names and keys of the events, when there are `count` of them."""
        wait_until(lambda: len(self.records) >= count)
        time.sleep(0.3)  # for one too many
        found = [
            (each["eventName"], unquote_plus(each["s3"]["object"]["key"])) for each in self.records
        ]
        assert len(found) == count, found
        self.records.clear()
        return found

    def stop(self) -> None:
        self.shutdown()
        self.server_close()


class ReceiverHandler(http.server.BaseHTTPRequestHandler):
    server: Receiver
    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        message = json.loads(self.rfile.read(int(self.headers["content-length"])))
        assert self.headers["content-type"] == "application/json"
        status = self.server.status if len(self.server.records) < self.server.most else 500
        if self.path.startswith("/moved"):
            status = 308
        if self.server.fails_every_other and len(self.server.messages) % 2:
            status = 500
        self.server.messages.append(message)
        self.server.authorization = self.headers["authorization"]
        if status == 200 and message.get("Event") != "s3:TestEvent":
            self.server.records += message["Records"]
            self.server.paths.append(self.path)
        self.send_response(status)
        self.send_header("location", "/elsewhere")
        if status == 429:
            self.send_header("retry-after", "2")
        body = b"" if status == 200 else f"Cannot POST {self.path}\nat all".encode()
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None: ...
