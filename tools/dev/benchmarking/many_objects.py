"""Measure how a standalone server's work grows with the number of its objects, on Linux.

    python3 tools/dev/benchmarking/many_objects.py --objects=10000,1000000

The server has its default options. Each object has 1,000 bytes, so on ext4, a million objects need
4 GiB and a million inodes. The files stay in the page cache if the machine has enough memory.
"""

import argparse
import os
import random
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[3]))

from benchmarking.convert import CREDENTIAL, fill, serving
from benchmarking.full_listing import count_keys
from signing import Connection

CONTENT = bytes(1000)
PER_FOLDER = 1000
REQUESTS = 2000  # for the mean of a GET, and of an overwrite


def move_into_folders(data: Path, keys: list[str]) -> list[str]:
    """Spread the objects over folders, and return their new keys."""
    moved = [f"folder-{number // PER_FOLDER}/{key}" for number, key in enumerate(keys)]
    for old, new in zip(keys, moved, strict=True):
        os.renames(f"{data}/data/{old}", f"{data}/data/{new}")
    # A directory of ext4 never shrinks, so give the bucket a new directory.
    (data / "data").rename(data / "old")
    (data / "data").mkdir()
    for folder in (data / "old").iterdir():
        folder.rename(data / "data" / folder.name)
    (data / "old").rmdir()
    return moved


def list_all(connection: Connection, expected_keys: int) -> None:
    """List all pages. Raises RuntimeError if they don't have the expected number of keys."""
    count = count_keys(lambda target: connection.request("GET", target), "data")
    if count != expected_keys:
        raise RuntimeError(f"the listing has {count} keys instead of {expected_keys}")


def measure(data: Path, keys: list[str]) -> Iterator[str]:
    """Yield the cells of a row of the table."""
    os.sync()
    sample = random.Random(1).sample(keys, min(REQUESTS, len(keys)))
    began = time.monotonic()
    with serving(data) as (server, port), Connection(port, CREDENTIAL) as connection:

        def cpu_seconds(work: Callable[[], object]) -> float:
            before = server.cpu_seconds()
            work()
            return server.cpu_seconds() - before

        def mean_ms(method: str, body: bytes) -> float:
            targets = [f"/data/{key}" for key in sample]
            seconds = cpu_seconds(lambda: [connection.request(method, t, body) for t in targets])
            return 1000 * seconds / len(targets)

        yield f"{time.monotonic() - began:.1f} s"
        yield f"{mean_ms('GET', b''):.1f} ms"
        yield f"{mean_ms('PUT', CONTENT):.1f} ms"
        yield f"{cpu_seconds(lambda: connection.request('GET', '/data?list-type=2')):.2f} s"
        yield f"{cpu_seconds(lambda: list_all(connection, len(keys))):.1f} s"
        yield f"{max(server.memory_mb('VmHWM')):.0f} MiB"


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--objects", default="10000,1000000", help="the sizes of the bucket")
    options = parser.parse_args()
    print("Apart from the startup, these times are the server's CPU time.\n")
    print("| Objects | Startup | GET | Overwrite | First page | All pages | Memory of a worker |")
    print("|---|--:|--:|--:|--:|--:|--:|")
    for objects in map(int, options.objects.split(",")):
        with tempfile.TemporaryDirectory() as directory:
            data = Path(directory, "server")
            generator = random.Random(objects)
            keys = [f"{generator.randbytes(16).hex()}.bin" for _ in range(objects)]
            fill(data, ((key, CONTENT) for key in keys))
            cells = " | ".join(measure(data, keys))
            print(f"| {objects:,} in one folder | {cells} |", flush=True)
            cells = " | ".join(measure(data, move_into_folders(data, keys)))
            print(f"| {objects:,} in folders of {PER_FOLDER:,} | {cells} |", flush=True)


if __name__ == "__main__":
    main()
