"""Keeps a second process from using a node's data directory."""

import fcntl
import signal
import time
from pathlib import Path
from typing import IO

import zs3
from zs3 import LOG

LOCK_SECONDS = 25.0  # how long to wait for a locked data directory; exceeds zs3.SHUTDOWN_SECONDS


def lock_directory(data: Path) -> IO[bytes]:
    """Lock the data directory until the returned file is closed, or a node could vote twice."""
    if (kind := zs3.find_mount(str(data))[0]) in ("nfs", "nfs4", "cifs", "smb3"):
        # SQLite needs reliable locks and shared memory.
        raise SystemExit(f"zs3: a node needs a local disk: {data} is on {kind}")
    if kind == "jffs2":
        raise SystemExit(
            f"zs3: {data} is on JFFS2, which lacks the writable memory maps that a node needs."
            " Choose a directory on another file system, or run a standalone server."
        )
    deadline = time.monotonic() + LOCK_SECONDS
    while True:
        try:
            return zs3.flocked(f"{data}/.index/lock", fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            LOG.info("another node is using the directory %s; waiting for it to stop", data)
        except OSError as error:  # ENOSYS, ENOLCK
            raise SystemExit(f"zs3: {data} cannot be locked: {error.strerror}") from None
        if signal.sigpending() or time.monotonic() > deadline:
            raise SystemExit(
                f"zs3: another node is using the directory {data}: give each its own --data-dir"
            )
        time.sleep(LOCK_SECONDS / 10)
