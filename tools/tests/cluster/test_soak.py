"""Every pool has a bound: short runs of benchmarking/soak.py, and the thread pool of a node."""

import sys
import threading

import pytest

import zs3_dist
from benchmarking import soak
from support.servers import HERE, wait_until


@pytest.mark.heavy
@pytest.mark.timeout(600)
@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
@pytest.mark.parametrize("kind", ["cluster", "server"])
def test_threads_files_and_memory_stay_flat_under_load(kind):
    with soak.started(kind, sys.executable, str(HERE / "zs3.py")) as servers:
        for history in soak.soak(servers, rounds=12, round_seconds=0):
            assert soak.leaks(history) == []


@pytest.mark.parametrize("name", soak.Usage._fields)
def test_steady_growth_is_a_leak_and_a_warm_up_is_not(name):
    def history(values):
        return [soak.Usage(0, 0, 0, 0)._replace(**{name: value}) for value in values]

    assert name in soak.leaks(history(range(0, 120, 10)))[0]
    assert not soak.leaks(history([0, 100, *[200] * 10]))


def threads_named(name):
    return sum(thread.name == name for thread in threading.enumerate())


def test_a_pool_reuses_its_threads_when_each_job_starts_the_next():
    """Lanes do that."""
    pool = zs3_dist.Threads(1000, "chained")
    finished = threading.Event()

    def job(left):
        pool.submit(job, left - 1) if left else finished.set()

    pool.submit(job, 2000)
    assert finished.wait(60)
    assert threads_named("chained") < 50
    pool.shutdown()


def test_a_full_pool_queues_jobs_and_fails_them_at_shutdown():
    pool = zs3_dist.Threads(2, "full")
    assert isinstance(pool.submit(int, "x").exception(60), ValueError)
    barrier = threading.Barrier(3)
    jobs = [pool.submit(barrier.wait, 60) for _ in range(5)]
    wait_until(lambda: barrier.n_waiting == 2)
    assert threads_named("full") == 2
    pool.shutdown()
    barrier.wait(60)
    wait_until(lambda: not threads_named("full"))
    errors = [job.exception(60) for job in jobs]
    assert [error and error.code for error in errors] == [None, None, *["SlowDown"] * 3]
    with pytest.raises(RuntimeError):
        pool.submit(int)
