"""The base class of a node's background jobs."""

import argparse
from pathlib import Path

from .store import ManagedStore


class Job:
    """The base of the background jobs. A subclass adds its methods to `store.jobs`."""

    def __init__(self, store: ManagedStore, args: argparse.Namespace) -> None:
        self.store = store
        self.args = args
        self.cluster = store.cluster
        self.log = store.cluster.log
        self.index = Path(self.log.path).parent  # the directory .index
        self.filled_file = store.cluster.blocks.root / "filled"  # it is lost if the blocks are
        self.gossip_seconds: float = args.gossip_interval_ms / 1000
