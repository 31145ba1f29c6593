"""One node's wrong clock changes no date, ends no retention period, and is reported."""

import collections
import contextlib
import time

import pytest

import zs3
import zs3_dist
from cluster import CREDENTIAL, Client
from cluster import Cluster as Processes
from signing import sign_request
from support.patches import patch_cluster
from support.stores import raises, stored
from tools.tests.cluster.block_copies import Copies, TappedWire
from zs3_tools.cluster.database.protections import RETENTION
from zs3_tools.program.arguments import make_settings

DAY = 86_400


class TimedWire(TappedWire):
    def deliver(self, question, to):
        self.machines.now += self.machines.delay
        with self.machines.on(to.address.partition(":")[0]):
            reply = super().deliver(question, to)
        self.machines.now += self.machines.delay
        return reply


class Skewed(Copies):
    """Simulated machines, each with a clock of its own."""

    wire = TimedWire

    def __init__(self, monkeypatch, count, *flags):
        self.skews = collections.Counter()
        self.current = ""
        self.delay = 0.0  # of each request and each response
        super().__init__(monkeypatch, "-" * count, *flags)
        zs3_dist.time.time = lambda: 1.7e9 + self.now + self.skews[self.current]

    @contextlib.contextmanager
    def on(self, name):
        previous, self.current = self.current, name
        try:
            yield self.stores.get(name)
        finally:
            self.current = previous

    def _run_jobs(self, name):
        with self.on(name):
            super()._run_jobs(name)

    def set_clock(self, name, skew, restarts=False):
        self.skews[name] = skew
        if restarts:
            with self.on(name):
                self.launch(name)
            assert self.run(30, self.stores[name].cluster.may_serve)

    def status(self, name):
        """Return the status from the node's memory, as `zs3 status` and the metrics do."""
        with self.on(name) as store:
            return store.cluster_status()

    def clock_problems(self, name):
        return [text for text in self.status(name)["problems"] if "clock" in text]

    def write(self, name):
        """Replace an object through a node, and return its date."""
        with self.on(name) as store:
            self.upload(name, "key", "text")
            return store.stat_object("bucket", "key").modified


@pytest.fixture
def skewed(monkeypatch):
    with contextlib.ExitStack() as stack:
        yield lambda *given: stack.enter_context(contextlib.closing(Skewed(monkeypatch, *given)))


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.parametrize(
    ("count", "wrong", "skew", "restarts"),
    [
        (2, "b", 400 * DAY, False),
        slow(2, "a", -200 * DAY, True),
        slow(3, "a", 400 * DAY, False),
        slow(3, "c", -200 * DAY, False),
        slow(3, "b", 1000, True),
        slow(5, "e", 400 * DAY, True),
    ],
)
def test_a_node_with_a_wrong_clock_changes_nothing_and_is_named(
    skewed, count, wrong, skew, restarts
):
    cluster = skewed(count)
    cluster.write("a")
    cluster.set_clock(wrong, skew, restarts)
    with cluster.on(wrong) as store:
        with raises("SlowDown"):
            cluster.delete(wrong, "key")
        with raises("SlowDown"):
            store.change("bucket", "key", "x-amz-meta-color", "red")
        with raises("SlowDown"):
            store.delete_objects("bucket", [(key, "", zs3.NO_CONDITION) for key in ("key", "k2")])
        assert store.clock_is_wrong()
    cluster.run(2)
    for name in cluster.stores:
        [problem] = cluster.clock_problems(name)
        assert f"clock of node {wrong}:9000" in problem
        assert cluster.status(name)["ready"] == (name != wrong)
        if name != wrong:
            assert cluster.write(name) == pytest.approx(1.7e9 + cluster.now, abs=1)
    cluster.set_clock(wrong, 0)
    cluster.write(wrong)
    cluster.run(2)
    assert not any(map(cluster.clock_problems, cluster.stores))


@pytest.mark.slow
def test_a_non_voter_is_judged_by_the_voters(skewed, monkeypatch):
    patch_cluster(monkeypatch, "MAX_VOTERS", 3)
    cluster = skewed(4)
    [row] = [row for row in cluster.status("a")["nodes"] if not row["voter"]]
    name = row["address"][0]
    cluster.set_clock(name, DAY)
    with raises("SlowDown"):
        cluster.write(name)
    cluster.run(2)
    assert all(map(cluster.clock_problems, cluster.stores))


def test_two_nodes_that_start_with_different_clocks_both_change_nothing(skewed):
    cluster = skewed(2)
    cluster.set_clock("b", DAY, restarts=True)
    cluster.set_clock("a", 0, restarts=True)
    for name in "ab":
        with raises("SlowDown"):
            cluster.write(name)


@pytest.mark.parametrize("event", ["pause", "slow link", "all clocks are set"])
def test_clocks_that_agree_raise_no_alarm(skewed, event):
    cluster = skewed(2)
    if event == "pause":
        cluster.now += DAY
    elif event == "slow link":
        cluster.delay = 40
        cluster.ping("a")
        cluster.delay = 0
    else:
        cluster.skews.update(a=DAY, b=DAY)
    assert not any(map(cluster.clock_problems, "ab"))
    cluster.write("a")
    cluster.write("b")


@pytest.mark.slow
@pytest.mark.parametrize("skew", [-120, 120])
def test_a_node_with_a_small_skew_uses_the_time_of_the_others(skewed, skew):
    cluster = skewed(3)
    cluster.set_clock("c", skew, restarts=True)
    for name in "acbc":
        cluster.run(1)
        assert cluster.write(name) == pytest.approx(1.7e9 + cluster.now, abs=1)
    for name in "abc":
        [problem] = cluster.clock_problems(name)
        assert "c:9000 is 2 minutes" in problem and cluster.status(name)["ready"]


def test_two_nodes_with_a_small_skew_are_compared_with_each_other(skewed):
    cluster = skewed(2)
    cluster.set_clock("b", 120)
    cluster.run(3)
    assert cluster.clock_problems("a") == [
        "The clock of node a:9000 is 2 minutes behind other nodes. Synchronize the clocks.",
        "The clock of node b:9000 is 2 minutes ahead of other nodes. Synchronize the clocks.",
    ]


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("versioning", ["", zs3.ENABLED])
def test_dates_advance_after_the_clock_is_set_back_but_do_not_run_away(
    skewed, restarts, versioning
):
    cluster = skewed(1)
    cluster.stores["a"].versions.set_state("bucket", versioning)
    first = cluster.write("a")
    cluster.set_clock("a", -120, restarts)
    second = cluster.write("a")
    cluster.now += 3
    third = cluster.write("a")
    assert int(first) < int(second) < int(third)
    assert [cluster.write("a") for _ in range(5)] == [third] * 5


@pytest.mark.parametrize(("seconds", "status"), [(300, 403), (-60, 204)])
def test_a_retention_period_ends_by_the_slower_of_two_clocks(skewed, seconds, status):
    cluster = skewed(2, "--extension=object-lock")
    real = time.time() - 1.7e9 - cluster.now  # requests are checked against the real clock
    cluster.skews.update(a=real - 600, b=real)
    lock = {RETENTION: f"COMPLIANCE {zs3.iso_date(time.time() - 600 + seconds)}"}
    with cluster.on("a") as store:
        store.versions.set_state("bucket", zs3.ENABLED)
        query = f"versionId={stored(store, b'x', **lock).headers[zs3.VERSION_ID]}"
    headers = sign_request("DELETE", "/bucket/k", query, {"host": "localhost"}, b"", CREDENTIAL)
    settings = make_settings(cluster.arguments["b"])
    request = zs3.Request("DELETE", "/bucket/k", query, headers, settings, client="127.0.0.1")
    with cluster.on("b") as store:
        assert zs3.Service(store, settings).respond(request).status == status


def test_a_node_that_returns_with_a_clock_ahead_deletes_no_locked_version(skewed):
    cluster = skewed(3)
    cluster.stores["a"].versions.set_state("bucket", zs3.ENABLED)
    lock = {RETENTION: f"COMPLIANCE {zs3.iso_date(1.7e9 + 90 * DAY)}"}
    version = stored(cluster.stores["a"], b"x", **lock).headers[zs3.VERSION_ID]
    cluster.run(2)
    cluster.apart = {"c"}
    cluster.skews["c"] = 400 * DAY
    others = ",".join(cluster.status(name)["id"] for name in "ab")
    with cluster.on("c"):
        cluster.launch("c", f"--forget={others}")
    assert cluster.run(60, lambda: cluster.status("c")["members"] == 1)
    with cluster.on("c") as store:
        store.delete_object("bucket", "k", zs3.NO_CONDITION, version)
    cluster.write("a")
    cluster.apart = set()
    assert cluster.run(300, lambda: cluster.status("c")["members"] == 3)
    assert "k" in cluster.objects("a")


@pytest.mark.heavy
@pytest.mark.parametrize(("count", "skew"), [(1, 400 * DAY), (2, 600), (3, 400 * DAY)])
def test_a_clock_that_is_ahead_ends_no_retention(count, skew):
    seconds = 90 * DAY if skew > DAY else 400
    lock = {
        "x-amz-object-lock-mode": "COMPLIANCE",
        "x-amz-object-lock-retain-until-date": zs3.iso_date(time.time() + seconds),
    }
    with Processes(count, flags=["--extension=object-lock", "--distributed"]) as cluster:
        node = cluster.nodes[-1]
        Client(node).call("PUT", "/vault", headers={"x-amz-bucket-object-lock-enabled": "true"})
        stored = Client(node).call("PUT", "/vault/k", b"kept", headers=lock)
        version = {"versionId": stored.headers["x-amz-version-id"]}
        node.kill()
        node.skew = skew
        node.start()
        Client(node).retry("GET", "/vault/k")
        answer = Client(node).call("DELETE", "/vault/k", query=version)
        assert answer.code == ("SlowDown" if count == 3 else "AccessDenied")
        assert Client(cluster.nodes[0]).retry("GET", "/vault/k", query=version).body == b"kept"
