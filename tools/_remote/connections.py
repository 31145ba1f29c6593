"""Connections to another server that suit a slow line, and a limit on bandwidth.

A socket's own timeout covers a whole sendall(), and also the wait for a response while the kernel
is still sending the request. These connections time out only when nothing has moved."""

import argparse
import base64
import encodings.idna  # noqa: F401 - connections need it, and would not name a missing module
import functools
import http.client
import io
import os
import re
import socket
import ssl
import sys
import threading
import time
import urllib.request
from collections.abc import Callable, Iterable, Iterator
from typing import Any
from urllib.parse import unquote, urlsplit

from .tls import client_context

TIMEOUT_SECONDS = 60.0
CHECKS_PER_TIMEOUT = 6
MAX_HEAD_BYTES = 256 * 2**10
TLS_RECORD_BYTES = 16 * 2**10
RATE_UNITS = {"": 1, "K": 2**10, "M": 2**20, "G": 2**30}
MAX_BURST_SECONDS = 0.1  # after a slow stretch, a limited transfer may catch up by this much
PIECE_SECONDS = 0.05  # a limited transfer sends pieces of this length, so that no connection idles

if sys.platform == "linux":
    import fcntl
    import termios

    def unacknowledged_bytes(connection: socket.socket) -> int:
        """Return how much of the sent data the other side has not received yet. See tcp(7)."""
        return int.from_bytes(fcntl.ioctl(connection, termios.TIOCOUTQ, bytes(4)), sys.byteorder)
else:

    def unacknowledged_bytes(connection: socket.socket) -> int:
        """Return 0. On this system, only room in the send buffer shows progress."""
        return 0


def while_moving(connection: socket.socket, transfer: Callable[[Any], int], data: Any) -> int:
    """Return transfer(data). Raises TimeoutError if the connection stands still for too long."""
    queued = 0
    idle_checks = 0
    while True:
        try:
            return transfer(data)
        except TimeoutError as error:
            before = queued
            queued = unacknowledged_bytes(connection)
            idle_checks = idle_checks + 1 if queued == before else 0
            if error.errno or idle_checks >= CHECKS_PER_TIMEOUT:  # with errno, TCP has given up
                raise


class PatientReader(io.RawIOBase):
    """The receiving side of a PatientSocket."""

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self._file = connection.makefile("rb", buffering=0)  # keeps the socket open

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        return while_moving(self._socket, self._socket.recv_into, buffer)

    def close(self) -> None:
        self._file.close()
        super().close()


class PatientSocket:
    """What http.client uses of a socket, with a timeout that starts again after any progress."""

    def __init__(self, connection: socket.socket) -> None:
        connection.settimeout(TIMEOUT_SECONDS / CHECKS_PER_TIMEOUT)
        self._socket = connection
        # With TLS, send() returns only after it has written everything.
        is_tls = isinstance(connection, ssl.SSLSocket)
        self._max_send_bytes = TLS_RECORD_BYTES if is_tls else sys.maxsize

    def sendall(self, data: bytes | memoryview) -> None:
        rest = memoryview(data)
        while rest:
            sent = while_moving(self._socket, self._socket.send, rest[: self._max_send_bytes])
            rest = rest[sent:]

    def makefile(self, _mode: str) -> io.BufferedReader:
        return io.BufferedReader(PatientReader(self._socket))

    def close(self) -> None:
        self._socket.close()


class Response(http.client.HTTPResponse):
    """A response that splits its header lines itself.

    The base class uses the email package, which takes a quarter of a small transfer's time."""

    fields: dict[str, str]  # the headers, with names in lower case

    def begin(self) -> None:
        self.status = 100
        while self.status < 200:  # skip any informational responses
            version, self.status, reason = self._read_status()  # type: ignore[attr-defined]
            self.fields = self._read_fields()
        self.reason = reason.strip()
        self.chunked = self.fields.get("transfer-encoding", "").lower() == "chunked"
        self.chunk_left = None
        length = self.fields.get("content-length", "")
        self.length = int(length) if length.isdecimal() and not self.chunked else None
        if self._method == "HEAD" or self.status in (204, 304):  # type: ignore[attr-defined]
            self.chunked = False
            self.length = 0
        is_closing = version != "HTTP/1.1" or "close" in self.fields.get("connection", "").lower()
        self.will_close = is_closing or (self.length is None and not self.chunked)

    def _read_fields(self) -> dict[str, str]:
        fields: dict[str, str] = {}
        name = ""
        room = MAX_HEAD_BYTES
        while (line := self.fp.readline(room).decode("latin-1")) not in ("\r\n", "\n"):
            room -= len(line)
            if not line.endswith("\n"):
                raise http.client.HTTPException("the response's headers are cut off or too long")
            if line[0] in " \t" and name:  # a folded line
                fields[name] += " " + line.strip(" \t\r\n")
                continue
            name, _, value = line.partition(":")
            name = name.lower()
            fields[name] = value.strip(" \t\r\n")
        return fields


@functools.lru_cache(maxsize=4)
def tls_context(_trusted_file: str | None) -> ssl.SSLContext:
    """Return the TLS context for a value of SSL_CERT_FILE. Loading the certificates is slow."""
    return client_context()


def new_connection(scheme: str, host: str) -> http.client.HTTPConnection:
    """Return an unopened connection. HTTPS uses HTTPS_PROXY, unless NO_PROXY has the host."""
    if scheme == "http":
        return http.client.HTTPConnection(host, timeout=TIMEOUT_SECONDS)
    context = tls_context(os.environ.get("SSL_CERT_FILE"))
    proxy_url = urllib.request.getproxies_environment().get("https")
    if not proxy_url or urllib.request.proxy_bypass_environment(host):  # type: ignore[attr-defined]
        return http.client.HTTPSConnection(host, timeout=TIMEOUT_SECONDS, context=context)
    try:
        proxy = urlsplit(proxy_url if "://" in proxy_url else f"http://{proxy_url}")
        port = proxy.port or 80
    except ValueError:  # its message can quote the proxy's password
        proxy = urlsplit("")
    if proxy.scheme != "http" or not proxy.hostname:
        raise ValueError("HTTPS_PROXY must be a URL such as http://proxy:3128")
    headers = {}
    if proxy.username:
        user = f"{unquote(proxy.username)}:{unquote(proxy.password or '')}"
        headers["Proxy-Authorization"] = "Basic " + base64.b64encode(user.encode()).decode()
    connection = http.client.HTTPSConnection(
        proxy.hostname, port, timeout=TIMEOUT_SECONDS, context=context
    )
    connection.set_tunnel(host, headers=headers)
    return connection


def connect(connection: http.client.HTTPConnection) -> None:
    """Open a connection, and make it wait for as long as data is moving. Raises OSError."""
    connection.connect()
    connection.sock = PatientSocket(connection.sock)
    connection.response_class = Response


def parse_rate(text: str) -> int:
    """Parse an option such as 500K into bytes per second."""
    found = re.fullmatch(r"([1-9][0-9]{0,14})([KMG]?)", text)
    if not found:
        raise argparse.ArgumentTypeError(f"{text!r} is not a rate such as 500K or 50M")
    return int(found[1]) * RATE_UNITS[found[2]]


class RateLimit:
    """A number of bytes per second that several threads share. 0 means no limit."""

    def __init__(self, bytes_per_second: int = 0) -> None:
        self._rate = bytes_per_second
        self._free_at = time.monotonic()
        self._lock = threading.Lock()  # guards _free_at

    def wait(self, size: int) -> None:
        """Wait for the time that this many bytes take."""
        if self._rate:
            with self._lock:
                now = time.monotonic()
                self._free_at = max(self._free_at, now - MAX_BURST_SECONDS) + size / self._rate
                seconds = self._free_at - now
            time.sleep(max(seconds, 0))

    def paced(self, blocks: Iterable[bytes | memoryview]) -> Iterator[bytes | memoryview]:
        """Yield some data no faster than the limit allows."""
        if not self._rate:
            yield from blocks
            return
        size = max(int(self._rate * PIECE_SECONDS), 1)
        for block in blocks:
            for start in range(0, len(block), size):
                piece = memoryview(block)[start : start + size]
                self.wait(len(piece))
                yield piece
