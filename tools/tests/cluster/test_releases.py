"""Nodes work with the last release, in both directions, and refuse the releases before it."""

import contextlib
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from releases import RELEASES
from support.nodes import Process
from support.releases import unpack
from support.servers import CHANGED, QUICK_KEY, program, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_process_stays")]
LAST, TOO_OLD, *_ = RELEASES.values()


def process_of(commit, directory):
    """Return a subclass of Process that runs a release."""
    unpack(commit, directory, "zs3.py", "zs3_dist.py", "tools")
    return type("Old", (Process,), {"program": program(CHANGED.format(QUICK_KEY), directory)})


def switch(node, kind):
    node.stop()
    node.program = kind.program
    node.start()


def wait_until_complete(nodes):
    for node in nodes:
        node.wait(lambda ping: ping["members"] == len(nodes) and ping["complete"], 120)


@contextlib.contextmanager
def uploading(nodes):
    """Upload through all nodes during the block. Provides the acknowledged objects."""
    written = {}
    stop = threading.Event()

    def upload(node):
        for number in itertools.takewhile(lambda _: not stop.wait(0.05), itertools.count()):
            path = f"/photos/{node.port}-{number}"
            body = path.encode() * (1, 1000)[number % 2]
            with contextlib.suppress(OSError):  # the node is being restarted
                if node.ask("PUT", path, body)[0] == 200:
                    written[path] = body

    with ThreadPoolExecutor() as pool:
        uploads = [pool.submit(upload, node) for node in nodes]
        try:
            yield written
        finally:
            stop.set()
    for each in uploads:
        each.result()


@pytest.mark.heavy
def test_nodes_with_zones_are_upgraded_one_by_one_under_load_and_one_goes_back(tmp_path):
    old = process_of(LAST, tmp_path / "old")
    nodes = [old(tmp_path / "a", "--zone=a", "--bucket=photos")]
    nodes[0].members(1)
    nodes += [old(tmp_path / zone, f"--zone={zone}", bootstrap=nodes[0]) for zone in "bc"]
    wait_until_complete(nodes)
    with uploading(nodes) as written:
        for node, kind in [*zip(nodes, [Process] * 3, strict=True), (nodes[0], old)]:
            switch(node, kind)
            wait_until_complete(nodes)
            enough = len(written) + 20
            wait_until(lambda enough=enough: len(written) > enough)
    for node in nodes:
        assert {path: node.ask("GET", path)[1] for path in written} == written


def test_the_last_release_joins_and_an_older_release_is_refused_until_it_is_upgraded(tmp_path):
    first = Process(tmp_path / "a", "--bucket=photos")
    first.members(1)
    process_of(LAST, tmp_path / "last")(tmp_path / "b", bootstrap=first).members(2)
    third = process_of(TOO_OLD, tmp_path / "older")(tmp_path / "c", bootstrap=first)
    first.logs(f"{third.port} is running, but its release is too far")
    assert first.ping()["members"] == 2
    switch(third, Process)
    third.members(3)


def test_a_new_node_says_why_it_cannot_join_an_older_cluster(tmp_path):
    first = process_of(TOO_OLD, tmp_path / "older")(tmp_path / "a")
    first.members(1)
    second = Process(tmp_path / "b", bootstrap=first)
    second.wait(lambda ping: "its release is too far" in ping["waiting"])


@pytest.mark.heavy
def test_a_member_that_skips_a_release_names_the_older_member(tmp_path):
    older = process_of(TOO_OLD, tmp_path / "older")
    first = older(tmp_path / "a", "--bucket=photos")
    first.members(1)
    second = older(tmp_path / "b", bootstrap=first)
    wait_until_complete([first, second])
    assert first.ask("PUT", "/photos/cat", b"meow")[0] == 200
    switch(first, Process)
    first.wait(lambda ping: f"{second.port} is running, but its release" in ping["waiting"])
    switch(second, Process)
    wait_until_complete([first, second])
    assert second.ask("GET", "/photos/cat") == (200, b"meow")
