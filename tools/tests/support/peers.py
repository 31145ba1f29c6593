"""A cluster node that runs alone in the process of the test, and a peer that talks to it."""

import argparse
from pathlib import Path
from typing import Any

import zs3_dist
from support.cluster_logs import connection_of
from zs3_dist import Contact, pack
from zs3_tools.cluster.opening import open_store
from zs3_tools.program.arguments import parse_arguments

DEFAULTS = parse_arguments(["--distributed"])


def options(**changes: Any) -> argparse.Namespace:
    """The options of a node."""
    return argparse.Namespace(**{**vars(DEFAULTS), **changes})


class Lonely:
    """A node of a cluster of one, with a disk, and a peer that signs requests."""

    def __init__(self, folder: Path, fsync: bool = True) -> None:
        given = options(data_dir=str(folder), advertise="127.0.0.1:9", cluster_secret="secret")
        given.fsync = fsync
        given.cluster_encryption = "off"  # tests hand it requests without a connection
        self.store = open_store(given)
        self.cluster = self.store.cluster
        self.own, self.peers = self.cluster.own, self.cluster.peers
        own, address = self.own.as_json()
        found = {
            "do": "found",
            "id": "0",
            "cluster": "0",
            "replicas": 3,
            "voters": [own],
            "members": {own: address},
        }
        with self.cluster.log.lock:
            self.cluster.log.commit(pack([found]).decode())
        self.peer = zs3_dist.Seal(Contact(7, "127.0.0.1:7"), "secret")

    def state(self) -> str:
        """All that a request could change."""
        dump = "\n".join(connection_of(self.cluster.log).iterdump())
        blocks = sorted(block for block, _ in self.cluster.blocks.walk())
        return f"{dump}{blocks}{self.cluster.contacts()}"
