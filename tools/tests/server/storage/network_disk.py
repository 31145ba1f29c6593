"""Lets a server take a local directory for a network file system, whose locks a test can break."""

import os

# While the file `broken` exists, each attempt to take a lasting lock fails, and frees that lock.
CODE = """
import fcntl, time
patch_names(find_mount=lambda directory: ("fuse.remote", "/", ""))
patch_names(MEET_SECONDS=0.05)
flock = fcntl.flock
def fragile_flock(file, operation):
    path = os.readlink(f"/proc/self/fd/{{file if isinstance(file, int) else file.fileno()}}")
    if (path.endswith(".lock") or "/temp-" in path) and os.path.exists({broken!r}):
        flock(file, fcntl.LOCK_UN)
        raise OSError({error}, os.strerror({error}))
    flock(file, operation)
fcntl.flock = fragile_flock
"""


def on_network_disk(broken, error):
    """Return Python for a server's prelude."""
    return CODE.format(broken=os.fspath(broken), error=error)
