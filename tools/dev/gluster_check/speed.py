"""Compares requests with plain file access on the same mount. The two take turns."""

import fcntl
import os
import statistics
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from .site import Client, Machine
from .volume import CheckError, Volume

CONTENT = bytes(1024)
ROUNDS = 100


def write_durably(path: Path, metadata: bytes = b"") -> None:
    """Write a file so that it appears whole, and survives a power failure."""
    temporary = path.with_suffix(".new")
    with temporary.open("wb", buffering=0) as file:
        file.write(CONTENT)
        if metadata:
            os.setxattr(file.fileno(), "user.metadata", metadata)
        os.fsync(file)
    temporary.rename(path)
    directory = os.open(path.parent, os.O_RDONLY)
    os.fsync(directory)
    os.close(directory)


def write_with_lock(path: Path) -> None:
    """Also store metadata and exclude other writers, as any S3 server on several machines must."""
    with path.with_name("lock").open("ab", buffering=0) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        write_durably(path, metadata=b"an ETag and a content type")


def milliseconds(call: Callable[[], object]) -> float:
    began = time.perf_counter()
    call()
    return (time.perf_counter() - began) * 1000


def measure_speed(volume: Volume) -> None:
    """Print the table of docs/performance.md."""
    machine, _ = (Machine(volume, number, ["--bucket=objects,files"]) for number in (1, 2))
    files = machine.point / "data/files"
    client = Client(machine.port)

    def send(method: str, key: str, expected: int) -> None:
        status, body = client.send(method, f"/objects/{key}", CONTENT if method == "PUT" else b"")
        if status != expected:
            raise CheckError(f"{method} {key} got {status}: {body!r}")

    rows: list[tuple[str, str, Callable[[Path], object], str, int]] = [
        ("PUT 1 KB", "stored", write_durably, "PUT", 200),
        (
            "PUT 1 KB, beside a write with a lock and metadata",
            "locked",
            write_with_lock,
            "PUT",
            200,
        ),
        ("GET 1 KB", "stored", Path.read_bytes, "GET", 200),
        ("GET of a missing key", "missing", Path.exists, "GET", 404),
    ]
    for number in range(ROUNDS):  # a new directory still has to create the keys' lock files
        send("DELETE", f"stored-{number}", 204)
        send("DELETE", f"locked-{number}", 204)
    print("| Request | Plain file, ms | zs3, ms | Ratio |\n|---|--:|--:|--:|")
    for title, prefix, access, method, status in rows:
        plain_times = []
        request_times = []
        for number in range(ROUNDS):
            key = f"{prefix}-{number}"
            plain_times.append(milliseconds(partial(access, files / key)))
            request_times.append(milliseconds(partial(send, method, key, status)))
        plain = statistics.median(plain_times)
        served = statistics.median(request_times)
        print(f"| {title} | {plain:.1f} | {served:.1f} | {served / plain:.1f} |", flush=True)
