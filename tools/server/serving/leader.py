"""x"""

from __future__ import annotations

import contextlib
import errno
import math
import os
import selectors
import socket
import threading
import time
import weakref
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, cast

from zs3 import (
    IDLE_SECONDS,
    LOG,
    LOG_FILE,
    MAX_CONNECTIONS,
    SHUTDOWN_SECONDS,
    SOCKET_SECONDS,
    STOP_SECONDS,
    HttpServer,
    LogFormat,
    Request,
    Response,
    S3Error,
    Service,
    error_response,
    render_head,
    start_thread,
)

from ..system import resource
from .connections import LEAD_SECONDS, FairConnection
from .jobs import run_job

PARALLEL_SECONDS = 1.0  # how long requests are then served in parallel
SPARE_THREADS = 32  # the most threads that are kept waiting for work
# Up to this many connections get a thread each, while their requests wait for flushes or for other
# nodes.
NODE_THREADS = 100
SHARE_SECONDS = 0.00002  # delay before accept(), per open connection, to balance --workers
SHARED_CONNECTIONS = 25  # the delay stops growing here, because new clients have to wait for it


class Server(HttpServer):
    """Accepts a limited number of connections from `listener` and `others`.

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

    timeout = 0  # for handle_request; see _accept
    handler: type[FairConnection] = FairConnection  # unless Api.connection_class names another

    def __init__(
        self,
        listener: socket.socket,
        service: Service,
        log: LogFormat | None = None,
        shared: bool = False,
        others: Sequence[socket.socket] = (),
    ) -> None:
        super().__init__(listener, service)
        self._listeners = (listener, *others)
        self._selector = selectors.DefaultSelector()
        own = service.settings
        port = service.settings.options.get("page_port")
        pages = replace(own, page=True)
        self.settings = {
            each: pages if str(each.getsockname()[1]) == port else own for each in self._listeners
        }
        self._end, self._waker = socket.socketpair()  # shutdown() uses _waker to wake _accept
        self._pid = os.getpid()
        for readable in (*self._listeners, self._end):
            readable.setblocking(False)  # another process may accept a connection first
            self._selector.register(readable, selectors.EVENT_READ)
        self.format = log
        self.shared = shared
        self.core: Sequence[int] = own.options.get("core", ())  # see FairConnection._pin
        self._is_node = not service.store.local_files
        self._few = NODE_THREADS if service.store.waits else 1
        self.connections: set[FairConnection] = set()
        self._idle = selectors.DefaultSelector()  # connections that wait for the leader
        self._leads = threading.Lock()  # held by the leader, and released to the next leader
        self._handing_over = threading.Lock()  # guards _followers and _served
        self._followers = 1  # threads that wait for _leads
        self._served: FairConnection | None = None  # the connection that the leader is serving
        self._round = deque[FairConnection]()  # those whose turn has not yet come
        self._round_began = math.inf  # monotonic time
        self._pause_until = 0.0  # monotonic time until which the leader waits for newcomers
        self._polled = 0.0  # the monotonic time at which a leader last looked for requests
        self._parallel_until = 0.0  # monotonic time until which each request has its own thread
        files = resource.getrlimit(resource.RLIMIT_NOFILE)[0]  # half are reserved for objects
        self._most = MAX_CONNECTIONS if files < 0 else min(MAX_CONNECTIONS, files // 2)
        self.accepting = threading.Thread(target=self.serve_forever, name="zs3", daemon=True)
        self._unstarted = [self.watch, self.follow, self.follow]

    def serve_forever(self, poll_interval: float | None = None) -> None:
        self.start_threads()  # not in __init__, because a program may fork in between
        while not self.stopping:
            self._accept(poll_interval)

    def start_threads(self) -> None:
        """Start the first leader, a follower and the leader's watcher, unless they are running."""
        while self._unstarted:
            run = self._unstarted.pop()
            start_thread(run_job, run.__name__, run, name=run.__name__)

    def _accept(self, seconds: float | None) -> bool:
        """Accept a connection from each ready listener. Return False if none came in `seconds`."""
        ready: set[Any] = {key.fileobj for key, _ in self._selector.select(seconds)} - {self._end}
        for listener in ready:
            self.socket = listener
            self.handle_request()
        return bool(ready)

    def get_request(self) -> Any:
        """Accept a connection. If there are too many open files, close an idle connection."""
        if self.shared:  # the process with the fewest connections accepts first
            time.sleep(SHARE_SECONDS * min(len(self.connections), SHARED_CONNECTIONS))
        try:
            connection, address = super().get_request()
        except OSError as error:
            if error.errno in (errno.EMFILE, errno.ENFILE):
                self._pause_until = 0.0  # only the leader can free that connection's descriptor
                self._close_idle()
                time.sleep(0.1)  # before the next accept()
            raise
        if address is None:  # on macOS, if an IPv6 client has already disconnected
            connection.close()
            raise ConnectionAbortedError
        connection.setblocking(True)  # on BSD, it inherits the listener's non-blocking mode
        return connection, (address[0].removeprefix("::ffff:"), *address[1:])

    def process_request(self, request: Any, client_address: Any) -> None:
        """Add a connection. At the limit, close an idle connection or respond with SlowDown."""
        if len(self.connections) < self._most or self._close_idle():
            handler = self.service.settings.api.connection_class or self.handler
            connection = cast(FairConnection, handler(request, client_address, self))
            self.connections.add(connection)
            with contextlib.suppress(RuntimeError):  # no thread can be started
                if self._round and self._is_node and connection.looks_like_peer():
                    start_thread(self._serve, connection)
                    return None
            return self.wait_for_request(connection)
        refused = Request("GET", "/", "", {}, self.service.settings, id=self.new_id())
        text = f"Too many connections. A worker serves at most {self._most}."
        response = error_response(refused, S3Error("SlowDown", text))
        with contextlib.suppress(OSError):  # the client has disconnected
            request.sendall(render_head(refused, response, keep=False) + cast(bytes, response.body))
        self.shutdown_request(request)

    def wait_for_request(self, connection: FairConnection) -> None:
        """Queue a connection, so that the leader serves its next request."""
        self._idle.register(connection.socket, selectors.EVENT_READ, connection)

    def _serve(self, connection: FairConnection) -> None:
        """Serve all of a connection's requests in this thread."""
        while connection.wait_for_data() and self.answer(connection):
            pass
        self.close(connection)

    def answer(self, connection: FairConnection) -> bool:
        try:
            return connection.answer()
        except BaseException:  # a library may raise anything
            self.handle_error(connection.socket, connection.client_address)
            return False

    def close(self, connection: FairConnection) -> None:
        LOG_FILE.flush()  # a client that sees the connection end finds its requests in the log
        with contextlib.suppress(KeyError):  # hand_over has already unregistered it
            self._idle.unregister(connection.socket)
        self.connections.discard(connection)
        self.shutdown_request(connection.socket)

    def follow(self) -> None:
        """Run one thread: wait to become the leader, lead until replaced, and repeat."""
        while self._leads.acquire():
            while self._lead():
                pass
            LOG_FILE.flush()  # this thread may have held a line just as it was replaced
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
        except (OSError, ValueError):  # server_close() has closed the selector
            return False

    def _lead(self) -> bool:
        """Serve the rest of a round. Return whether this thread is still the leader."""
        LOG_FILE.flush()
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

    def hand_over(self, connection: FairConnection | None) -> None:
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
            before = resource.getrusage(resource.RUSAGE_SELF)
            time.sleep(LEAD_SECONDS)
            if self._polled == polled and waiting.select(0):
                used = resource.getrusage(resource.RUSAGE_SELF)
                is_idle = sum(used[:2]) - sum(before[:2]) < LEAD_SECONDS / 4
                was_preempted = used.ru_nivcsw != before.ru_nivcsw
                if (is_idle and not was_preempted) or (self._is_node and self._served is served):
                    self._parallel_until = time.monotonic() + PARALLEL_SECONDS
                self.hand_over(self._served)

    def _close_idle(self, seconds: float = IDLE_SECONDS) -> bool:
        """Close the longest-idle connection, if it has been idle for at least `seconds`."""
        idle = min(list(self.connections), key=lambda each: each.idle_since, default=None)
        if idle is None or time.monotonic() - idle.idle_since < seconds or idle.has_unread():
            return False
        idle.idle_since = math.inf
        with contextlib.suppress(OSError):  # it is closed already
            idle.socket.shutdown(socket.SHUT_RDWR)  # the leader then closes it
        return True

    def handle_error(self, request: Any, client_address: Any) -> None:
        LOG.exception("unexpected error on the connection from %s", client_address[0])

    def log(self, request: Request, response: Response, length: int, seconds: float) -> None:
        if self.format and request.is_logged:
            is_leader = request.wire.source is self._served  # it flushes the log after each batch
            LOG_FILE.write(self.format(request, response, length, seconds) + "\n", is_leader)

    def shutdown(self) -> None:
        """Make serve_forever return. This does not wait, so a signal handler may call it."""
        self.stopping = True
        with contextlib.suppress(OSError), self._waker:  # it fails if this is a second call
            if os.getpid() == self._pid:  # a fork would wake its parent
                self._waker.shutdown(socket.SHUT_WR)  # close() is not enough if a fork has a copy

    def server_close(self) -> None:
        self._selector.close()
        for readable in (*self._listeners, self._end):
            readable.close()

    def finish(self) -> None:
        """Serve all requests that were sent before shutdown(), then close all connections.

        This includes connections that have not been accepted yet. It gives up after
        SHUTDOWN_SECONDS. A download gets all that time, because a client that reads slowly opens
        its TCP window so rarely that it looks like a client that has stopped.
        """
        deadline = time.monotonic() + SHUTDOWN_SECONDS
        while self._accept(0) and time.monotonic() < deadline:
            pass
        self.server_close()
        until = time.monotonic() + IDLE_SECONDS  # time limit for incomplete heads
        while self.connections and (now := time.monotonic()) < deadline + IDLE_SECONDS:
            is_over = now > deadline
            ended = [
                each for each in list(self.connections) if is_over or each.is_idle(now > until)
            ]
            time.sleep(STOP_SECONDS)  # a busy client's next request may be on its way
            for connection in ended:
                if is_over or connection.is_idle(now > until):
                    with contextlib.suppress(OSError):  # it is closed already
                        connection.socket.shutdown(socket.SHUT_RDWR if is_over else socket.SHUT_RD)
        LOG_FILE.flush()


class ThreadedServer(Server):
    """Gives each connection a thread, for systems on which the leader would miss new connections.

    On Windows and with gevent, a selector ignores sockets that are added while it waits.
    """

    def start_threads(self) -> None:
        """Start no shared threads, because each connection gets its own."""
        self._idle.close()  # see wait_for_request
        self._running = weakref.WeakSet[threading.Thread]()

    def wait_for_request(self, connection: FairConnection) -> None:
        """Start a thread for a connection."""
        try:
            self._running.add(start_thread(self._serve, connection))
        except RuntimeError:  # Python 3.12 starts no threads during shutdown; serve one request
            self.answer(connection)
            self.close(connection)
