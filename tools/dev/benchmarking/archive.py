"""Show that a recorder with ?evicted=keep costs the same however large its archive is, on Linux.

    python3 tools/dev/benchmarking/archive.py --clips=1000,100000

For each number, a recorder uploads and evicts real clips, and sends them to a zs3 target. The rest
of the archive is written as files into the target's directory. The recorder then restarts, and a
relay counts the requests and bytes of its resync.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import re
import socket
import socketserver
import sys
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarking.launcher import REPOSITORY, Process
from ports import reserve_port
from signing import Connection

CREDENTIAL = "minioadmin", "minioadmin"
CLIP_BYTES = 16 * 1024
BUCKET_SIZE = "8M"
BURST_CLIPS = 20  # the recorder then waits for the target, so that no clip is evicted unsent
WAIT_SECONDS = 600
REQUEST_LINE = re.compile(rb"^[A-Z]+ /\S* HTTP/1\.1\r$", re.MULTILINE)


class Relay(socketserver.ThreadingTCPServer):
    """Passes connections on to a port, and keeps what has passed in either direction."""

    daemon_threads = True

    def __init__(self, port: int) -> None:
        super().__init__(("127.0.0.1", 0), RelayHandler)
        self.target_port = port
        self.traffic: list[bytes] = []
        threading.Thread(target=self.serve_forever, daemon=True).start()


class RelayHandler(socketserver.BaseRequestHandler):
    server: Relay

    def handle(self) -> None:
        with socket.create_connection(("127.0.0.1", self.server.target_port)) as far:
            threading.Thread(target=self.pass_on, args=(far, self.request), daemon=True).start()
            self.pass_on(self.request, far)

    def pass_on(self, source: socket.socket, destination: socket.socket) -> None:
        with contextlib.suppress(OSError):  # a server has stopped
            destination.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(2**16):
                self.server.traffic.append(data)
                destination.sendall(data)
            destination.shutdown(socket.SHUT_WR)


def request(port: int, method: str, path: str, body: bytes = b"") -> bytes:
    """Return the body of a response. Raises RuntimeError unless the request succeeds."""
    with Connection(port, CREDENTIAL) as connection:
        return connection.request(method, path, body)


def is_caught_up(port: int) -> bool:
    """Return whether a recorder has nothing to send. Raises RuntimeError if it has lost a clip."""
    mirror = json.loads(request(port, "GET", "/_zs3/status"))["mirror"]
    if mirror["evicted_unsent"]:
        raise RuntimeError("clips were evicted before they were sent")
    return bool(mirror["caught_up"])


@contextlib.contextmanager
def running(data: Path, *options: str) -> Iterator[tuple[Process, int]]:
    """Start a server, and yield it with its port."""
    port = reserve_port()
    command = [sys.executable, "-m", "zs3", str(data), f"--port={port}", "--workers=1", "--quiet"]
    log = data.with_suffix(".log")
    with Process([*command, "--no-fsync", *options], log, directory=REPOSITORY) as process:
        process.wait_until(lambda: request(port, "GET", "/_zs3/status"))
        yield process, port


def key_of(number: int) -> str:
    """Return a clip's key, with a folder for each thousand."""
    return f"{number // 1000:03}/{number:06}.mp4"


def fill_archive(bucket: Path, numbers: range) -> None:
    """Write the clips that the recorder has evicted long ago, as sparse files."""
    for number in numbers:
        path = bucket / key_of(number)
        path.parent.mkdir(exist_ok=True)
        with path.open("wb") as file:
            file.truncate(CLIP_BYTES)


def bytes_outside(data: Path) -> int:
    """Return the disk space of a data directory without its bucket."""
    paths = [path for top in data.glob(".*") for path in (top, *top.rglob("*"))]
    return sum(512 * path.stat().st_blocks for path in paths)


def measure(top: Path, clips: int, uploads: int) -> dict[str, float]:
    """Return the costs of a recorder whose target has this many clips."""
    data = top / "recorder"
    with running(top / "target") as (_, target_port), Relay(target_port) as relay:
        url = f"http://{':'.join(CREDENTIAL)}@127.0.0.1:{relay.server_address[1]}?evicted=keep"
        options = f"--evict=clips={BUCKET_SIZE}", f"--mirror={url}"
        with running(data, *options) as (recorder, port):
            for count, number in enumerate(range(clips - uploads, clips), 1):
                request(port, "PUT", f"/clips/{key_of(number)}", os.urandom(CLIP_BYTES))
                if count % BURST_CLIPS == 0 or count == uploads:
                    recorder.wait_until(lambda: is_caught_up(port), WAIT_SECONDS)
        fill_archive(top / "target/clips", range(clips - uploads))
        relay.traffic.clear()
        with running(data, *options) as (recorder, port):
            recorder.wait_until(lambda: is_caught_up(port), WAIT_SECONDS)
            traffic = relay.traffic.copy()
            [peak] = recorder.memory_mb("VmHWM")
        relay.shutdown()
    return {
        "Clips on the target": sum(1 for _ in top.glob("target/clips/*/*")),
        "Clips on the recorder": sum(1 for _ in data.glob("clips/*/*")),
        "Requests of a resync": sum(len(REQUEST_LINE.findall(each)) for each in traffic),
        "Bytes of a resync": sum(map(len, traffic)),
        "Peak memory, KiB": peak * 1024,
        "Disk outside the bucket, KiB": bytes_outside(data) / 1024,
    }


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--clips", default="1000,100000", help="on the target (1000,100000)")
    parser.add_argument(
        "--uploads", type=int, default=3000, help="at most so many go through the recorder (3000)"
    )
    options = parser.parse_args()
    results = []
    for clips in map(int, options.clips.split(",")):
        with tempfile.TemporaryDirectory() as top:
            results.append(measure(Path(top), clips, min(options.uploads, clips)))
    for title in results[0]:
        print(f"{title:32}" + "".join(f"{result[title]:12,.0f}" for result in results))


if __name__ == "__main__":
    main()
