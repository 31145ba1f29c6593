"""Cut the power during and after requests, restart zs3, and compare it with a model.

Each round records the writes of a workload on a new file system. Then the kernel recovers the disk
as it was at many points, and a new server starts on it. The requests are sent one at a time.
"""

import contextlib
import gc
import io
import itertools
import multiprocessing
import random
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from http.client import IncompleteRead
from typing import NamedTuple

import zs3
from nas_check.comparison import compare
from nas_check.disks import MOUNT_POINT, BlockDisk, Disk, Log, NandChip
from nas_check.inside import Site, shell
from nas_check.model import Model
from nas_check.observation import observe
from nas_check.series import Series, Step
from nas_check.workload import Workload

DATA_DIR = f"{MOUNT_POINT}/data"
CUTS_DURING_REQUEST = 2  # at most, so that the restarts cover more requests
# The kernel's timers would save what zs3 has not flushed.
POSTPONE = "echo 360000 | tee /proc/sys/vm/dirty_writeback_centisecs /proc/sys/vm/dirty_expire_*"


class Cut(NamedTuple):
    """A moment, and the requests that had been sent and acknowledged by then."""

    moment: str  # "during" or "after"
    request: str
    model: Model


def in_new_process[Result](function: Callable[[], Result]) -> Result:
    """Call a function in a fork, so that no server inherits another server's caches."""
    receiver, sender = multiprocessing.Pipe(duplex=False)
    child = multiprocessing.get_context("fork").Process(target=lambda: sender.send(function()))
    with receiver:
        with sender:
            child.start()
        result: Result = receiver.recv()
    child.join()
    return result


@contextlib.contextmanager
def serving(data_dir: str) -> Iterator[Site]:
    site = Site(data_dir, extension="object-lock,users", min_part_size=1)
    with site.server, site.one_connection():
        yield site


def record(data_dir: str, seed: str, mark: Callable[[], object]) -> list[Step]:
    with serving(data_dir) as site:
        return Series(site, seed, mark).run()


def verify(data_dir: str) -> list[str]:
    """Return the output of `zs3 verify` if it fails."""
    with contextlib.redirect_stdout(io.StringIO()) as output, contextlib.redirect_stderr(output):
        status = zs3.main(["verify", data_dir])
    return [f"zs3 verify exits with {status}: {output.getvalue()}"] if status else []


def restart(data_dir: str, model: Model) -> list[str]:
    """Start a server, and return what is wrong with its data."""
    problems: list[str] = []
    try:
        with serving(data_dir) as site:
            problems += verify(data_dir)
            view = observe(site, model, data_dir)
            problems += map(str, compare(model, view))
            if not problems:
                Workload(site, model.settled(view), "").finish_uploads(view)
            return problems
    except (IncompleteRead, OSError, RuntimeError, ValueError) as error:
        return [*problems, repr(error)]


def warm_up() -> None:
    """Import and compile once what every fork needs, because that is slow under emulation."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        steps = record(directory, "", lambda: None)
        if problems := restart(directory, steps[-1].before):
            raise RuntimeError(f"zs3 differs from the model without a power cut: {problems}")
    gc.freeze()


def replay(disk: Disk, log: Log, steps: list[Step], seed: str) -> Iterator[Cut]:
    """Replay a log, and pause at each cut."""
    chooser = random.Random(seed)
    preparation, *requests, _unmounting = log
    for batch in preparation:
        disk.replay(batch)
    pairs = zip(requests, itertools.pairwise(steps), strict=True)
    for number, (batches, (step, following)) in enumerate(pairs, 1):
        name = f"request {number}, {step.name}"
        gaps = range(1, len(batches))
        chosen = chooser.sample(gaps, min(len(gaps), CUTS_DURING_REQUEST))
        for done, batch in enumerate(batches, 1):
            disk.replay(batch)
            if done in chosen:
                written = f"{done} of {len(batches)} batches written"
                yield Cut("during", f"{name} ({written})", step.during)
        yield Cut("after", name, following.before)


def run_round(setup: str, seed: int) -> Counter[str]:
    """Print each failure. Count the cuts by their moment, and those that have "failed"."""
    disk = NandChip() if setup.startswith("ubifs") else BlockDisk(setup)
    own_seed = f"{setup} {seed}"
    disk.start_recording()
    steps = in_new_process(partial(record, DATA_DIR, own_seed, disk.mark))
    counts = Counter[str]()
    for cut in replay(disk, disk.stop_recording(), steps, own_seed):
        with disk.recovered():
            problems = in_new_process(partial(restart, DATA_DIR, cut.model))
        counts[cut.moment] += 1
        if problems:
            counts["failed"] += 1
            heading = f"FAILED  {setup}, seed {seed}: a cut {cut.moment} {cut.request}"
            print("\n        ".join([heading, *problems]))
    return counts


def run(setup: str, first_seed: int, restarts: int) -> bool:
    """Run whole rounds until there were enough restarts. Return whether all have passed."""
    began = time.monotonic()
    shell(POSTPONE)
    warm_up()
    counts = Counter[str]()
    seeds = itertools.count(first_seed)
    while (total := counts["during"] + counts["after"]) < restarts:
        counts += run_round(setup, next(seeds))
    print(
        f"{'FAILED' if counts['failed'] else 'ok':8}{setup}: {total} restarts, {counts['during']}"
        f" from cuts during a request, {counts['failed']} failed ({time.monotonic() - began:.0f} s)"
    )
    return not counts["failed"]
