"""What a backup user waits for: a session of MinIO's client, mc, with large and small files."""

import filecmp
import functools
import os
import secrets
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

from .load import KB, MB
from .servers import Server, environment

SIZES_MB = {"1GB": 1024, "64MB": 64}
SMALL_FILES_PER_GB = 2000
SMALL_FILE_BYTES = 16 * KB
COMMAND_SECONDS = 600


@functools.cache
def local_files(directory: Path, size_mb: int) -> tuple[Path, Path]:
    """Create a large file and a directory of small files, all with random content."""
    large = directory / f"large-{size_mb}"
    with open(large, "wb") as file:
        for _ in range(size_mb):
            file.write(os.urandom(MB))
    small = directory / f"small-{size_mb}"
    small.mkdir()
    for number in range(SMALL_FILES_PER_GB * size_mb // 1024):
        (small / f"{number:05}").write_bytes(os.urandom(SMALL_FILE_BYTES))
    return large, small


def time_mc(server: Server, *arguments: str | Path) -> float:
    """Run mc, with the server as the alias `s3`. Return the seconds that it took."""
    host, port = server.addresses[0]
    access, secret = server.credential
    variables = {"MC_HOST_s3": f"http://{access}:{secret}@{host}:{port}"}
    command = ["mc", "--quiet", f"--config-dir={server.directory}/mc", *arguments]
    os.sync()  # otherwise the kernel may write the data of earlier commands during this command
    began = time.perf_counter()
    done = subprocess.run(
        command,
        env=environment(server.directory) | variables,
        capture_output=True,
        text=True,
        timeout=COMMAND_SECONDS,
        check=False,
    )
    seconds = time.perf_counter() - began
    if done.returncode:
        raise RuntimeError(f"mc {arguments[0]} failed: {done.stderr[-500:]}")
    server.wait_until_idle()
    return seconds


def run_session(server: Server, size: str) -> Iterator[tuple[str, float]]:
    """Yield the name and the seconds of each command. Raises RuntimeError for a wrong result."""
    large, small = local_files(server.directory, SIZES_MB[size])
    prefix = secrets.token_hex(8)
    remote = f"s3/bench/{prefix}"
    yield f"UPLOAD {size}", time_mc(server, "cp", large, f"{remote}/large")
    yield f"COPY {size}", time_mc(server, "cp", f"{remote}/large", f"{remote}/copy")

    downloaded = server.directory / prefix
    seconds = time_mc(server, "cp", f"{remote}/copy", downloaded)
    is_intact = filecmp.cmp(large, downloaded, shallow=False)
    downloaded.unlink()
    if not is_intact:
        raise RuntimeError("the downloaded copy differs from the uploaded file")
    yield f"DOWNLOAD {size}", seconds

    count = len(os.listdir(small))
    yield f"UPLOAD {count} x 16KB", time_mc(server, "cp", "--recursive", small, f"{remote}/")

    seconds = time_mc(server, "rm", "--recursive", "--force", f"{remote}/")
    status, listing = server.ask("GET", f"/bench?list-type=2&prefix={prefix}")
    if status != 200 or b"<Key>" in listing:
        raise RuntimeError("the objects were not all deleted")
    yield f"DELETE {count + 2} objects", seconds
