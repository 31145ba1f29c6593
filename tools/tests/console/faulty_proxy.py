"""A proxy in front of the console that delays, fails and drops the responses to some requests."""

import contextlib
import http.client
import http.server
import re
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field

from support.servers import wait_until

BUSY = b"<Error><Code>SlowDown</Code><Message>Reduce your request rate.</Message></Error>"
# Chromium would repeat a request if its connection ended without any response.
TORN_RESPONSE = b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n"


@dataclass
class Fault:
    """What happens to the requests whose "METHOD TARGET" matches a pattern, until end().

    "delay" holds the request back, "fail" responds with 503, "deny" with a proxy's own 403, "cut"
    loses the request, and "drop" loses the server's response. The first `spared` requests pass.
    """

    kind: str
    pattern: str
    spared: int = 0
    seen: int = 0
    ended: threading.Event = field(default_factory=threading.Event)

    def hits(self, request: str) -> bool:
        if self.ended.is_set() or not re.search(self.pattern, request):
            return False
        self.seen += 1
        return self.seen > self.spared

    def wait(self, count: int = 1) -> None:
        """Wait until the fault has hit some requests."""
        wait_until(lambda: self.seen >= self.spared + count)

    def end(self) -> None:
        self.ended.set()


class FaultyProxy(http.server.ThreadingHTTPServer):
    request_queue_size = 64

    def __init__(self, upstream: str) -> None:
        super().__init__(("127.0.0.1", 0), Relay)
        self.upstream = upstream
        self.host = f"127.0.0.1:{self.server_port}"
        self.faults: list[Fault] = []
        self.lock = threading.Lock()  # guards the faults' counts, and `relaying`
        self.relaying = 0

    def add(self, kind: str, pattern: str = "", spared: int = 0) -> Fault:
        self.faults.append(Fault(kind, pattern, spared))
        return self.faults[-1]


class Relay(http.server.BaseHTTPRequestHandler):
    server: FaultyProxy

    def relay(self) -> None:
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        with self.server.lock:
            hits = [each for each in self.server.faults if each.hits(self.requestline)]
            self.server.relaying += 1
        try:
            with contextlib.suppress(ConnectionError):  # the page no longer waits
                self.wfile.write(self.response_to(body, hits[0] if hits else Fault("", "")))
        finally:
            with self.server.lock:
                self.server.relaying -= 1

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = relay

    def response_to(self, body: bytes, fault: Fault) -> bytes:
        if fault.kind == "cut":
            return TORN_RESPONSE
        if fault.kind == "fail":
            return b"HTTP/1.0 503 Service Unavailable\r\n\r\n" + BUSY
        if fault.kind == "deny":
            return b"HTTP/1.0 403 Forbidden\r\n\r\n<html><h1>403 Forbidden</h1></html>"
        if fault.kind == "delay":
            fault.ended.wait()
        with contextlib.closing(http.client.HTTPConnection(self.server.upstream)) as connection:
            connection.request(self.command, self.path, body, dict(self.headers))
            response = connection.getresponse()
            content = response.read()
        if fault.kind == "drop":
            return TORN_RESPONSE
        dropped = ("connection", "transfer-encoding")
        lines = [f"HTTP/1.0 {response.status} {response.reason}"]
        lines += [
            ": ".join(each) for each in response.getheaders() if each[0].lower() not in dropped
        ]
        return "\r\n".join([*lines, "", ""]).encode("latin-1") + content

    def log_message(self, *_: object) -> None:
        pass


@contextlib.contextmanager
def faulty_proxy(upstream: str) -> Iterator[FaultyProxy]:
    """Run a proxy in front of a host. At the end, all delayed requests have been answered."""
    with FaultyProxy(upstream) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
            for fault in proxy.faults:
                fault.end()
            wait_until(lambda: proxy.relaying == 0)
