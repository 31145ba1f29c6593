"""The nodes of a cluster save its settings independently, and the newest setting wins."""

import os
import re
import shlex
import shutil
import subprocess
import threading

import pytest

from support.mirrors import Pair, error, next_second, report_of, setup_code
from support.servers import CHANGED, distributed, wait_until
from support.signatures import ADMIN
from support.writes import LOCKING, configure, deny_reading, id_of, set_legal_hold, set_versioning
from zs3_tools._remote.reserved_keys import CONFIGURATION_PREFIX, GONE, OUT_OF_ORDER, locks_key

POLICY = CONFIGURATION_PREFIX + "policy"


class Nodes(Pair):
    """A cluster and its target, with a link that can hold back uploads of a saved document."""

    def __init__(self, folder):
        super().__init__(folder)
        self.link = self.provider()
        self.link.answer = self.answer
        self.nodes = {}
        self.gates = []
        self.gated_key = POLICY

    def start(self, name, *flags, joins="a", ready=True):
        if name in self.nodes:
            self.nodes[name].stop()
        self.nodes[name], client = self.serve(
            name,
            *distributed([] if joins == name else [self.nodes[joins]]),
            *flags,
            "--bucket=photos",
            "--extension=mirror,object-lock",
            "--mirror-configuration",
            f"--mirror={self.link.url}",
            prelude=CHANGED.format(setup_code()),
            ready=ready,
        )
        return client

    def start_together(self):
        """Start a and b, neither of which can create the bucket alone. Return a client of a."""
        client = self.start("a", ready=False)
        self.start("b")
        wait_until(self.nodes["a"].healthy)
        return client

    def answer(self, asked):
        if self.gates and asked.method == "PUT" and self.gated_key in asked.target:
            self.gates.pop().wait(100)
        return self.link.forward(asked)

    def hold(self, action):
        """Hold back the upload that an action causes. Return the event that lets it go on."""
        self.gates.append(gate := threading.Event())
        self.callback(gate.set)
        action()
        wait_until(lambda: not self.gates, 60)
        return gate

    def settled(self, name):
        """Wait until a node has nothing to send, and return its report."""

        def is_idle():
            report = report_of(self.nodes[name])
            return not (report["queued"] or report["resyncing"])

        wait_until(is_idle, 60)
        return report_of(self.nodes[name])


@pytest.fixture
def cluster(tmp_path):
    with Nodes(tmp_path) as cluster:
        cluster.here = cluster.start("a")
        cluster.other = cluster.start("b")
        has_its_vote = "/_zs3/ready?replicated=true"  # until then, a can write alone
        wait_until(lambda: cluster.other.unsigned("GET", has_its_vote).status == 200)
        cluster.settled("a")
        cluster.settled("b")
        deny_reading(cluster.here, "old").ok()
        cluster.settled("a")
        yield cluster


@pytest.mark.parametrize("change", ["replaced", "deleted"])
@pytest.mark.heavy
def test_a_resync_saves_the_change_that_another_node_has_queued(cluster, change):
    if change == "deleted":
        gate = cluster.hold(lambda: cluster.here.on_bucket("DELETE", "policy").ok())
    else:
        gate = cluster.hold(lambda: deny_reading(cluster.here, "new").ok())
    cluster.start("b")
    assert cluster.settled("b")["problems"] == []
    gate.set()
    assert cluster.settled("a")["problems"] == []
    saved = cluster.there.get(POLICY).ok()
    assert OUT_OF_ORDER not in saved.headers
    assert saved.body == b"" if change == "deleted" else b"photos/new" in saved.body


@pytest.mark.heavy
def test_a_lock_differs_only_until_another_nodes_queued_release_arrives(cluster):
    set_versioning(cluster.here, "Enabled")
    configure(cluster.here, "object-lock", LOCKING).ok()
    version = id_of(cluster.here.put("k"))
    set_legal_hold(cluster.here, "k", version).ok()
    cluster.settled("a")
    cluster.gated_key = locks_key("k")
    gate = cluster.hold(lambda: set_legal_hold(cluster.here, "k", version, "OFF").ok())
    held = cluster.there.get(locks_key("k")).ok().body
    cluster.start("b")
    wait_until(lambda: cluster.settled("b")["different_keys"] == ["photos/k"], 60)
    assert cluster.there.get(locks_key("k")).body == held  # b has no evidence of the release
    gate.set()
    wait_until(lambda: not cluster.settled("b")["problems"], 60)
    assert cluster.there.get(locks_key("k")).ok().body != held


@pytest.mark.heavy
def test_an_older_policy_that_arrives_last_is_replaced_again(cluster):
    gate = cluster.hold(lambda: cluster.here.on_bucket("DELETE", "policy").ok())
    deny_reading(cluster.other, "new").ok()
    cluster.settled("b")
    gate.set()
    cluster.settled("a")
    assert b"photos/new" in cluster.there.get(POLICY).body


@pytest.mark.heavy
def test_a_new_nodes_label_does_not_bring_the_old_policy_back(cluster):
    next_second()
    request = cluster.hold(lambda: deny_reading(cluster.here, "new").ok())
    label = cluster.hold(lambda: cluster.start("c").put("k").ok())
    request.set()
    cluster.settled("a")
    label.set()
    cluster.settled("c")
    assert b"photos/new" in cluster.there.get(POLICY).body


@pytest.mark.parametrize("has_conditions", [True, False])
@pytest.mark.heavy
def test_a_cluster_that_has_lost_its_data_keeps_the_saved_policy(cluster, has_conditions):
    def without_conditions(asked):
        is_conditional = asked.method == "PUT" and "if-match" in asked.headers
        return error(501, "NotImplemented") if is_conditional else cluster.link.forward(asked)

    cluster.here.put("lost", b"meow").ok()
    cluster.settled("a")
    for node in cluster.nodes.values():
        node.stop()
    if not has_conditions:
        cluster.link.answer = without_conditions
    next_second()
    for _ in "before the label", "after it":
        cluster.start("empty", joins="empty").put("k").ok()
        cluster.settled("empty")
    saved = cluster.there.get(POLICY)
    assert b"photos/old" in saved.body and saved.headers[OUT_OF_ORDER] == GONE


def test_a_new_bucket_keeps_the_saved_policy_although_the_mirrors_records_survived(tmp_path):
    with Nodes(tmp_path) as cluster:
        deny_reading(cluster.start("a"), "old").ok()
        cluster.settled("a")
        cluster.nodes["a"].stop()
        (tmp_path / "empty").mkdir()
        (tmp_path / "a/.mirror").rename(tmp_path / "empty/.mirror")
        next_second()
        for _ in "creates the bucket", "resyncs it":
            cluster.start("empty", joins="empty").put("k").ok()
            cluster.settled("empty")
        assert b"photos/old" in cluster.there.get(POLICY).body


@pytest.mark.heavy
def test_a_cluster_that_returns_to_a_snapshot_as_the_guide_says_keeps_the_newer_policy(
    cluster, tmp_path
):
    for name, node in cluster.nodes.items():
        node.stop()
        shutil.copytree(node.data, tmp_path / f"snapshot-{name}")
    here = cluster.start_together()
    deny_reading(here, "new").ok()
    cluster.settled("a")
    for name, node in cluster.nodes.items():
        node.stop()
        shutil.rmtree(f"{node.data}/.index")
        shutil.copytree(tmp_path / f"snapshot-{name}/.index", f"{node.data}/.index")
        shutil.rmtree(f"{node.data}/.mirror")
    next_second()
    cluster.start_together()
    wait_until(lambda: cluster.settled("a")["problems"], 60)
    cluster.settled("b")
    assert b"photos/new" in cluster.there.get(POLICY).body


@pytest.mark.skipif(not shutil.which("rclone"), reason="rclone is not installed")
@pytest.mark.heavy
def test_the_advice_for_a_cluster_keeps_the_newest_objects_and_ends_the_warnings(cluster):
    for key in "lost", "replaced":
        cluster.here.put(key, b"old").ok()
    cluster.settled("a")
    for node in cluster.nodes.values():
        node.stop()
    next_second()
    cluster.start("empty", joins="empty").put("replaced", b"newer").ok()
    wait_until(lambda: report_of(cluster.nodes["empty"])["rejected"], 60)
    wait_until(lambda: report_of(cluster.nodes["empty"])["last_error"], 60)
    problems = " ".join(report_of(cluster.nodes["empty"])["problems"])
    assert "Otherwise, start each node once with --mirror-overwrite." in problems  # it is not cut
    (command,) = set(re.findall("`(.*?)`", problems))
    remotes = [
        f":s3,provider=Other,endpoint='http://127.0.0.1:{server.port}',"
        f"access_key_id='{ADMIN[1]}',secret_access_key='{ADMIN[2]}':photos"
        for server in (cluster.second, cluster.nodes["empty"])
    ]
    subprocess.run([*shlex.split(command), *remotes], env={"PATH": os.environ["PATH"]}, check=True)
    here = cluster.start("empty", "--mirror-overwrite", joins="empty")
    wait_until(lambda: not cluster.settled("empty")["problems"], 60)
    for side in here, cluster.there:
        assert (side.get("lost").body, side.get("replaced").body) == (b"old", b"newer")
