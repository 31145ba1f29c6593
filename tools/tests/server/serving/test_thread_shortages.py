"""A shortage of threads delays a background job, and the status names a job that has crashed.

The server's threads fail as they do at a container's limit on processes."""

import contextlib
import itertools
import json
import os
import shutil
import subprocess
import sys

import pytest

from support.equipped import wait_until_caught_up
from support.eviction import upload
from support.replacements import checked
from support.servers import (
    ACL,
    CHANGED,
    HERE,
    QUICK_FOUNDING,
    QUICK_KEY,
    Server,
    distributed,
    wait_until,
)
from support.signatures import ADMIN
from support.webhooks import Receiver

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs worker processes")

# Each attempt to start a thread adds a byte to the file `attempts`. While the file `shortage`
# exists, an attempt fails if its number is in `failing`, and its thread's name contains `name`.
SHORTAGE = """
import threading
patch_names(JOB_DELAY_SECONDS=1.5)
def start(thread, start=threading.Thread.start):
    with open("attempts", "ab", buffering=0) as file:
        file.write(b".")
        number = file.tell()
    if os.path.exists("shortage") and number in {failing} and {name!r} in thread.name:
        with open("failures", "a") as file:
            print(thread.name, file=file)
        raise RuntimeError("can't start new thread")
    start(thread)
threading.Thread.start = start
"""
ALWAYS = range(10**9)
WAITING = "A background job has to wait"


def short_of_threads(directory, failing=ALWAYS, name="", change=""):
    """Return the options for a Server whose data directory is in `directory`."""
    directory.mkdir(exist_ok=True)
    (directory / "shortage").touch()
    prelude = CHANGED.format(SHORTAGE.format(failing=failing, name=name) + change)
    return {"data": directory / "data", "prelude": prelude, "ready": False}


def problems(server):
    """Return all problems in the status, as a new connection gets it."""
    with contextlib.closing(server.client()) as s3:
        report = json.loads(s3.request("GET", "/_zs3/status").ok().body)
    sections = [report, *(each for each in report.values() if isinstance(each, dict))]
    return " ".join(text for section in sections for text in section.get("problems") or ())


@pytest.fixture
def receiver():
    receiver = Receiver()
    yield receiver
    receiver.stop()


@pytest.mark.parametrize("job", ["start_senders", "send_events"])
def test_events_wait_for_their_thread_and_the_status_says_so(tmp_path, receiver, job):
    flags = ACL, "--bucket=bucket", "--workers=1", f"--events={receiver.url}"
    with Server(*flags, **short_of_threads(tmp_path, name=job)) as server:
        with contextlib.closing(server.client("bucket")) as s3:
            s3.put("k").ok()
        wait_until(lambda: WAITING in problems(server))
        (tmp_path / "shortage").unlink()
        assert receiver.seen(1)


def test_eviction_begins_without_a_further_request_once_it_gets_its_thread(tmp_path):
    (tmp_path / "data/clips").mkdir(parents=True)
    for name in "abc":
        (tmp_path / "data/clips" / name).write_bytes(bytes(600_000))
    flags = ACL, "--workers=1", "--evict=clips=1M"
    shortage = short_of_threads(
        tmp_path, name="evict clips", change="patch_names(JOB_DELAY_SECONDS=0.6)"
    )
    with Server(*flags, **shortage) as server:
        wait_until(lambda: WAITING in problems(server))
        (tmp_path / "shortage").unlink()
        wait_until(lambda: len(os.listdir(tmp_path / "data/clips")) == 1)
        wait_until(lambda: not problems(server))


@pytest.mark.parametrize("job", ["mirror-sender", "mirror-resync"])
def test_the_mirror_waits_for_its_threads_and_the_status_says_so(tmp_path, job):
    (tmp_path / "source/data/bucket").mkdir(parents=True)
    (tmp_path / "source/data/bucket/copied-in").touch()  # only a resync sends it
    with Server(ACL, "--workers=1", data=tmp_path / "target") as target:
        url = f"http://{':'.join(ADMIN[1:])}@127.0.0.1:{target.port}"
        shortage = short_of_threads(tmp_path / "source", name=job)
        with Server(ACL, "--workers=1", f"--mirror={url}", **shortage) as server:
            wait_until(lambda: WAITING in problems(server))
            (tmp_path / "source/shortage").unlink()
            wait_until((target.data / "bucket/copied-in").exists)


def test_the_status_and_a_stop_need_no_thread(tmp_path):
    flags = ACL, "--workers=1", "--extension=usage"
    with Server(*flags, **short_of_threads(tmp_path, range(6, 10**9))) as server:
        wait_until(lambda: WAITING in problems(server))
        assert server.stop() == 0


@pytest.mark.parametrize("number", [1, 5])
def test_a_server_without_its_first_threads_exits_with_advice(tmp_path, number):
    with Server(ACL, "--workers=1", **short_of_threads(tmp_path, [number])) as server:
        assert server.process.wait(20) == 1
        assert "TasksMax=" in server.wait_for_line("cannot start")


FORKING = """
import os, signal, socket, sys, urllib.request, zs3
listener = socket.create_server(("127.0.0.1", 0))
settings = zs3.Settings({}, zs3.API, guard=lambda: None)
service = zs3.Service(find_name("ServerStore")(sys.argv[1]), settings, ready=True)
server = find_name("Server")(listener, service)
if not (child := os.fork()):
    server.serve_forever()
try:
    urllib.request.urlopen(f"http://127.0.0.1:{listener.getsockname()[1]}/_zs3/health", timeout=20)
finally:
    os.kill(child, signal.SIGKILL)
    os.waitpid(child, 0)
"""


def test_a_program_can_fork_between_creating_a_server_and_serving(tmp_path):
    subprocess.run([sys.executable, "-c", checked(FORKING), tmp_path], cwd=HERE, env={}, check=True)


# --- Crashes ---

EXTENSION = """
import os, threading
from zs3 import STARTED, step

def fail():
    os.mkdir("crashed")  # only the first worker gets past this line
    raise ValueError("a bug")

@step(STARTED)
def make_thumbnails(service):
    if not os.path.exists("crashed"):
        {call}
"""
OWN_HOOK = """
import threading
threading.excepthook = lambda crash: zs3.LOG.error("own hook: %s", crash.exc_value)
"""


def with_extension(directory, call):
    (directory / "thumbnails.py").write_text(EXTENSION.format(call=call))
    flags = ACL, "--workers=2", "--extension=./thumbnails.py"
    return Server(*flags, data=directory / "data", prelude=CHANGED.format(OWN_HOOK))


def test_every_worker_reports_a_job_that_has_crashed(tmp_path):
    with with_extension(tmp_path, "fail()") as server, contextlib.ExitStack() as stack:
        server.wait_for_line("own hook: a bug")
        for _ in range(10):  # the worker with the fewest connections accepts the next
            s3 = stack.enter_context(contextlib.closing(server.client()))
            [problem] = json.loads(s3.request("GET", "/_zs3/status").ok().body)["problems"]
            assert "make_thumbnails has crashed" in problem


def test_the_crash_of_an_extensions_own_thread_is_no_problem(tmp_path):
    with with_extension(tmp_path, "threading.Thread(target=fail).start()") as server:
        server.wait_for_line("own hook: a bug")
        assert not problems(server)


# --- Each start of a thread, in turn ---


def eventually_put(server, bucket, key):
    """Upload as a client that retries does."""

    def is_stored():
        with contextlib.suppress(OSError), contextlib.closing(server.client(bucket)) as s3:
            return s3.put(key, bytes(300_000)).status == 200
        return server.process.poll() is not None

    wait_until(is_stored)


def wait_until_healthy(server):
    try:
        wait_until(lambda: not problems(server))
    except AssertionError:
        pytest.fail(problems(server))


def with_each_failure(tmp_path, flags, check, change="", **options):
    """Fail the first start of a thread, then the second, and so on, each in a new server."""
    for number in itertools.count(1):
        directory = tmp_path / str(number)
        shortage = short_of_threads(directory, [number], change=change)
        try:
            server = Server(ACL, *flags(number), **shortage, **options)
        except AssertionError as error:  # it has exited before it listened
            assert "cannot start" in str(error)
            continue
        with server:
            eventually_put(server, f"bucket-{number}", "k")
            if server.process.poll() is None:
                check(server, number)
                wait_until_healthy(server)
            else:
                assert server.process.returncode == 1 and server.wait_for_line("cannot start")
        if not (directory / "failures").exists():
            assert number > 5
            return


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.timeout(900)
@pytest.mark.parametrize("workers", [1, 2])
def test_whichever_thread_fails_to_start_all_jobs_do_their_work(tmp_path, receiver, workers):
    def flags(number):
        for bucket in target.data.glob("[!.]*"):  # the previous server's copies
            shutil.rmtree(bucket)
        (tmp_path / f"{number}/data/bucket-{number}").mkdir(parents=True)
        (tmp_path / f"{number}/data/bucket-{number}/copied-in").touch()  # only a resync sends it
        return [
            f"--workers={workers}",
            f"--mirror=http://{':'.join(ADMIN[1:])}@127.0.0.1:{target.port}",
            f"--events={receiver.url}",
            f"--evict=clips-{number}=1M",
        ]

    def check(server, number):
        with contextlib.closing(server.client(f"clips-{number}")) as s3:
            upload(s3, "early", 6)  # these clips are evicted, so they must have been sent by then
            wait_until(lambda: len([*target.data.glob(f"{s3.bucket}/early*")]) == 6)
            wait_until_caught_up(server)
            upload(s3, "late", 5)
            wait_until(lambda: len(s3.keys()) < 10)
        wait_until(lambda: {"k", "copied-in"} <= {*os.listdir(target.data / f"bucket-{number}")})
        wait_until(lambda: f"bucket-{number}" in str(receiver.records))

    with Server(ACL, "--workers=1", data=tmp_path / "target") as target:
        with_each_failure(tmp_path, flags, check, command="server")


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.timeout(900)
def test_whichever_thread_fails_to_start_a_node_serves_or_exits(tmp_path):
    def check(server, number):
        with contextlib.closing(server.client(f"bucket-{number}")) as s3:
            wait_until(lambda: len(s3.get("k").body) == 300_000)

    change = f"{QUICK_KEY}; {QUICK_FOUNDING}"
    with_each_failure(
        tmp_path, lambda number: [*distributed([]), f"--bucket=bucket-{number}"], check, change
    )
