"""Interruptions delay garbage collection. They neither prevent it nor make it delete early."""

import contextlib
import itertools
from pathlib import Path

import pytest

import zs3_dist
from releases import RELEASES
from support.releases import import_release
from tools.tests.cluster.garbage_histories import GRACE_SECONDS, History, limit_garbage
from tools.tests.cluster.machines import COMMANDS, QUICK
from zs3_tools.commands._status.cluster import block_lines

TEXT = "garbage" * 1000
BLOCK = zs3_dist.block_hash(TEXT.encode())


@pytest.fixture(autouse=True)
def long_steps(monkeypatch):
    monkeypatch.setattr("tools.tests.cluster.machines.STEP_SECONDS", 2.0)


SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.heavy) for seed in range(1, 8))]


@pytest.mark.parametrize("seed", SEEDS)
def test_no_block_is_deleted_early_and_no_garbage_stays(monkeypatch, seed):
    with contextlib.closing(History(monkeypatch, seed)) as history:
        history.live(rounds=3 if seed else 1)


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(6))
def test_with_little_memory_no_block_is_deleted_early_and_no_garbage_stays(monkeypatch, seed):
    history = History(monkeypatch, f"small {seed}", most_garbage=1 + seed % 2)
    with contextlib.closing(history):
        history.live(rounds=2)
        history.leave()


def test_garbage_that_exceeds_a_nodes_memory_waits_for_its_turn_and_is_reported(
    monkeypatch, machines
):
    limit_garbage(monkeypatch, 2)
    machines.start("a", QUICK, f"--gc-grace={GRACE_SECONDS}")
    assert machines.run(300, machines.whole)
    for number in range(7):
        assert machines.put("a", f"key{number}", f"{number}{TEXT}")
    for number in range(5):
        machines.delete("a", f"key{number}")
    machines.run(20)
    store = machines.stores["a"]
    counts = set()
    deleted_at = []

    def unlink(path, *arguments, real=Path.unlink, **options):
        real(path, *arguments, **options)
        if path.suffix == ".blob":
            deleted_at.append(machines.now)

    def walk(*arguments, real=store.cluster.blocks.walk):
        note_status()  # the tracked garbage has just gone
        return real(*arguments)

    def note_status():
        if is_waiting := len(machines.block_files("a")) > 2:
            counts.add(store.cluster.overview.report()["unreferenced_blocks"])
        return not is_waiting

    monkeypatch.setattr(Path, "unlink", unlink)
    monkeypatch.setattr(store.cluster.blocks, "walk", walk)
    assert machines.run(3 * (GRACE_SECONDS + 40), note_status)
    assert counts == {1, 2}
    assert deleted_at[2] - deleted_at[1] > GRACE_SECONDS, "each block has a whole grace period"
    assert machines.objects("a").keys() == {"key5", "key6"}


def start_with_little_memory(monkeypatch, machines, most_garbage):
    """Start a node, and upload four blocks. The keys "0" to "3" follow the order of the hashes."""
    limit_garbage(monkeypatch, most_garbage)
    machines.start("a", QUICK, f"--gc-grace={GRACE_SECONDS}")
    assert machines.run(300, machines.whole)
    texts = [f"{number}{TEXT}" for number in range(4)]
    for number, text in enumerate(sorted(texts, key=lambda t: zs3_dist.block_hash(t.encode()))):
        assert machines.put("a", str(number), text)
    machines.run(40)


def test_garbage_that_gets_its_turn_restarts_no_other_grace_period(monkeypatch, machines):
    start_with_little_memory(monkeypatch, machines, most_garbage=3)
    for keys, seconds in ("23", GRACE_SECONDS / 2), ("1", 10), ("0", GRACE_SECONDS + 10):
        for key in keys:
            machines.delete("a", key)
        machines.run(seconds)
    assert len(machines.block_files("a")) == 1


def test_garbage_that_waits_for_memory_is_collected_after_a_repair(monkeypatch, machines):
    start_with_little_memory(monkeypatch, machines, most_garbage=2)
    for key in "0123":
        machines.delete("a", key)
    machines.run(20)
    machines.stores["a"].cluster.log.generation += 1  # a repair has replaced the database
    assert machines.run(3 * GRACE_SECONDS, lambda: not machines.block_files("a"))


@pytest.fixture(scope="module")
def last_release(tmp_path_factory):
    commit = next(iter(RELEASES.values()))
    directory = tmp_path_factory.mktemp("release")
    return import_release(commit, directory, "zs3_tools.cluster.opening", shares_zs3=True)


@pytest.mark.parametrize("seed", SEEDS)
def test_garbage_is_collected_safely_beside_a_node_of_the_last_release(
    monkeypatch, last_release, seed
):
    with contextlib.closing(History(monkeypatch, f"mixed {seed}", last_release)) as history:
        history.live(rounds=1)


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [True, False])
@pytest.mark.heavy_after_first
def test_by_default_garbage_goes_although_a_node_is_away_every_eight_minutes(machines, restarts):
    for name, flags in COMMANDS.items():
        machines.start(name, *flags)
        assert machines.run(300, machines.whole)
    assert machines.put("a", "key", TEXT)
    machines.delete("a", "key")
    deadline = machines.now + 30 * 60
    victims = itertools.cycle("abc")

    def is_collected():
        return not any(BLOCK in machines.block_files(name) for name in "abc")

    while not machines.run(7 * 60, is_collected):
        assert machines.now < deadline
        victim = next(victims)
        machines.apart = {victim}
        machines.run(60)
        machines.apart = set()
        if restarts:
            machines.stop(victim)
            machines.start(victim, *COMMANDS[victim])
    assert machines.now < deadline


def test_the_scrub_queues_no_garbage_for_which_there_is_no_memory(monkeypatch, machines):
    limit_garbage(monkeypatch, 1)
    machines.start("a", "--scrub-interval=1s")
    assert machines.run(300, machines.whole)
    for number in range(4):
        assert machines.put("a", "key", f"{number}{TEXT}")
    machines.run(70)
    queued = []
    overview = machines.stores["a"].cluster.overview
    machines.run(70, lambda: queued.append(overview.report()["repair"]["queued_blocks"]))
    assert max(queued) == 1


def test_the_status_shows_unreferenced_blocks_as_neither_repairs_nor_problems(cluster):
    def lines():
        cluster.run(20)
        status = cluster.stores["a"].cluster_status()
        assert not status["problems"]
        assert [node["repair"]["queued_blocks"] for node in status["nodes"]] == [0, 0, 0]
        return sorted(block_lines({"ready": True, "cluster": status}))[1:]

    waiting = [f"{n}:9000: 1 unreferenced block waiting for garbage collection" for n in "abc"]
    for _ in range(2):
        cluster.upload("a", "key", TEXT)
        assert lines() == []
        cluster.delete("a", "key")
        assert lines() == waiting
    cluster.sleep(600)
    assert lines() == [] and BLOCK not in cluster.block_files("a")
