"""How long each kind of client waits while a crowd uploads to a server that has little CPU."""

import http.client
import os
import signal
import statistics
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from .servers import Server

UPLOAD_BYTES = 300_000
CPU_SHARE = 0.05  # the part of each period in which the server may run, on all cores
PERIOD_SECONDS = 0.1  # as with a container's CPU limit
PERIODS_PER_CHECK = 5
UPLOADS_PER_CLIENT = 4  # on average
RESPONSE_SECONDS = 300
HEALTH_PATH = "/minio/health/live"


class Crowd:
    """Clients that connect at once and keep uploading, and health checks on new connections."""

    def __init__(self, server: Server, clients: int) -> None:
        self.server = server
        self.clients = clients
        self.has_ended = threading.Event()
        self.first_uploads: list[float] = []  # the seconds of each request
        self.later_uploads: list[float] = []
        self.checks: list[float] = []

    def connect(self) -> closing[http.client.HTTPConnection]:
        return closing(http.client.HTTPConnection(*self.server.addresses[0], RESPONSE_SECONDS))

    def upload(self, number: int) -> None:
        target = f"/bench/{self.server.name}/crowd/{number}"
        waits = self.first_uploads
        with self.connect() as connection:
            while not self.has_ended.is_set():
                body = os.urandom(UPLOAD_BYTES)
                headers = self.server.sign("PUT", target, body)
                began = time.monotonic()
                connection.request("PUT", target, body, headers)
                response = connection.getresponse()
                text = response.read()
                if response.status != 200:
                    raise RuntimeError(f"an upload has failed: {text[:200]!r}")
                waits.append(time.monotonic() - began)
                waits = self.later_uploads

    def check_health(self) -> None:
        """Time a health check. Any status counts, because not every server knows the path."""
        began = time.monotonic()
        with self.connect() as connection:
            connection.request("GET", HEALTH_PATH)
            connection.getresponse().read()
        self.checks.append(time.monotonic() - began)

    def signal(self, number: int) -> None:
        os.killpg(self.server.processes[0].popen.pid, number)

    def throttle(self) -> None:
        """Let the server run only for its share, until the next health check is due."""
        for _ in range(PERIODS_PER_CHECK):
            try:
                self.signal(signal.SIGSTOP)
                time.sleep(PERIOD_SECONDS * (1 - CPU_SHARE))
            finally:
                self.signal(signal.SIGCONT)
            time.sleep(PERIOD_SECONDS * CPU_SHARE)

    def run(self) -> dict[str, dict[str, float]]:
        """Return the values of each row. Raises RuntimeError or OSError."""
        began = time.monotonic()
        with ThreadPoolExecutor(self.clients + 1000) as pool:  # no health check waits for a thread
            try:
                self.signal(signal.SIGSTOP)  # until all clients are under way
                uploaders = [pool.submit(self.upload, number) for number in range(self.clients)]
                checks = []
                count = 0
                while count < self.clients * UPLOADS_PER_CLIENT:
                    checks.append(pool.submit(self.check_health))
                    self.throttle()
                    count = len(self.first_uploads) + len(self.later_uploads)
                    if any(uploader.done() for uploader in uploaders):
                        break  # its error is raised below
                rate = count / (time.monotonic() - began)
            finally:
                self.has_ended.set()
                self.signal(signal.SIGCONT)
            while not all(each.done() for each in uploaders + checks):
                self.throttle()  # the remaining requests must not get more CPU
        for each in uploaders + checks:
            each.result()
        return {
            "upload": {"rate": rate, "seconds": statistics.median(self.later_uploads)},
            "slowest first upload": {"seconds": max(self.first_uploads)},
            "health check": {"seconds": statistics.median(self.checks)},
            "slowest health check": {"seconds": max(self.checks)},
        }
