"""Run a lab in its own mount, network and PID namespaces, which end with it. This needs root.

The lab is process 1, so the kernel ends its servers, unmounts its disks and removes its network
devices, even if the lab or its parent is killed.
"""

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[2]
# Each lab mounts its own tmpfs on this directory. The kernel names it without any symlink.
SCRATCH = (CHECKOUT / "build/lab").resolve()
SEARCH_PATH = os.pathsep.join([*os.get_exec_path(), "/usr/sbin"])
UNSHARE = (
    *("setpriv", "--pdeathsig=KILL"),
    *("unshare", "--mount", "--net", "--pid", "--fork", "--mount-proc", "--kill-child"),
)


def run(*command: str | Path) -> str:
    """Run a command, and return its output. Raises RuntimeError if it fails."""
    done = subprocess.run(command, check=False, capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"{' '.join(map(str, command))}: {done.stdout}{done.stderr}")
    return done.stdout


def wait_for[Result](
    find: Callable[[], Result], seconds: float, pause_seconds: float = 0.04
) -> Result:
    """Return the first true result, or the last result."""
    deadline = time.monotonic() + seconds
    while not (result := find()) and time.monotonic() < deadline:
        time.sleep(pause_seconds)
    return result


def missing_programs(programs: Iterable[str]) -> str:
    """Name those of these programs, and of the programs for isolation, that are not installed."""
    needed = ["ip", "setpriv", "unshare", *programs]
    return ", ".join(name for name in needed if not shutil.which(name, path=SEARCH_PATH))


def run_isolated(script: str, arguments: Sequence[str]) -> int:
    """Run a script that calls enter(), and return its exit status."""
    SCRATCH.mkdir(parents=True, exist_ok=True)
    environment = {
        "PATH": SEARCH_PATH,
        "HOME": str(SCRATCH),
        "LANG": "C.UTF-8",
        "PYTHONUNBUFFERED": "1",
        "PYTHONPYCACHEPREFIX": str(CHECKOUT / "build/lab-bytecode"),  # also for other checkouts
        "AWS_EC2_METADATA_DISABLED": "true",
    }
    command = [*UNSHARE, sys.executable, script, *arguments]
    return subprocess.run(command, check=False, env=environment).returncode


def enter() -> None:
    """Exit unless run_isolated() has started this process. Then prepare SCRATCH and 127.0.0.1."""
    has_routes = len(Path("/proc/net/route").read_text().splitlines()) > 1
    if os.getpid() != 1 or has_routes:
        sys.exit("The lab must run in its own namespaces. Start it without --inside.")
    run("mount", "--make-rprivate", "/")
    run("mount", "-t", "tmpfs", "-o", "size=4G,mode=755", "lab", SCRATCH)
    run("ip", "link", "set", "lo", "up")
