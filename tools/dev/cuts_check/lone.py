"""Cut the power of a copy of zs3.py that runs alone."""

import shutil

from cuts_check.disks import Disk
from cuts_check.processes import Process
from cuts_check.setup import Options, Setup
from cuts_check.tally import Tally
from isolation import SCRATCH
from nas_check.comparison import UNDONE_READ
from nas_check.workload import Workload
from small_client import NO_RESPONSE

PORT = 9000
DIRECTORY = SCRATCH / "lone"


class LoneProcess(Process):
    def is_ready(self) -> bool:
        """The lone file has no status report, so ask for its health."""
        self.status()  # raises RuntimeError if it has exited
        try:
            return self.client().send("GET", "/_zs3/ready", credential=None).status == 200
        except NO_RESPONSE:
            return False


class Lone(Setup):
    LIMITS = (UNDONE_READ,)
    IS_PLAIN = True

    def __init__(self, options: Options, seed: str, tally: Tally) -> None:
        super().__init__(options, seed, tally)
        DIRECTORY.mkdir(exist_ok=True)
        shutil.copy(options.source / "zs3.py", DIRECTORY)
        self.disk = Disk("main", options.file_system)
        self.data_dir = self.disk.directory / "data"
        self.server = self._boot()

    def _boot(self) -> Process:
        self.disk.mount()
        words = [f"--data-dir={self.data_dir}", "--quiet", *self.options.flags]
        return LoneProcess("server", DIRECTORY, PORT, words)

    def start(self) -> None:
        self.wait_until_ready([self.server])
        if "lone file" not in self.server.log.read_text():
            raise RuntimeError("this zs3.py does not run as the lone file")
        Workload(self.server.client(), self.model, "", is_plain=True).prepare()

    def run_round(self) -> None:
        load = self.load([self.server], self.random.randint(12, 24))
        if self.random.random() < 0.5:
            load.wait_for_changes(self.random.randint(5, 30))
            self.disk.commit()
        load.wait_for_changes(self.random.randint(5, 50))
        self.cut([self.server], [self.disk], "under load")
        load.stop()
        self.server = self._boot()
        self.wait_until_ready([self.server])
        self.finish_uploads(self.server.client(), self.compare(self.server.client()))

    def finish(self) -> None:
        self.read_everything(self.server.client())
        self.verify(self.data_dir)

    def close(self) -> None:
        self.server.kill()
        self.server.wait()
        self.disk.unmount()
