"""Many clients that run the workload at once, on a few keys."""

import random
import threading
from collections.abc import Callable, Sequence

from cuts_check.tally import Tally
from nas_check.comparison import Problem
from nas_check.model import Change, Model
from nas_check.observation import BUCKETS
from nas_check.workload import Workload
from small_client import NO_RESPONSE, Client, Reply, RequestFailed

# Each burst uses one group in each bucket, and the other groups must stay as they are. Some keys
# share directories, clash with a directory, or cannot be a file's path.
KEY_GROUPS = (
    ("file",),
    ("file", "other"),
    ("a", "a/b", "a/b/c"),
    ("trip/", "trip/photo"),
    ("odd//key", "odd/key"),
    ("x/y/z/1", "x/y/2"),
)
PLAIN_WEIGHTS: dict[Callable[[Workload], None], int] = {
    Workload.upload: 26,
    Workload.upload_conditionally: 6,
    Workload.overwrite_at_once: 2,
    Workload.copy: 6,
    Workload.read: 8,
    Workload.delete: 12,
    Workload.delete_batch: 7,
    Workload.upload_in_parts: 3,
    Workload.abort_upload: 1,
    Workload.switch_bucket: 2,
}
WEIGHTS = PLAIN_WEIGHTS | {
    Workload.delete_version: 14,
    Workload.switch_acl: 2,
    Workload.set_tags: 2,
    Workload.switch_hold: 2,
    Workload.switch_versioning: 2,
    Workload.switch_policy: 1,
}
STALL_SECONDS = 60


class Load:
    """Clients that run until stop(), or until their server has gone."""

    def __init__(
        self,
        model: Model,
        clients: Sequence[Client],
        chooser: random.Random,
        tally: Tally,
        is_plain: bool = False,
    ) -> None:
        self._tally = tally
        self._stopping = threading.Event()
        self._progress = threading.Condition()  # guards the counts
        paths = [f"/{bucket}/{key}" for bucket in BUCKETS for key in chooser.choice(KEY_GROUPS)]
        self._threads = []
        for client in clients:
            workload = CountingWorkload(client, model, str(chooser.random()), paths, is_plain)
            workload.count = self._count
            self._threads.append(threading.Thread(target=self._run, args=[workload], daemon=True))
        for thread in self._threads:
            thread.start()

    def _count(self, name: str, number: int = 1) -> None:
        with self._progress:
            self._tally.counts[name] += number
            self._progress.notify()

    def _run(self, workload: Workload) -> None:
        weights = PLAIN_WEIGHTS if workload.is_plain else WEIGHTS
        with workload.client.one_connection():
            while not self._stopping.is_set():
                [operation] = workload.random.choices([*weights], [*weights.values()])
                try:
                    operation(workload)
                except NO_RESPONSE:
                    self._count("requests without a response")
                    return
                except RequestFailed as error:
                    self._note_failure(error)
                except Exception as error:
                    self._tally.report(Problem("a client has crashed", repr(error)))
                    raise

    def _note_failure(self, error: RequestFailed) -> None:
        if error.reply.status in (403, 404, 405, 409, 412):
            self._count("requests that lost a race")
        elif "<Code>SlowDown<" in error.reply.text or error.reply.status == 503:
            self._count("requests that got SlowDown")
            self._stopping.wait(0.2)
        else:
            self._tally.report(Problem("an error under load", str(error)))

    def wait_for_changes(self, number: int) -> None:
        """Return after this many further acknowledged changes, however slow the machine is."""
        counts = self._tally.counts
        with self._progress:
            goal = counts["acknowledged changes"] + number
            if not self._progress.wait_for(
                lambda: counts["acknowledged changes"] >= goal, STALL_SECONDS
            ):
                raise RuntimeError(f"{number} changes took more than {STALL_SECONDS} seconds")

    def stop(self) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()


class CountingWorkload(Workload):
    count: Callable[[str, int], None]

    def acknowledge(self, changes: Sequence[Change], reply: Reply) -> None:
        super().acknowledge(changes, reply)
        self.count("acknowledged changes", 1)
