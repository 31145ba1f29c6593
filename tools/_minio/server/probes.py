"""Answer on the server's port during an import, so that an orchestrator does not kill it."""

import contextlib
import select
import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from typing import NamedTuple

import zs3

from .variables import warn

MAX_CLIENTS = 64  # a further client replaces the oldest
MAX_LINE_BYTES = 16 * 2**10
TIMEOUT_SECONDS = 5.0
POLL_SECONDS = 0.05
TLS_HANDSHAKE = b"\x16"


class Address(NamedTuple):
    """Where and how the server is going to listen."""

    host: str = ""
    port: int = 0
    is_private: bool = True  # see zs3.listen
    certificate: str = ""  # the value of --certificate


def response_to(line: bytes, progress: str) -> bytes:
    """Return the response to a request line: 200 for a liveness probe, and otherwise 503."""
    method, _, rest = line.decode("latin-1").partition(" ")
    path = rest.partition(" ")[0].partition("?")[0]
    if method in ("GET", "HEAD") and path == zs3.LIVENESS_PATH:
        status = "200 OK"
        body = ""
    else:
        status = "503 Service Unavailable\r\nRetry-After: 5\r\nContent-Type: application/xml"
        body = zs3.xml(Error=zs3.xml(Code="ServiceUnavailable", Message=progress))
    head = f"HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {len(body.encode())}\r\n\r\n"
    return (head if method == "HEAD" else head + body).encode()


class ProbeServer:
    """Answers one request on each connection. It leaves no thread behind, since workers fork."""

    def __init__(self, address: Address, describe: Callable[[], str]) -> None:
        self.address = address
        self.describe = describe
        self.stopping = threading.Event()
        self.context: ssl.SSLContext | None = None
        self.clients: list[tuple[socket.socket, threading.Thread]] = []

    def answer(self, client: socket.socket) -> None:
        """Answer a client. This uses a duplicate of the socket, which TLS takes over."""
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:  # the client has left
            stack.callback(client.shutdown, socket.SHUT_RDWR)
            stream = stack.enter_context(client.dup())
            stream.settimeout(TIMEOUT_SECONDS)
            if self.context and stream.recv(1, socket.MSG_PEEK) == TLS_HANDSHAKE:
                stream = stack.enter_context(self.context.wrap_socket(stream, server_side=True))
            line = stack.enter_context(stream.makefile("rb")).readline(MAX_LINE_BYTES)
            stream.sendall(response_to(line, self.describe()))
            stream.shutdown(socket.SHUT_WR)
            while stream.recv(zs3.BLOCK_BYTES):
                pass  # closing with unread data would reset the connection, and lose the response

    def drop_clients(self, kept: int) -> None:
        """Close all connections except for the newest."""
        while len(self.clients) > kept:
            client, thread = self.clients.pop(0)
            with contextlib.suppress(OSError):  # it has ended already
                client.shutdown(socket.SHUT_RDWR)
            thread.join()
            client.close()

    def listen(self) -> list[socket.socket]:
        """Load the certificate, and open the port. Raises OSError."""
        host, port, is_private, certificate = self.address
        if paths := zs3.parse_names(certificate):
            self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            self.context.load_cert_chain(paths[0], paths[-1], password="")
        return zs3.listen(host, port, is_private)

    def serve(self, delay_seconds: float) -> None:
        """Wait, and then accept connections until `stopping` is set."""
        if self.stopping.wait(delay_seconds):
            return
        try:
            listeners = self.listen()
        except OSError as error:
            warn(f"liveness probes fail until the server has started: {error.strerror}")
            return
        while not self.stopping.is_set():
            for listener in select.select(listeners, [], [], POLL_SECONDS)[0]:
                with contextlib.suppress(OSError):  # the client has left
                    listener.settimeout(POLL_SECONDS)
                    client = listener.accept()[0]
                    thread = threading.Thread(target=self.answer, args=(client,))
                    thread.start()
                    self.clients.append((client, thread))
            self.drop_clients(kept=MAX_CLIENTS)
        self.drop_clients(kept=0)
        for listener in listeners:
            listener.close()


@contextlib.contextmanager
def answering_probes(
    address: Address, describe: Callable[[], str], delay_seconds: float
) -> Iterator[None]:
    """Answer requests while a block runs, with the progress that `describe` returns.

    The port opens only after a delay, because many setups take a live server for a ready server."""
    server = ProbeServer(address, describe)
    thread = threading.Thread(target=server.serve, args=(delay_seconds,))
    thread.start()
    try:
        yield
    finally:
        server.stopping.set()
        thread.join()
