"""Cut the power of `zs3 server`, with several workers, a mirror and event notifications."""

import os
import shutil
import time

from cuts_check import mirror
from cuts_check.disks import Disk
from cuts_check.events import Webhook
from cuts_check.processes import Process, problems_in
from cuts_check.setup import Options, Setup
from cuts_check.tally import Tally
from isolation import SCRATCH
from nas_check.comparison import UNDONE_READ, Problem
from nas_check.observation import BUCKETS
from nas_check.workload import Workload

PORT = 9000
TARGET_PORT = 9100
QUEUES = (".events", ".mirror/notes")


class Server(Setup):
    LIMITS = (UNDONE_READ, mirror.OTHER_ETAG, mirror.SPARE_ORIGINAL)

    def __init__(self, options: Options, seed: str, tally: Tally) -> None:
        super().__init__(options, seed, tally)
        self.disks = [Disk("main", options.file_system)]
        self.data_dir = self.disks[0].directory / "data"
        if self.random.random() < 0.3:  # then a flush of the queues does not save this bucket
            directory = self.data_dir / self.random.choice(BUCKETS)
            self.disks.insert(0, Disk("bucket", options.file_system, directory))
        self.webhook = Webhook()
        shutil.rmtree(SCRATCH / "target", ignore_errors=True)
        words = [f"--data-dir={SCRATCH}/target", "--no-fsync", "--workers=1", "--quiet"]
        self.target = Process("target", options.source, TARGET_PORT, words)
        self.server = self._boot()

    def _boot(self) -> Process:
        for disk in reversed(self.disks):
            disk.mount()
        self._age_empty_entries()
        words = ["server", str(self.data_dir), "--workers=3", "--quiet", *self.options.flags]
        words.append(f"--events={self.webhook.url}")
        words.append(f"--mirror=http://minioadmin:minioadmin@127.0.0.1:{TARGET_PORT}")
        return Process("server", self.options.source, PORT, words)

    def _age_empty_entries(self) -> None:
        """A queue entry that a cut has emptied counts as queued for a minute. Skip that wait."""
        for queue in QUEUES:
            for file in (self.data_dir / queue).rglob("*"):
                if file.is_file() and not file.read_bytes().strip(b"\0"):
                    os.utime(file, (0, 0))

    def start(self) -> None:
        self.wait_until_ready([self.target, self.server])
        Workload(self.server.client(), self.model, "").prepare()
        mirror.wait_until_idle(self.server)

    def run_round(self) -> None:
        load = self.load([self.server], self.random.randint(12, 24))
        if self.random.random() < 0.5:
            load.wait_for_changes(self.random.randint(5, 30))
            for disk in self.disks:
                disk.commit()
        load.wait_for_changes(self.random.randint(5, 50))
        self.cut([self.server], self.disks, "under load")
        load.stop()
        self.server = self._boot()
        if self.random.random() < 0.15:
            self.wait_until_ready([self.server])
            time.sleep(self.random.uniform(0, 0.3))
            self.cut([self.server], self.disks, "during the recovery")
            self.server = self._boot()
        self.wait_until_ready([self.server])
        self._check()

    def _check(self) -> None:
        requested = self.model
        view = self.compare(self.server.client())
        if self.tally.unsaved:  # the other checks would wait in vain for what is lost
            return
        problems = [*self.webhook.problems(requested)]
        state = mirror.wait_until_idle(self.server)
        target = self.target.client()
        with target.one_connection():
            problems += mirror.compare_target(target, requested, view)
        problems += mirror.judge_saved_copies(self.data_dir, requested, state)
        problems += [Problem("alarm", text) for text in problems_in(self.server.status())]
        for problem in problems:
            self.tally.report(problem)
        self.finish_uploads(self.server.client(), view)

    def finish(self) -> None:
        self.read_everything(self.server.client())
        self.verify(self.data_dir)

    def close(self) -> None:
        for process in (self.server, self.target):
            process.kill()
            process.wait()
        self.webhook.close()
        for disk in self.disks:
            disk.unmount()
