"""Compare `zs3 usage` with `du`, on Linux.

    python3 tools/dev/benchmarking/usage.py --objects=100000,1000000

The server has its default options. Each object is a sparse file of 1,000 bytes, which needs only an
inode. Both commands read the same files, in turns, from the page cache if the machine has enough
memory. A time is the median of the rounds, and includes the command's startup.
"""

import argparse
import json
import os
import random
import re
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[3]))

import zs3
from benchmarking.convert import CONVERT as WITH_MEMORY
from benchmarking.convert import fill, serving
from benchmarking.launcher import REPOSITORY

CONTENT = bytes(1000)
PER_FOLDER = 1000


def fill_quickly(data: Path, objects: int, per_folder: int) -> None:
    """Store one object, and give its metadata to sparse files with random names."""
    fill(data, [("model", CONTENT)])
    model = data / "data/model"
    record = os.getxattr(model, zs3.XATTR)
    mtime = model.stat().st_mtime_ns
    model.unlink()
    generator = random.Random(objects)
    for number in range(objects):
        folder = f"{data}/data/{number // per_folder}"
        if number % per_folder == 0:
            os.mkdir(folder)
        file = os.open(f"{folder}/{generator.randbytes(16).hex()}.bin", os.O_CREAT | os.O_WRONLY)
        os.ftruncate(file, len(CONTENT))
        os.setxattr(file, zs3.XATTR, record)
        os.utime(file, ns=(mtime, mtime))
        os.close(file)


def timed(*command: object) -> tuple[float, str]:
    """Return a command's seconds and its output."""
    began = time.perf_counter()
    output = subprocess.check_output([*map(str, command)], cwd=REPOSITORY, env={}, text=True)
    return time.perf_counter() - began, output


def measure(data: Path, objects: int, rounds: int) -> str:
    """Return the cells of a row of the table. Raises RuntimeError if a count is wrong."""
    os.sync()
    du_seconds = []
    own_seconds = []
    with serving(data) as (server, port):
        for _ in range(rounds):
            du_seconds.append(timed("du", "--summarize", data)[0])
            arguments = "usage", "data", "--json", f"--port={port}"
            seconds, output = timed(sys.executable, "-c", WITH_MEMORY, *arguments)
            own_seconds.append(seconds)
            total = json.JSONDecoder().raw_decode(output)[0]["buckets"][0]["total"]
            if (total["current"], total["bytes"]) != (objects, objects * len(CONTENT)):
                raise RuntimeError(f"zs3 usage has counted {total}")
        worker_mib = max(server.memory_mb("VmHWM"))
    command_mib = int(re.findall(r"VmHWM:\s*(\d+)", output)[0]) / 1024
    du = statistics.median(du_seconds)
    own = statistics.median(own_seconds)
    return (
        f"{du:.2f} s | {own:.2f} s | {own / du:.1f} | {command_mib:.0f} MiB | {worker_mib:.0f} MiB"
    )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--objects", default="100000,1000000", help="the sizes of the bucket")
    parser.add_argument("--rounds", type=int, default=5, help="how often each command runs")
    options = parser.parse_args()
    print("| Objects | `du` | `zs3 usage` | Ratio | Memory of the command | Memory of a worker |")
    print("|---|--:|--:|--:|--:|--:|")
    for objects in map(int, options.objects.split(",")):
        for per_folder in objects, PER_FOLDER:
            with tempfile.TemporaryDirectory() as directory:
                data = Path(directory, "server")
                fill_quickly(data, objects, per_folder)
                cells = measure(data, objects, options.rounds)
            place = "one folder" if per_folder == objects else f"folders of {per_folder:,}"
            print(f"| {objects:,} in {place} | {cells} |", flush=True)


if __name__ == "__main__":
    main()
