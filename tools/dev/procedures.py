#!/usr/bin/env python3
"""Follow the cluster guides on slow links and disks: python tools/dev/procedures.py [NAME ...]

Each node has an uplink of 20 Mbit/s, round trips of 60 ms, and a disk that needs 10 ms for a flush.
After each procedure, the cluster must become complete, and return every object.
Meanwhile, a client uploads and downloads, and its longest wait is printed. With --compare=CHECKOUT,
each procedure gets a new cluster, and runs on other releases at the same time.
Needs Linux and rclone.
"""

from __future__ import annotations

import argparse
import itertools
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

from blake3 import blake3

from certificates import Authority
from cluster import HOME, ROOT, Client, Cluster, ClusterError, Node, wait_until

PROCEDURE_SECONDS = 240.0
UPLOAD = "/bucket/uploaded"  # by the client whose waits are measured
DOWNLOAD = "/bucket/downloaded"
ZS3 = sys.executable, str(ROOT / "zs3.py")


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


def expect(condition: object, problem: str) -> None:
    if not condition:
        raise ClusterError(problem)


def run(cluster: Cluster, *command: str, status: int = 0) -> str:
    """Run a command that must end with this status, and return its output."""
    environment = {"PATH": os.environ["PATH"], "HOME": str(cluster.folder)}  # no user's settings
    done = subprocess.run(
        command,
        env=environment,
        capture_output=True,
        text=True,
        timeout=PROCEDURE_SECONDS,
        check=False,
    )
    expect(done.returncode == status, str(done))
    return done.stdout + done.stderr


def rclone(command: str, source: Node, target: Node, status: int = 0) -> str:
    for name, node in ("source", source), ("target", target):
        key, secret = node.credential
        remote = (
            f"endpoint=http://{node.host}",
            f"access_key_id={key}",
            f"secret_access_key={secret}",
        )
        run(source.cluster, "rclone", "config", "create", name, "s3", "provider=Other", *remote)
    return run(source.cluster, "rclone", *command.split(), "source:", "target:", status=status)


def corrupt(node: Node, statement: str) -> None:
    with closing(sqlite3.connect(node.data / ".index" / "records.db")) as db, db:
        db.execute(statement)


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
    corrupt(node, "UPDATE buckets SET record = '{}'")
    node.start()


def accept_a_loss(cluster: Cluster) -> None:
    client = Client(cluster.nodes[0], 60)
    client.retry("PUT", "/bucket/doomed", b"text")
    check(cluster, {"/bucket/doomed": b"text"})
    for node in cluster.nodes:
        stop(node)
        corrupt(node, "UPDATE versions SET tail = '' WHERE CAST(key AS TEXT) = 'doomed'")
        corrupt(node, "UPDATE log SET entry = '[]' WHERE entry LIKE '%doomed%'")
    for node in cluster.nodes:
        node.start()

    def named() -> list[Node]:
        advice = str(client.node.ping().get("problems"))
        return [node for node in cluster.nodes if f"data directory of {node.address}." in advice]

    wait_for(named, cluster)
    (named()[0].data / ".index" / "accept-loss").touch()
    wait_complete(cluster)
    expect(client.retry("GET", "/bucket/doomed").status == 404, "the lost object is still there")
    blocked = client.retry("GET", "/bucket", query={"publicAccessBlock": ""})
    expect(blocked.texts("BlockPublicPolicy") == ["true"], "public access is not blocked")


def replace_lost_objects(cluster: Cluster) -> None:
    client = Client(cluster.nodes[0], 60)
    bodies = {key: os.urandom(1 << 20) for key in ("uploaded-again", "given-up")}
    for key, body in bodies.items():
        client.retry("PUT", f"/bucket/{key}", body)
    hashes = {blake3(body).hexdigest() for body in bodies.values()}

    def copies() -> list[Path]:
        return [path for node in cluster.nodes for path in node.blocks() if path.stem in hashes]

    wait_for(lambda: len(copies()) >= 3 * len(hashes), cluster)
    for path in copies():
        path.unlink()
    verify = *ZS3, "verify", f"--port={client.node.port}"
    report = run(cluster, *verify, status=1)
    expect(all(key in report for key in bodies), report)
    client.retry("PUT", "/bucket/uploaded-again", bodies["uploaded-again"])
    client.retry("DELETE", "/bucket/given-up")
    wait_complete(cluster)
    check(cluster, {"/bucket/uploaded-again": bodies["uploaded-again"]})


def back_up_and_bring_back(cluster: Cluster) -> None:
    node = cluster.nodes[0]
    source = f"http://{':'.join(node.credential)}@{node.host}"
    with Cluster(1) as standalone, Cluster(3, conditions=HOME) as new:
        [backup] = standalone.nodes
        backup.replace_disk()
        for _ in range(2):  # the second run updates the copy
            Client(node, 60).retry("PUT", "/bucket/changing", os.urandom(9000))
            run(cluster, *ZS3, "restore", source, f"--data-dir={backup.data}", "--configuration")
        backup.start()
        backup.wait_ready()
        rclone("sync --metadata --create-empty-src-dirs", backup, new.nodes[0])
        rclone("check --download", node, new.nodes[1])
    cluster.violations += standalone.violations + new.violations


def merge_two_clusters(cluster: Cluster) -> None:
    remaining = cluster.nodes[0]
    objects = {"/other/key": os.urandom(2 << 20), "/bucket/both": b"leaving"}
    Client(remaining).retry("PUT", "/bucket/both", b"remaining")
    with Cluster(2, conditions=HOME) as other:
        leaving = other.nodes[0]
        for path, body in {"/other": b"", "/bucket": b"", "/empty": b"", **objects}.items():
            Client(leaving, 60).retry("PUT", path, body)
        copy = "copy --metadata --ignore-existing --create-empty-src-dirs --s3-directory-markers"
        rclone(copy, leaving, remaining)
        report = rclone("check --one-way --download", leaving, remaining, status=1)
    cluster.violations += other.violations
    expect("bucket/both" in report and "other/key" not in report, report)
    expect(Client(remaining).retry("HEAD", "/empty").status == 200, "an empty bucket is missing")
    for _ in other.nodes:
        cluster.add()
    wait_complete(cluster)
    check(cluster, objects | {"/bucket/both": b"remaining"})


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


def renew_certificates(cluster: Cluster) -> None:
    """Replace the CA and all certificates while the nodes run."""
    if not cluster.nodes[0].encryption:
        encrypt(cluster)
    trusted = cluster.authority.path
    new = Authority(cluster.folder / "new-ca.pem")
    with trusted.open("ab") as file:
        file.write(new.path.read_bytes())
    for node in cluster.nodes:
        new.issue(node.certificate, days=1000)

    def are_renewed() -> bool:
        ends = [(row["encryption"] or {}).get("expires", 0) for row in node.ping().get("nodes", ())]
        return min(ends, default=0) > time.time() + 999 * 86400

    wait_for(are_renewed, cluster)
    new.path = new.path.replace(trusted)
    cluster.authority = new
    until = time.monotonic() + 120  # by then, every connection uses the new files
    while time.monotonic() < until:
        for node in cluster.nodes:
            answer = Client(node, 60).call("PUT", "/bucket/renewed", os.urandom(9000))
            expect(answer.status == 200, str(answer))
            time.sleep(1)


Procedure = Callable[[Cluster], None]
PROCEDURES: tuple[Procedure, ...] = (
    restart_in_turn,
    add_and_remove_a_node,
    change_an_address,
    replace_a_disk,
    replace_a_node,
    lose_the_quorum_and_return,
    repair_metadata,
    accept_a_loss,
    replace_lost_objects,
    back_up_and_bring_back,
    restore_one_node,
    restore_all_nodes,
    move_a_single_node_in,
    merge_two_clusters,
    add_zones,
    encrypt,
    renew_certificates,
)


def check(cluster: Cluster, objects: dict[str, bytes]) -> None:
    for node in cluster.nodes:
        for path, body in objects.items():
            if (answer := Client(node, 60).call("GET", path)).body != body:
                raise ClusterError(f"node {node.index}: {path}: {answer.body[:300]!r}")


def longest_wait(cluster: Cluster, objects: dict[str, bytes], is_over: threading.Event) -> float:
    """Use the ready nodes in turn, as a load balancer does, and repeat requests that fail."""
    turns = itertools.count()

    def succeeds(method: str, path: str, body: bytes) -> bool:
        nodes = cluster.nodes
        client = Client(nodes[next(turns) % len(nodes)], 60)
        with closing(client.connection):
            is_ready = client.call("GET", "/_zs3/ready").status == 200
            return is_ready and client.call(method, path, body).status == 200

    longest = 0.0
    requests = [("PUT", UPLOAD, objects[UPLOAD]), ("GET", DOWNLOAD, b"")]
    while not is_over.wait(0.5):
        requests.reverse()  # or each of two ready nodes would get only one kind
        for request in requests:
            began = time.monotonic()
            while not succeeds(*request) and not is_over.is_set():
                time.sleep(0.1)
            longest = max(longest, time.monotonic() - began)
    return longest


def follow(procedures: Sequence[Procedure], checkout: Path) -> Iterator[str]:
    """Follow procedures on one cluster, and describe each outcome. Raises ClusterError."""
    objects = {UPLOAD: os.urandom(9000), DOWNLOAD: os.urandom(3 << 20)}
    objects |= {f"/bucket/{number}": os.urandom(1 << 20) for number in range(20)}
    # Releases before 1.9 do not flush by default.
    cluster = Cluster(3, checkout, ["--fsync"], conditions=HOME)
    with cluster, ThreadPoolExecutor(1) as thread:
        for path, body in {"/bucket": b"", **objects}.items():
            Client(cluster.nodes[0], 60).retry("PUT", path, body)
        for procedure in procedures:
            path = f"/bucket/{procedure.__name__}"
            objects[path] = os.urandom(2 << 20)
            Client(cluster.nodes[0], 60).retry("PUT", path, objects[path])
            wait_complete(cluster)
            began = time.monotonic()
            is_over = threading.Event()
            wait = thread.submit(longest_wait, cluster, objects, is_over)
            try:
                procedure(cluster)
                wait_complete(cluster)
            finally:
                is_over.set()
            yield f"{time.monotonic() - began:.0f} s, longest wait {wait.result():.1f} s"
            check(cluster, objects)
    expect(not cluster.violations, "\n".join(cluster.violations))


def compare(procedure: Procedure, others: Sequence[Path]) -> None:
    """Follow a procedure on several releases at once. Only this checkout must succeed."""
    with ThreadPoolExecutor(len(others) + 1) as threads:
        runs = {
            path: threads.submit("".join, follow([procedure], path)) for path in (*others, ROOT)
        }
    for checkout, outcome in runs.items():
        text = outcome.exception() or outcome.result()
        print(f"{procedure.__name__}, {checkout.name}: {text}", flush=True)
    runs[ROOT].result()


def main() -> None:
    known = {procedure.__name__: procedure for procedure in PROCEDURES}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", default=list(known), metavar="NAME")
    parser.add_argument("--compare", action="append", type=Path, metavar="CHECKOUT")
    args = parser.parse_args()
    if not known.keys() >= set(args.names):
        parser.error(f"the procedures are: {', '.join(known)}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # ends the nodes, too
    procedures = [known[name] for name in args.names]
    if args.compare:
        for procedure in procedures:
            compare(procedure, [checkout.resolve() for checkout in args.compare])
    else:
        for outcome, name in zip(follow(procedures, ROOT), args.names, strict=True):
            print(f"{name}: {outcome}", flush=True)


if __name__ == "__main__":
    main()
