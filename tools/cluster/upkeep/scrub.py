"""Reads all blocks of a node in the background, and replaces corrupted blocks."""

import argparse
import contextlib
import time
from dataclasses import asdict

import zs3_dist
from zs3 import LOG
from zs3_dist import PROBE_SECONDS, pack, parse_json

from ..managed.job import Job
from ..managed.store import ManagedStore
from ..node.phases import ScrubState

SCRUB_BYTES_PER_SECOND = 8 << 20  # the rate at which the scrub reads blocks
SCRUB_STEP_BYTES = 64 << 20  # the scrub saves its position after verifying this much


class Scrub(Job):
    """A background job that slowly reads all blocks of this node, and replaces corrupted blocks.

    A pass starts --scrub-interval after the previous pass finished, and resumes after a restart."""

    def __init__(self, store: ManagedStore, args: argparse.Namespace) -> None:
        super().__init__(store, args)
        with contextlib.suppress(TypeError, ValueError):  # without a valid state, start a new pass
            self.cluster.scrub = ScrubState(**parse_json(self.cluster.log.meta("scrub")))
        self.cluster.scrub.interval = args.scrub_interval
        store.jobs.append((self.scrub, min(PROBE_SECONDS, self.gossip_seconds)))
        store.at_close.append(self.save)

    def save(self) -> None:
        """Store the position and findings of the scrub."""
        self.cluster.log.set_meta("scrub", pack(asdict(self.cluster.scrub)).decode())

    def scrub(self) -> None:
        """Verify the next SCRUB_STEP_BYTES of blocks, if a pass is running or due."""
        state = self.cluster.scrub
        if state.after is None:  # no pass is running
            # A finish in the future means that the clock was wrong.
            if state.finished and 0 <= time.time() - state.finished < state.interval:
                return
            # Start a pass. `after` is the last verified block, and "" sorts before all blocks.
            state = ScrubState(
                state.interval, after="", started=time.time(), finished=state.finished
            )
            self.cluster.scrub = state
        self._verify_next_blocks(state)

    def _verify_next_blocks(self, state: ScrubState) -> None:
        """Continue the running pass at SCRUB_BYTES_PER_SECOND, and save its position."""
        step_bytes = 0
        for block, size in self.cluster.blocks.walk(state.after or ""):
            self._verify(block, state)
            state.after = block
            # Small blocks count as larger, so that one call verifies at most BATCH blocks.
            step_bytes += max(size, SCRUB_STEP_BYTES // zs3_dist.BATCH)
            if self.store.closing.wait(size / SCRUB_BYTES_PER_SECOND):
                return  # `DistributedStore.close` saves the position
            if step_bytes >= SCRUB_STEP_BYTES:
                break
        else:  # no block is left
            state.after = None
            state.finished = time.time()
            report = LOG.warning if state.corrupted else LOG.info
            if state.checked:
                text = "scrub finished: %d blocks checked, %d corrupted, %d repaired"
                report(text, state.checked, state.corrupted, state.repaired)
        self.save()

    def _verify(self, block: str, state: ScrubState) -> None:
        """Read a block, and fetch it from another node if it is corrupted."""
        cluster = self.cluster
        if not cluster.blocks.touched(block):  # no mtime: it was deleted after the listing
            return
        state.checked += 1
        if self.log.used(block) or not cluster.health.untracked:  # or garbage would fill the queue
            cluster.blocks.unchecked.add(block)  # `Housekeeping` then checks its other copies
        if cluster.blocks.get(block) is not None:  # `get` verifies the hash
            return
        was_set_aside = (cluster.blocks.bad / block).exists()  # `get` moves corrupted blocks
        if not was_set_aside and not cluster.blocks.touched(block):
            return  # it was deleted just now
        state.corrupted += 1
        data = cluster.storage.fetch_from(block, map(cluster.locate, cluster.others()))
        if data is not None and cluster.storage.store_here(block, data):
            state.repaired += 1
            cluster.counts["healed"] += 1
            LOG.info("block %s was repaired from another node", block)
        else:
            LOG.warning("block %s is corrupted, and could not be repaired yet", block)
