"""What the setups share: the cut itself, and the comparison with the model."""

import abc
import random
import time
import uuid
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from cuts_check.disks import Disk
from cuts_check.load import Load
from cuts_check.processes import ZS3, Process
from cuts_check.tally import LOGS, Tally
from isolation import SCRATCH, run, wait_for
from nas_check.comparison import compare
from nas_check.model import Model, View
from nas_check.observation import observe
from nas_check.workload import Workload
from small_client import Client

BOOT_ID = SCRATCH / "boot_id"
RECOVERY_SECONDS = 90


class Options(NamedTuple):
    source: Path  # the checkout whose servers run
    file_system: str
    flags: Sequence[str]  # for each server whose power fails


def replace_boot_id() -> None:
    """Let the lab decide the boot ID, from which zs3 learns that the machine has restarted."""
    BOOT_ID.write_text(f"{uuid.uuid4()}\n")
    run("mount", "--bind", BOOT_ID, "/proc/sys/kernel/random/boot_id")


class Setup(abc.ABC):
    """Servers on new disks, for a series of cuts. Methods can raise RuntimeError."""

    LIMITS: tuple[str, ...] = ()  # the kinds of problem that the manual names
    IS_PLAIN = False  # whether the servers lack versions, locks, tags and public access

    def __init__(self, options: Options, seed: str, tally: Tally) -> None:
        self.options = options
        self.random = random.Random(seed)
        self.tally = tally
        self.model = Model()

    @abc.abstractmethod
    def start(self) -> None:
        """Start the servers, and create the buckets."""

    @abc.abstractmethod
    def run_round(self) -> None:
        """Cut the power at least once, recover, and report the problems."""

    @abc.abstractmethod
    def finish(self) -> None:
        """Make the checks that cost too much for each round."""

    @abc.abstractmethod
    def close(self) -> None:
        """Kill the servers, and unmount the disks."""

    def load(self, processes: Sequence[Process], clients: int) -> Load:
        chosen = [processes[number % len(processes)].client() for number in range(clients)]
        return Load(self.model, chosen, self.random, self.tally, self.IS_PLAIN)

    def wait_until_ready(self, processes: Sequence[Process]) -> None:
        for process in processes:
            if not wait_for(process.is_ready, RECOVERY_SECONDS, 0.08):
                raise RuntimeError(f"a server does not become ready: {process.status()}")

    def cut(self, processes: Sequence[Process], disks: Sequence[Disk], moment: str) -> None:
        """Cut the power. A disk must come before the disk on which it is mounted."""
        for process in processes:
            process.kill()
        killed = time.monotonic()
        for process in processes:
            process.wait()
        tearing = self.random.choice(["none", "none", "in order", "in any order"])
        for disk in disks:
            if tearing != "none":
                disk.tear(self.random, is_in_order=tearing == "in order")
            if tearing != "none" or self.random.random() < 0.3:
                disk.flush_another_file()
            disk.cut()
        BOOT_ID.write_text(f"{uuid.uuid4()}\n")
        self.tally.counts.update(["cuts", f"cuts {moment}"])
        with open(LOGS / "cuts.log", "a") as log:
            print(f"{killed:.4f}: a cut {moment}; torn pages: {tearing}", file=log)

    def compare(self, client: Client) -> View:
        """Report what the model doesn't explain, and continue with what the server has."""
        with client.one_connection():
            view = observe(client, self.model, is_plain=self.IS_PLAIN)
        for problem in compare(self.model, view):
            self.tally.report(problem)
        self.model = self.model.settled(view)
        return view

    def verify(self, data_dir: Path) -> None:
        """Run `zs3 verify`, which fails if it finds damage."""
        run("env", "-C", SCRATCH, f"PYTHONPATH={self.options.source}", *ZS3, "verify", data_dir)

    def read_everything(self, client: Client) -> None:
        self.model.touched.update(self.model.writes)
        self.compare(client)

    def finish_uploads(self, client: Client, view: View) -> None:
        if not self.tally.unsaved:
            Workload(client, self.model, "").finish_uploads(view)
            self.tally.counts["uploads that were finished after a cut"] += len(view.uploads)
