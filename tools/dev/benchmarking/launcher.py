"""Start a server's process, wait for it, observe it through /proc, and stop it."""

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import hangs

REPOSITORY = Path(__file__).resolve().parents[3]
STOP_SECONDS = 10


def sizes_mb(path: Path) -> dict[str, float]:
    """Return the sizes in a file of /proc, by name."""
    return {name: int(kb) / 1024 for name, kb in re.findall(r"(\w+):\s*(\d+) kB", path.read_text())}


def stat_fields(directory: Path) -> list[str]:
    """Return the fields of a process's stat file, beginning with its state: see proc(5)."""
    return (directory / "stat").read_text().rpartition(")")[2].split()


class Process:
    """A program that runs in a session of its own, which also holds its workers.

    It gets only the given variables, so your own ZS3_ and MINIO_ variables can't change a result.
    Its output goes to `log`. With `has_pipes`, you can use its standard input and output instead.
    """

    def __init__(
        self,
        command: Sequence[str | Path],
        log: Path,
        variables: Mapping[str, str] | None = None,
        directory: Path | None = None,
        has_pipes: bool = False,
    ) -> None:
        self.log = log
        with log.open("ab") as file:
            self.popen = subprocess.Popen(
                command,
                cwd=directory,
                env={"PATH": os.environ["PATH"], **hangs.VARIABLES, **(variables or {})},
                stdin=subprocess.PIPE if has_pipes else subprocess.DEVNULL,
                stdout=subprocess.PIPE if has_pipes else file,
                stderr=file,
                text=True,
                start_new_session=True,
            )

    def __enter__(self) -> Process:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def wait_until(
        self, is_ready: Callable[[], object], seconds: float = 60, pause_seconds: float = 0.05
    ) -> None:
        """Wait until the server is ready. Raises RuntimeError if it exits, or takes too long."""
        deadline = time.monotonic() + seconds
        while self.popen.poll() is None and time.monotonic() < deadline:
            with suppress(OSError):  # the server is not listening yet
                if is_ready():
                    return
            time.sleep(pause_seconds)
        hangs.abort(self.popen)
        raise RuntimeError(f"the server did not start: {self.end_of_log()}")

    def stop(self) -> None:
        """Ask the program to stop, and then kill whatever is left of its session."""
        with suppress(ProcessLookupError):  # the processes have ended
            os.killpg(self.popen.pid, signal.SIGTERM)
            try:
                self.popen.wait(STOP_SECONDS)
            except subprocess.TimeoutExpired:
                hangs.abort(self.popen)
                print(f"the server did not stop: {self.end_of_log()}", file=sys.stderr)
            os.killpg(self.popen.pid, signal.SIGKILL)
        self.popen.communicate()

    def end_of_log(self) -> str:
        """Return the program's last messages."""
        return self.log.read_text(errors="replace")[-2000:]

    def directories(self) -> list[Path]:
        """Return the directories in /proc of the process, and then of its workers."""
        found = []
        for directory in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):  # the process has exited
                if stat_fields(directory)[3] == str(self.popen.pid):  # its session
                    found.append(directory)
        return sorted(found, key=lambda directory: directory.name != str(self.popen.pid))

    def cpu_seconds(self) -> float:
        """Return the CPU time of the process and its workers so far."""
        ticks = 0
        for directory in self.directories():
            with suppress(OSError):  # the process has exited
                in_user_mode, in_kernel = stat_fields(directory)[11:13]
                ticks += int(in_user_mode) + int(in_kernel)
        return ticks / os.sysconf("SC_CLK_TCK")

    def memory_mb(self, name: str) -> list[float]:
        """Return a size of each process: VmRSS is its resident memory, and VmHWM is the peak."""
        sizes = []
        for directory in self.directories():
            with suppress(OSError):  # the process has exited
                sizes.append(sizes_mb(directory / "status").get(name, 0))
        return sizes

    def reset_peaks(self) -> None:
        """Let VmHWM start again from the present resident memory."""
        for directory in self.directories():
            with suppress(OSError):  # the process has exited
                (directory / "clear_refs").write_text("5")
