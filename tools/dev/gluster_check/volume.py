"""A GlusterFS volume with three replicas, in namespaces that have only a loopback network."""

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

BRICKS = (1, 2, 3)
HOSTS = "127.0.0.1 localhost\n127.0.1.1 store machine1 machine2\n"
WAIT_SECONDS = 180
# The shell is process 1, and reaps the daemons. When it exits, the kernel ends all other processes.
IN_NAMESPACES = (
    *("unshare", "--net", "--mount", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"),
    *("sh", "-c", '"$@"; exit', "sh"),
)


class CheckError(Exception):
    """Something has not behaved as it should."""


def run(*command: str | Path) -> str:
    """Return a command's output. Raises CheckError."""
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=WAIT_SECONDS, check=False
    )
    if done.returncode:
        raise CheckError(f"{' '.join(map(str, command))} failed: {done.stdout}{done.stderr}")
    return done.stdout


def gluster_volume(*arguments: str) -> str:
    return run("gluster", "--mode=script", "volume", *arguments)


def wait_for(what: str, is_done: Callable[[], object]) -> None:
    """Wait until is_done() returns a true value. Raises CheckError."""
    deadline = time.monotonic() + WAIT_SECONDS
    while not is_done():
        if time.monotonic() > deadline:
            raise CheckError(f"waited {WAIT_SECONDS} seconds for {what}")
        time.sleep(0.2)


def kill(pattern: str) -> None:
    """Kill the only process in our namespace whose command line matches."""
    pid = int(run("pgrep", "--full", pattern))
    os.kill(pid, signal.SIGKILL)
    wait_for(f"the end of process {pid}", lambda: not os.path.exists(f"/proc/{pid}"))


class Volume:
    """The volume, with the settings of docs/guides/shared-filesystem.md. Needs IN_NAMESPACES."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._isolate()
        run("glusterd")
        bricks = [f"store:{directory}/brick{number}" for number in BRICKS]
        gluster_volume("create", "s3", "replica", "3", *bricks, "force")
        gluster_volume("set", "s3", "group", "db-workload")
        gluster_volume("set", "s3", "performance.open-behind", "off")
        gluster_volume("start", "s3")

    def _isolate(self) -> None:
        """Give GlusterFS its own host names, state and logs."""
        run("ip", "link", "set", "lo", "up")
        run("hostname", "store")
        (self.directory / "hosts").write_text(HOSTS)
        (self.directory / "logs").mkdir()
        shutil.copytree("/var/lib/glusterd/groups", self.directory / "state/groups")
        run("mount", "--bind", self.directory / "hosts", "/etc/hosts")
        run("mount", "--bind", self.directory / "state", "/var/lib/glusterd")
        run("mount", "--bind", self.directory / "logs", "/var/log/glusterfs")
        run("mount", "--types=tmpfs", "none", "/run")

    def mount(self, point: Path) -> None:
        point.mkdir(exist_ok=True)
        options = "entry-timeout=0,attribute-timeout=0"
        run("mount", "-t", "glusterfs", "-o", options, "store:/s3", point)
        run("mountpoint", point)  # mount.glusterfs can report success after a failure

    def kill_mount(self, point: Path) -> None:
        """Let a mount's FUSE process crash. The dead mount stays until you unmount it."""
        kill(f"glusterfs .* {point}$")

    def restart_brick(self, number: int, points: list[Path]) -> None:
        """Kill and start a brick. Return when these mounts are connected to it again."""
        kill(f"glusterfsd .*--brick-name {self.directory}/brick{number} ")
        states = [point / f".meta/graphs/active/s3-client-{number - 1}/private" for point in points]

        def connected() -> list[bool]:
            return ["connected = 1" in state.read_text() for state in states]

        wait_for("the mounts to miss the brick", lambda: not any(connected()))
        gluster_volume("start", "s3", "force")
        wait_for("the mounts to find the brick", lambda: all(connected()))

    def heal(self) -> None:
        """Wait until all bricks have every file, so that the next brick may stop."""

        def is_healed() -> bool:
            # This fails until the daemon that heals has connected to the brick.
            subprocess.run(["gluster", "volume", "heal", "s3"], capture_output=True, check=False)
            return gluster_volume("heal", "s3", "info").count("entries: 0\n") == len(BRICKS)

        try:
            wait_for("the volume to heal", is_healed)
        except CheckError as error:
            raise CheckError(f"{error}:\n{gluster_volume('heal', 's3', 'info')}") from None
