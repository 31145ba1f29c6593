#!/usr/bin/env python3
"""Follow the cluster guides on slow links and disks: python tools/dev/procedures.py [NAME ...]

Each node has an uplink of 20 Mbit/s, round trips of 60 ms, and a disk that needs 10 ms for a flush.
After each procedure, the cluster must become complete, and return every object. Needs Linux.
"""

from __future__ import annotations

import os
import shutil
import signal
import sqlite3
import sys
import time
from collections.abc import Callable
from contextlib import closing

from cluster import HOME, Client, Cluster, ClusterError, Node, wait_until

PROCEDURE_SECONDS = 240.0


def wait_for(condition: Callable[[], object], cluster: Cluster) -> None:
    if not wait_until(condition, PROCEDURE_SECONDS, 1.0):
        raise ClusterError(str([node.ping().get("problems") for node in cluster.nodes]))


def wait_complete(cluster: Cluster, field: str = "complete") -> None:
    wanted = {field: True, "members": len(cluster.nodes)}.items()
    wait_for(lambda: all(wanted <= node.ping().items() for node in cluster.nodes), cluster)


def stop(node: Node) -> None:
    assert node.process is not None
    node.signal(signal.SIGTERM)
    node.process.wait()
    node.process = None


def restart_in_turn(cluster: Cluster, change: Callable[[Node], object] = id) -> None:
    for node in cluster.nodes:
        stop(node)
        change(node)
        node.start()
        wait_complete(cluster, "replicated")


def add_and_remove_a_node(cluster: Cluster) -> None:
    cluster.add()
    wait_complete(cluster)
    node = cluster.nodes[0]
    stop(node)
    node.start(f"--forget={node.id()}")
    wait_for(lambda: node.process and node.process.poll() == 0, cluster)
    node.process = None
    cluster.remove(node)


def change_an_address(cluster: Cluster) -> None:
    node = cluster.nodes[0]
    stop(node)
    node.address = f"127.0.0.1:{cluster.network.proxy(node.index, node.port)}"
    node.start()


def replace_a_disk(cluster: Cluster) -> None:
    cluster.nodes[0].replace_disk()
    cluster.nodes[0].start()


def replace_a_node(cluster: Cluster) -> None:
    lost = cluster.nodes[0]
    cluster.remove(lost)
    cluster.add(f"--forget={lost.id()}").flags = ()


def lose_the_quorum_and_return(cluster: Cluster) -> None:
    survivor, *lost = cluster.nodes
    for node in cluster.nodes:
        node.kill()
    survivor.start(f"--forget={','.join(node.id() for node in lost)}")
    body = os.urandom(2 << 20)
    Client(survivor, 60).retry("PUT", "/bucket/alone", body)
    for node in lost:
        node.start()
    wait_complete(cluster)
    check(cluster, {"/bucket/alone": body})


def repair_metadata(cluster: Cluster) -> None:
    node = cluster.nodes[0]
    stop(node)
    with closing(sqlite3.connect(node.data / ".index" / "records.db")) as db, db:
        db.execute("UPDATE buckets SET record = '{}'")
    node.start()


def restore(nodes: list[Node]) -> None:
    for node in nodes:
        stop(node)
        shutil.copytree(node.data, node.disk / "backup")
    for node in nodes:
        shutil.rmtree(node.data)
        (node.disk / "backup").rename(node.data)
        node.start()


def restore_one_node(cluster: Cluster) -> None:
    restore(cluster.nodes[:1])


def restore_all_nodes(cluster: Cluster) -> None:
    restore(cluster.nodes)


def move_a_single_node_in(cluster: Cluster) -> None:
    node = Node(next(cluster.indexes), cluster)
    cluster.nodes = [*cluster.nodes, node]
    node.start(is_first=True)
    body = os.urandom(2 << 20)
    Client(node).retry("PUT", "/moved")
    Client(node).retry("PUT", "/moved/key", body)
    stop(node)
    node.start()
    wait_complete(cluster)
    check(cluster, {"/moved/key": body})


def add_zones(cluster: Cluster) -> None:
    zones = {node: f"zone{at % 3}" for at, node in enumerate(cluster.nodes)}
    restart_in_turn(cluster, lambda node: setattr(node, "zone", zones[node]))


def encrypt(cluster: Cluster) -> None:
    for node in cluster.nodes:
        cluster.authority.issue(node.certificate)
    restart_in_turn(cluster, lambda node: setattr(node, "encryption", "optional"))
    restart_in_turn(cluster, lambda node: setattr(node, "encryption", "required"))


PROCEDURES: tuple[Callable[[Cluster], None], ...] = (
    restart_in_turn,
    add_and_remove_a_node,
    change_an_address,
    replace_a_disk,
    replace_a_node,
    lose_the_quorum_and_return,
    repair_metadata,
    restore_one_node,
    restore_all_nodes,
    move_a_single_node_in,
    add_zones,
    encrypt,
)


def check(cluster: Cluster, objects: dict[str, bytes]) -> None:
    for node in cluster.nodes:
        for path, body in objects.items():
            if (answer := Client(node, 60).call("GET", path)).body != body:
                raise ClusterError(f"node {node.index}: {path}: {answer.body[:300]!r}")


def main() -> None:
    known = {procedure.__name__: procedure for procedure in PROCEDURES}
    if not known.keys() >= set(sys.argv[1:]):
        sys.exit(f"the procedures are: {', '.join(known)}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # ends the nodes, too
    objects: dict[str, bytes] = {}
    with Cluster(3, conditions=HOME) as cluster:
        Client(cluster.nodes[0]).retry("PUT", "/bucket")
        for name in sys.argv[1:] or known:
            path = f"/bucket/{name}"
            objects[path] = os.urandom(2 << 20 if objects else 12 << 20)
            Client(cluster.nodes[0], 60).retry("PUT", path, objects[path])
            wait_complete(cluster)
            began = time.monotonic()
            known[name](cluster)
            wait_complete(cluster)
            print(f"{name}: {time.monotonic() - began:.0f} s", flush=True)
            check(cluster, objects)
    sys.exit("\n".join(cluster.violations) or None)


if __name__ == "__main__":
    main()
