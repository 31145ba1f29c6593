"""Runs zs3's commands that start servers."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
from collections.abc import Iterator

from support.servers import program

# Like `python zs3.py`, which would compile the file each time.
ZS3 = program("import zs3; sys.argv[0] = zs3.__file__; zs3.exit_with(zs3.main())")


def clean_environment(**variables: str) -> dict[str, str]:
    own = ("ZS3_", "MINIO_", "AWS_")
    return {name: text for name, text in os.environ.items() if not name.startswith(own)} | variables


@contextlib.contextmanager
def started(*command: str, **variables: str) -> Iterator[subprocess.Popen]:
    """Start a command, and wait until it logs a URL. The process gets it as `url` and `port`."""
    with subprocess.Popen(
        command,
        env=clean_environment(**variables),
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            process.log = ""
            while not (found := re.search(r"http://\S+:(\d+)", process.log)):
                line = process.stderr.readline()
                assert line, process.log
                process.log += line
            process.port = int(found[1])
            process.url = f"http://127.0.0.1:{process.port}"
            yield process
        finally:
            process.terminate()
            try:
                process.wait(30)
            finally:
                with contextlib.suppress(ProcessLookupError, PermissionError):  # all have exited
                    os.killpg(process.pid, signal.SIGKILL)
            process.log += process.stderr.read()
    assert "Traceback" not in process.log
