"""Serves thousands of clients with a few threads: one leader, and followers for slow requests."""

import contextlib
import errno
import math
import os
import select
import selectors
import socket
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any, cast

from zs3 import (
    COPY,
    DONT_WAIT,
    PEEK_AND_WAIT,
    SMALL_BYTES,
    SOCKET_SECONDS,
    Connection,
    HttpServer,
    LogFormat,
    Request,
    Response,
    S3Error,
    Service,
    idles_for,
)

from ..storage.nodes import node_of
from .held_log import HELD_LOG
from .jobs import large_stacks, run_job, start_thread

PEEK = PEEK_AND_WAIT | DONT_WAIT
LEAD_SECONDS = 0.05  # a leader that stalls for this long may be waiting for a disk; see Server
PINNED_CONNECTIONS = 4  # per process; see FairConnection._pin

PARALLEL_SECONDS = 1.0  # how long requests are then served in parallel
SPARE_THREADS = 32  # the most threads that are kept waiting for work
# Up to this many connections get a thread each, while their requests wait for flushes or for other
# nodes.
NODE_THREADS = 100
SHARE_SECONDS = 0.00002  # delay before accept(), per open connection, to balance --workers
SHARED_CONNECTIONS = 25  # the delay stops growing here, because new clients have to wait for it
POLL_SECONDS = 0.05  # see ThreadedServer._serve
# Nodes ask for a server name with this ending, which no host can have (RFC 6761, 6.4).
NODE_DOMAIN = ".zs3.invalid"
PEER_MARKS = NODE_DOMAIN.encode(), b"\r\nx-zs3-seal: "  # in a node's handshake, or its clear text


class FairConnection(Connection):
    """A connection that occupies a thread only while it has a request (see Server)."""

    server: Server
    read_arrived = math.inf  # a time by which the next request, a read, had been sent
    needs_thread = True  # whether its last request could not be left to the leader
    was_quick = True  # whether its last request took less than LEAD_SECONDS
    usual_cores: Iterable[int] = ()  # while its thread is pinned: the cores that it had before

    def setup(self) -> None:
        super().setup()
        self.settings = self.server.settings[self.server.socket]

    def answer(self) -> bool:
        began = time.monotonic()
        keep = super().answer()
        self.was_quick = self.idle_since - began < LEAD_SECONDS
        return keep

    def wait(self, call: Callable[..., Any], *arguments: Any) -> Any:
        self.read_arrived = math.inf  # only the start of the request had arrived
        return super().wait(call, *arguments)

    def respond(self, request: Request) -> Response:
        """Choose the thread that serves a request, and return the response.

        This usually begins on the leader, the one thread that also watches all other connections
        (see Server). Staying there is fastest, but every other client waits meanwhile. So before
        a request that may take long, will_wait() makes another thread the leader.
        """
        # An earlier small write may have pinned this thread to one core: see _pin.
        if self.usual_cores and not self._is_one_of_many_writes(request):
            self.unpin()
        if request.method in ("GET", "HEAD"):
            service = self.server.service
            if request.wire.ended and service.store.local_files:
                self.needs_thread = False
                return service.respond(request)  # a read from a local disk is quick
            if request.wire.ended and not request.path.startswith("/_") and not request.is_tls:
                return self._read_from_cluster(request)
            self.begin_write(request)  # it may wait just as long
        return super().respond(request)

    def begin_write(self, request: Request) -> None:
        size = request.wire.declared
        if request.method == "POST" or COPY in request.headers:
            # However short such a request is, it can copy gigabytes or delete a thousand keys.
            # The exception is a message from another node, unless it proposes a change.
            is_peer = request.path.startswith("/_zs3/") and request.path != "/_zs3/propose"
            if not is_peer:
                self.will_wait()
        elif self.server.service.store.waits or size is None or size > SMALL_BYTES:
            # The request may wait for a flush, for other nodes, or for the rest of a long body.
            self.will_wait()
            if self.server.core and not self.usual_cores and self._is_one_of_many_writes(request):
                self._pin()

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
            first = self.socket.recv(SMALL_BYTES, PEEK)
        except OSError:  # nothing has arrived yet, or the client has disconnected
            return False
        return any(mark in first for mark in PEER_MARKS)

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
        with node_of(self.server.service.store).reading(self.read_arrived, self.will_wait):
            return super().respond(request)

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


class Server(HttpServer):
    """Serves its connections with a few threads.

    `shared` says whether other processes accept from the same listeners.

    One thread, the leader, waits for requests on all connections and serves them. Before a call
    that may block, it makes another thread the leader, and then finishes its own request (Schmidt
    et al., "Leader/Followers", 2000). With one thread per connection, the threads would keep
    passing the GIL to each other, which costs a quarter of the throughput at 50 connections.

    Requests are served in *rounds*, in which each connection that has a request gets one turn. On
    a slow CPU, the threads of earlier turns compete for the GIL, and three rules keep that fair:

    1. A new leader finishes the round. Otherwise, quick readers would get turn after turn.
    2. A connection may keep its thread, which saves a hand-over, only if its request was quick or
       nobody is waiting. Otherwise, a crowd of uploaders would starve the leader.
    3. After a slow round, the leader pauses until the waiting connections have been accepted, but
       no longer than the round took. Accepting needs the GIL more often than beginning a turn.

    So every client waits for about one round, even a health check. Other nodes of a cluster have
    short timeouts, so their connections have their own threads (see zs3_dist.serve_peer).
    """

    handler = FairConnection
    starting_threads = staticmethod(large_stacks)

    def __init__(
        self,
        listener: socket.socket,
        service: Service,
        log: LogFormat | None = None,
        shared: bool = False,
        others: Sequence[socket.socket] = (),
    ) -> None:
        super().__init__(listener, service, log, others)
        own = service.settings
        port = service.settings.options.get("page_port")
        pages = replace(own, page=True)
        self.settings = {
            each: pages if str(each.getsockname()[1]) == port else own for each in self._listeners
        }
        self.shared = shared
        self.core: Sequence[int] = own.options.get("core", ())  # see FairConnection._pin
        self._is_node = not service.store.local_files
        self._few = NODE_THREADS if service.store.waits else 1
        self._idle = selectors.DefaultSelector()  # connections that wait for the leader
        self._leads = threading.Lock()  # held by the leader, and released to the next leader
        self._handing_over = threading.Lock()  # guards _followers, and _served: the leader's
        self._served: Connection | None = None
        self._followers = 1  # threads that wait for _leads
        self._round = deque[FairConnection]()  # those whose turn has not yet come
        self._round_began = math.inf  # monotonic time
        self._pause_until = 0.0  # monotonic time until which the leader waits for newcomers
        self._polled = 0.0  # the monotonic time at which a leader last looked for requests
        self._parallel_until = 0.0  # monotonic time until which each request has its own thread
        self._unstarted = [self.watch, self.follow, self.follow]

    def serve_forever(self, poll_interval: float | None = None) -> None:
        self.start_threads()  # not in __init__, because a program may fork in between
        super().serve_forever(poll_interval)

    def start_threads(self) -> None:
        """Start the first leader, a follower and the leader's watcher, unless they are running."""
        while self._unstarted:
            run = self._unstarted.pop()
            start_thread(run_job, run.__name__, run, name=run.__name__)

    def get_request(self) -> Any:
        if self.shared:  # the process with the fewest connections accepts first
            time.sleep(SHARE_SECONDS * min(len(self.connections), SHARED_CONNECTIONS))
        try:
            return super().get_request()
        except OSError as error:
            if error.errno in (errno.EMFILE, errno.ENFILE):
                self._pause_until = 0.0  # only the leader can free an idle connection's descriptor
            raise

    def begin(self, connection: Connection) -> None:
        with contextlib.suppress(RuntimeError):  # no thread can be started
            if self._round and self._is_node and cast(FairConnection, connection).looks_like_peer():
                start_thread(self._serve, connection)
                return
        self.wait_for_request(connection)

    def wait_for_request(self, connection: Connection) -> None:
        """Queue a connection, so that the leader serves its next request."""
        self._idle.register(connection.socket, selectors.EVENT_READ, connection)

    def _serve(self, connection: Connection) -> None:
        """Serve all of a connection's requests in this thread, without waiting for turns."""
        while connection.wait_for_data() and self.answer(connection):
            pass
        self.close(connection)

    def close(self, connection: Connection) -> None:
        HELD_LOG.flush()  # a client that sees the connection end finds its requests in the log
        with contextlib.suppress(KeyError):  # hand_over has already unregistered it
            self._idle.unregister(connection.socket)
        super().close(connection)

    def follow(self) -> None:
        """Run one thread: wait to become the leader, lead until replaced, and repeat."""
        while self._leads.acquire():
            while self._lead():
                pass
            HELD_LOG.flush()  # this thread may have held a line just as it was replaced
            with self._handing_over:
                if self._followers == SPARE_THREADS:
                    return
                self._followers += 1

    def _poll(self) -> None:
        """Wait for requests. Unless a round is under way, they become the next round."""
        if not self._round and (seconds := time.monotonic() - self._round_began) > LEAD_SECONDS:
            self._wait_for_newcomers(seconds)
        # A node also looks during a round. So the longer its line, the more slowly it begins
        # writes, which on a slow CPU would pile up behind the cluster's log, and time out.
        events = self._idle.select() if self._is_node or not self._round else []
        ready = [key.data for key, _ in events]
        self._polled = time.monotonic()
        if self._is_node:  # all at once, because a later leader may serve some of them
            for connection in ready:
                connection.note_read(self._polled)
        if not self._round:
            self._round.extend(ready)
            self._round_began = self._polled

    def _wait_for_newcomers(self, seconds: float) -> None:
        """Leave the GIL to the accepting thread while connections wait, for up to `seconds`."""
        self._pause_until = time.monotonic() + seconds
        while time.monotonic() < self._pause_until and self._has_newcomers():
            time.sleep(0.001)

    def _has_newcomers(self) -> bool:
        """Return whether any connection is waiting to be accepted."""
        try:
            return bool(self._selector.select(0))
        except OSError, ValueError:  # server_close() has closed the selector
            return False

    def _lead(self) -> bool:
        """Serve the rest of a round. Return whether this thread is still the leader."""
        HELD_LOG.flush()
        self._poll()
        while self._round:
            connection = self._served = self._round.popleft()
            if self._polled < self._parallel_until:
                self.hand_over(connection)
            keep = self.answer(connection)
            connection.read_arrived = math.inf
            # A client keeps its own thread if it pipelines requests, or if there are few clients.
            while keep and (connection.buffer or self._keeps_thread(connection)):
                self.hand_over(connection)
                keep = connection.wait_for_data() and self.answer(connection)
            if connection.usual_cores:
                connection.unpin()
            with self._handing_over:
                if leads := self._served is connection:
                    self._served = None
            if not keep:
                self.close(connection)
            elif not leads:
                self.wait_for_request(connection)
            if not leads:
                return False
        return True

    def _keeps_thread(self, connection: FairConnection) -> bool:
        """Return whether a connection may keep its thread for its next request."""
        if connection.needs_thread:
            is_fair = connection.was_quick or not (self._round or self._has_newcomers())
            return is_fair and len(self.connections) <= self._few
        return len(self.connections) == 1 and not self._is_node

    def hand_over(self, connection: Connection | None) -> None:
        """If the leader is serving this connection, make another thread the leader."""
        if connection is not self._served:
            return  # it has its own thread already
        with self._handing_over, contextlib.suppress(RuntimeError):  # no thread can be started
            if connection and connection is self._served:
                if self._followers:
                    self._followers -= 1
                else:
                    start_thread(self.follow)
                self._served = None
                self._idle.unregister(connection.socket)
                self._leads.release()

    def watch(self) -> None:
        """Replace a leader that has stalled, and close connections idle for SOCKET_SECONDS.

        A leader has stalled if it keeps requests waiting for LEAD_SECONDS. If the process used
        almost no CPU in that time and was never preempted, the leader must be waiting for a disk,
        so the next requests are served in parallel. The same applies to a cluster node that has
        spent all that time on one request, because it must be waiting for other nodes.
        """
        waiting = selectors.DefaultSelector()
        waiting.register(self._idle, selectors.EVENT_READ)
        while True:
            waiting.select(SOCKET_SECONDS)
            while self._close_idle(SOCKET_SECONDS):
                pass
            polled = self._polled
            served = self._served
            is_idle = idles_for(LEAD_SECONDS)
            if self._polled == polled and waiting.select(0):
                if is_idle or (self._is_node and self._served is served):
                    self._parallel_until = time.monotonic() + PARALLEL_SECONDS
                self.hand_over(self._served)

    def log(self, request: Request, response: Response, length: int, seconds: float) -> None:
        if self.format and request.is_logged:
            is_leader = request.wire.source is self._served  # it flushes the log after each batch
            HELD_LOG.write(self.format(request, response, length, seconds) + "\n", is_leader)

    def finish(self) -> None:
        super().finish()
        HELD_LOG.flush()


class ThreadedServer(Server):
    """Gives each connection a thread, for systems on which the leader would miss new connections.

    On Windows and with gevent, a selector ignores sockets that are added while it waits.
    """

    def start_threads(self) -> None:
        """Start no shared threads, because each connection gets its own."""
        self._idle.close()  # see wait_for_request
        self._running = weakref.WeakSet[threading.Thread]()

    def wait_for_request(self, connection: Connection) -> None:
        """Start a thread for a connection."""
        try:
            self._running.add(start_thread(self._serve, connection))
        except RuntimeError:  # no thread can start, so serve one request here
            self.answer(connection)
            self.close(connection)

    def _serve(self, connection: Connection) -> None:
        """On Windows, poll for a request, because shutdown() may not wake a waiting thread."""
        if sys.platform != "win32":
            return super()._serve(connection)
        pauses = 0
        while pauses * POLL_SECONDS < SOCKET_SECONDS and not (pauses and self.stopping):
            pauses += 1
            if connection.buffer or select.select([connection.socket], [], [], POLL_SECONDS)[0]:
                pauses = 0
                if not self.answer(connection):
                    break
        self.close(connection)
