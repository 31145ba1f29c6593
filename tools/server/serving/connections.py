"""Serves thousands of clients with a few threads: one leader, and followers for slow requests."""

from __future__ import annotations

import contextlib
import errno
import math
import os
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any, cast

from zs3 import (
    BLANK_SECONDS,
    COPY,
    DONT_WAIT,
    LOG,
    PEEK_AND_WAIT,
    SMALL_BYTES,
    SOCKET_SECONDS,
    STALL_SECONDS,
    XML_DECLARATION,
    ClientDisconnected,
    Connection,
    Request,
    Response,
    S3Error,
    Stream,
    encode_chunk,
    large_stacks,
    needs_keep_alive,
    render_head,
    verified_pieces,
)

from .leader import Server

PEEK = PEEK_AND_WAIT | DONT_WAIT
LEAD_SECONDS = 0.05  # a leader that stalls for this long may be waiting for a disk; see Server
PINNED_CONNECTIONS = 4  # per process; see FairConnection._pin


class FairConnection(Connection):
    """A connection that occupies a thread only while it has a request (see Server).

    It also keeps its client from timing out during a slow operation.
    """

    server: Server
    peer_mark = b"\r\nx-zs3-seal: "  # is among the first bytes that another node sends
    waits_since = math.inf  # when it began to wait for the client; infinite if not waiting
    read_arrived = math.inf  # a time by which the next request, a read, had been sent
    needs_thread = True  # whether its last request could not be left to the leader
    was_quick = True  # whether its last request took less than LEAD_SECONDS
    is_reading = False  # whether its thread may hold a head that is_idle() cannot see yet
    usual_cores: Iterable[int] = ()  # while its thread is pinned: the cores that it had before

    def handle(self) -> None:
        """Only initialize the connection. The server calls answer() when a request arrives."""
        self.settings = self.server.settings[self.server.socket]
        self.idle_since = time.monotonic()  # when it became idle; infinite during a request

    def answer(self) -> bool:
        began = time.monotonic()
        keep = super().answer()
        self.idle_since = time.monotonic()
        self.was_quick = self.idle_since - began < LEAD_SECONDS
        return keep

    def receive(self) -> bool:
        received = super().receive()
        if self.idle_since < math.inf:  # not in a body
            self.idle_since = time.monotonic()  # part of a request head has arrived
        return received

    def read_head(self) -> bytes:
        self.is_reading = bool(DONT_WAIT)  # without that flag, recv may block outside wait()
        try:
            head = super().read_head()
            self.idle_since = math.inf
            return head
        finally:
            self.is_reading = False

    def wait_for_data(self) -> bool:
        """Wait until answer() has something to read. Return False after a timeout or an error."""
        try:
            if not self.buffer:
                self.wait(self.socket.recv, 1, PEEK_AND_WAIT)
        except (ClientDisconnected, OSError):
            return False
        return True

    def wait(self, call: Callable[..., Any], *arguments: Any) -> Any:
        self.server.hand_over(self)
        self.read_arrived = math.inf  # only the start of the request had arrived
        self.waits_since = time.monotonic()
        try:
            if self.is_reading and call == self.socket.recv:
                self.is_reading = False  # the data stays in the socket until this is True again
                super().wait(call, 1, PEEK_AND_WAIT)
                self.is_reading = True
            return super().wait(call, *arguments)
        except OSError as error:  # on macOS and with gevent, a disconnect is not a ConnectionError
            if error.errno in (errno.ENOTCONN, errno.EPROTOTYPE, errno.EBADF):
                raise ClientDisconnected from None
            raise
        finally:
            self.waits_since = math.inf

    def respond(self, request: Request) -> Response:
        """Choose the thread that serves a request, and return the response.

        This usually begins on the leader, the one thread that also watches all other connections
        (see Server). Staying there is fastest, but every other client waits meanwhile. So before
        a request that may take long, will_wait() makes another thread the leader. The response
        itself always comes from Connection.respond.
        """
        wire = request.wire
        store = self.server.service.store
        # An earlier small write may have pinned this thread to one core: see _pin.
        if self.usual_cores and not self._is_one_of_many_writes(request):
            self.unpin()
        if request.method in ("GET", "HEAD") and wire.ended:
            if store.local_files:
                self.needs_thread = False
                return super().respond(request)  # a read from a local disk is quick
            if not request.path.startswith("/_") and not request.is_tls:
                return self._read_from_cluster(request)
        if request.method == "POST" or COPY in request.headers:
            # However short such a request is, it can copy gigabytes or delete a thousand keys.
            # The exception is a message from another node, unless it proposes a change.
            is_peer = request.path.startswith("/_zs3/") and request.path != "/_zs3/propose"
            if not is_peer:
                self.will_wait()
            if needs_keep_alive(request):
                return self._respond_slowly(request)
            request.keep_waiting = self._keep_waiting
        elif store.waits or wire.declared is None or wire.declared > SMALL_BYTES:
            # The request may wait for a flush, for other nodes, or for the rest of a long body.
            self.will_wait()
            if self.server.core and not self.usual_cores and self._is_one_of_many_writes(request):
                self._pin()
        response = super().respond(request)
        if response.error == "IncompleteBody" and self.server.stopping:
            raise ClientDisconnected  # Server.finish cut it off, and the client should retry
        return response

    def send_object(self, head: bytes, body: Stream) -> None:
        pieces = iter(verified_pieces(body))
        self._send_stream(head, next(pieces))  # if this fails, an error response can still be sent
        try:
            for piece in pieces:
                self._send_stream(b"", piece)
        except S3Error as error:
            LOG.error("a download has been broken off: %s", error)
            raise ClientDisconnected from None

    def _is_one_of_many_writes(self, request: Request) -> bool:
        """Return whether a request is a small write, on a server that has several clients."""
        size = request.wire.declared
        is_small = size is not None and size <= SMALL_BYTES and COPY not in request.headers
        has_company = len(self.server.connections) >= PINNED_CONNECTIONS
        return request.method in ("PUT", "DELETE") and is_small and has_company

    def _pin(self) -> None:
        """Keep this thread on its worker's core.

        Threads that wait for flushes pass the GIL at each system call, and waking a thread on
        another core takes longer than most of these calls.
        """
        with contextlib.suppress(OSError):  # the core has been taken from this container
            self.usual_cores = os.sched_getaffinity(0)
            os.sched_setaffinity(0, self.server.core)

    def unpin(self) -> None:
        """Let this thread, and the threads that it starts, use all cores again."""
        with contextlib.suppress(OSError):  # the container has other cores now
            os.sched_setaffinity(0, self.usual_cores)
        self.usual_cores = ()

    def will_wait(self) -> None:
        """Let another thread serve the other connections, because this request will take long."""
        self.needs_thread = True
        self.server.hand_over(self)

    def looks_like_peer(self) -> bool:
        """Return whether the first bytes have arrived, and claim to come from another node."""
        try:
            return self.peer_mark in self.socket.recv(SMALL_BYTES, PEEK)
        except OSError:  # nothing has arrived yet, or the client has disconnected
            return False

    def note_read(self, polled: float) -> None:
        """Set `read_arrived` if the data that was waiting at the time `polled` begins a read."""
        if self.read_arrived < polled or self.buffer:
            return
        with contextlib.suppress(OSError):  # answer() will notice that the client has disconnected
            if self.socket.recv(4, PEEK) in (b"GET ", b"HEAD"):
                self.read_arrived = polled

    def _read_from_cluster(self, request: Request) -> Response:
        """Serve a read without leaving the leader, unless the store has to fetch data."""
        self.needs_thread = False
        with self.server.service.store.reading(self.read_arrived, self.will_wait):
            return super().respond(request)

    def _respond_slowly(self, request: Request) -> Response:
        """Run the operation in another thread, and send a space every BLANK_SECONDS, as S3 does."""
        with ThreadPoolExecutor(1) as thread:
            try:
                with large_stacks():
                    response = thread.submit(super().respond, request)
            except RuntimeError:  # no thread can be started, or Python is shutting down
                return super().respond(request)
            while not wait([response], BLANK_SECONDS).done:
                self._keep_waiting(request)
        return response.result()

    def _keep_waiting(self, request: Request) -> bool:
        """Send the start of the response, or a further space. Return whether that was possible.

        Without any data, clients and proxies would time out. The status 200 has to be sent first,
        so an error that occurs later is reported in the body.
        """
        if request.version != "HTTP/1.1" or not request.wire.ended:  # 1.0 has no chunked encoding
            return False
        data = encode_chunk(b" ")
        if self.send != self._send_rest:
            self.send = self._send_rest  # type: ignore[method-assign]
            headers = {"Content-Type": "application/xml", "Transfer-Encoding": "chunked"}
            early = Response(200, headers)
            request.add_early_headers(self.server.service, request, early)
            data = render_head(request, early, keep=True) + encode_chunk(XML_DECLARATION)
        with contextlib.suppress(ClientDisconnected):  # raised again by _send_rest
            self.write(data)
            return True
        return False

    def _send_rest(self, request: Request, response: Response, keep: bool) -> int:
        """Send the rest of the response. This replaces send() once keep-alive data was sent."""
        del self.send
        if response.error and request.operation == "DeleteObjects":
            raise ClientDisconnected  # clients would take the error for a result without errors
        response.status = 200
        document = cast(bytes, response.body).removeprefix(XML_DECLARATION)
        self.write(encode_chunk(document) + encode_chunk(b""))
        return response.length

    def finish_request(self, request: Request, response: Response) -> bool:
        """Behind a proxy, read the rest of a rejected upload before sending the response.

        Caddy and Traefik close the connection of a client that is still sending when the response
        is complete.
        """
        if "x-forwarded-for" in request.headers and not request.wire.ended:
            self.idle_since = time.monotonic()  # it may be closed to make room for another client
            space = bytearray(SMALL_BYTES)
            with contextlib.suppress(S3Error):  # the body is malformed or incomplete
                while response.error != "RequestTimeout" and request.wire.readinto(space):
                    # Stay below the idle limit of watch(), but remain among the first connections
                    # to be closed.
                    self.idle_since = max(self.idle_since, time.monotonic() - SOCKET_SECONDS / 2)
            request.wire.ended = False  # after a malformed chunk, more data may follow
            self.idle_since = math.inf
        return super().finish_request(request, response)

    def linger(self) -> None:
        self.server.hand_over(self)
        self.idle_since = time.monotonic()  # it may be closed to make room for another client
        super().linger()

    def is_idle(self, ignore_partial: bool) -> bool:
        """Return whether the connection has no request, or its client has stalled.

        With `ignore_partial`, an incomplete request head does not count as a request.
        """
        # Look in the order in which a head moves, or it could slip between two checks.
        if self.has_unread():
            return False
        if time.monotonic() - self.waits_since > STALL_SECONDS:
            return True
        if self.is_reading:
            return False
        return self.idle_since < math.inf and (ignore_partial or not self.buffer)
