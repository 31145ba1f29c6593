"""An extension that is loaded but unused costs next to nothing.

Each test counts what the common operations cost, beside the bare server."""

import contextlib
import re
import shutil
import subprocess
from collections import Counter
from typing import NamedTuple

import pytest

from support.servers import ACL, CHANGED, NODE, Server, distributed, running_program
from zs3_tools.program.extensions import BUNDLED_EXTENSIONS

pytestmark = [pytest.mark.slow, pytest.mark.heavy_after_first]

ALL_OF_SERVER = "zs3 server"  # with the extensions that this command loads
SETUPS = [ALL_OF_SERVER, *BUNDLED_EXTENSIONS]
BATCH = [f"batch/{number}" for number in range(10)]
OPERATIONS = {
    "put": lambda s3: s3.put("folder/k", b"x"),
    "get": lambda s3: s3.get("folder/k"),
    "head": lambda s3: s3.head("folder/k"),
    "list": lambda s3: s3.list(prefix="empty/"),
    "copy": lambda s3: s3.copy("folder/k", "folder/copy"),
    "multipart": lambda s3: s3.multipart("folder/parts", [b"x"]),
    "delete": lambda s3: s3.delete("folder/k"),
    "batch": lambda s3: s3.delete_objects(BATCH),
}
ROUNDS = 4  # the cheapest round counts, because the first rounds create directories and fill caches
FLUSHES = ("fsync", "fdatasync", "syncfs")
# These calls depend on how threads take turns, and on Python's memory.
SCHEDULING = re.compile(
    r"futex|epoll|p?poll|recv|sched_|clock_|clone|exit|gettid|rseq|rt_sig|set_robust"
    r"|brk|m(un)?map|madvise|mprotect"
)
# With a clock that stands still, the caches that last a second never expire.
STOPPED_CLOCK = CHANGED.format("import time; time.monotonic = lambda now=time.monotonic(): now")


class Extra(NamedTuple):
    """Further system calls. No unused extension may add a flush or a commit."""

    setups: tuple[str, ...]
    calls: dict[str, int]
    reason: str


EXCEPTIONS = [
    Extra(
        ("watch", "events", ALL_OF_SERVER),
        {"put": 2, "copy": 2, "multipart": 2, "delete": 2, "batch": 2 * len(BATCH)},
        "Before and after each change, watch looks for listeners, which any process may serve.",
    ),
    Extra(
        ("minio-policies",),
        {"batch": 14},
        "Once for a batch of any size, it reads whether the bucket's keys lose their slashes.",
    ),
    Extra(
        ("tracing",),
        dict.fromkeys(OPERATIONS, 1) | {"multipart": 3},
        "It is never unused: it writes each request to the log.",
    ),
    Extra(
        ("aws",),
        {"put": 14, "copy": 22, "multipart": 20},
        "It is never unused: as in S3, each new object gets its bucket's current encryption.",
    ),
]

# An extension that shows how many entries a node's log has committed.
COMMITS = """import zs3
def respond(service, request):
    return zs3.Response(200, {}, b"%d" % service.store.cluster.log.applied.position)
zs3.API.own_routes["/_zs3/commits"] = lambda *_: None, respond
"""


@contextlib.contextmanager
def serving(setup, top, *arguments, **options):
    if setup == ALL_OF_SERVER:
        options["command"] = "server"
    elif setup:
        arguments = *arguments, f"--extension={setup}"
    with (
        Server(ACL, "--bucket=photos", *arguments, data=top / "data", **options) as server,
        contextlib.closing(server.client("photos")) as s3,
    ):
        yield server, s3


def rounds(s3):
    """Yield the name and the function of each operation, several times."""
    for _ in range(ROUNDS):
        for key in BATCH:
            s3.put(key).ok()
        yield from OPERATIONS.items()


def cheapest(samples):
    return {name: min(cost for each, cost in samples if each == name) for name in OPERATIONS}


def count_calls(setup, top):
    """Return the system calls and the flushes of each operation on a standalone server."""
    if not shutil.which("strace"):
        pytest.skip("strace is not installed")
    with serving(setup, top, "--workers=1", "--fsync", prelude=STOPPED_CLOCK) as (server, s3):
        command = ["strace", "-f", "-s50", f"-o{top}/trace", f"-p{server.process.pid}"]
        with running_program(command, stderr=subprocess.PIPE, text=True) as strace:
            if "attached" not in (line := strace.stderr.readline()):
                pytest.skip(f"strace cannot attach: {line}")
            for name, operation in rounds(s3):
                s3.unsigned("GET", f"/_zs3/health?begin={name}").ok()
                operation(s3).ok()
                s3.unsigned("GET", "/_zs3/health?end=1").ok()
    calls = []
    flushes = []
    trace = (top / "trace").read_text()
    # Leave out the threads that poll in the background.
    threads = "|".join(set(re.findall(r"^(\d+) +(?:sendto|fsync)", trace, re.MULTILINE)))
    for name, text in re.findall(r"begin=(\w+).*?200 OK(.*?)end=1", trace, re.DOTALL):
        found = re.findall(rf"^(?:{threads}) +(\w+)\(", text, re.MULTILINE)
        calls.append((name, sum(not SCHEDULING.match(call) for call in found)))
        flushes.append((name, sum(call in FLUSHES for call in found)))
    return Counter(cheapest(calls)), cheapest(flushes)


def count_commits(setup, top):
    """Return the commits of each operation. A single node has a log too."""
    (top / "commits.py").write_text(COMMITS)
    samples = []
    options = *distributed([]), f"--extension={top}/commits.py"
    with serving(setup, top, *options, prelude=NODE) as (_, s3):
        for name, operation in rounds(s3):
            before = int(s3.unsigned("GET", "/_zs3/commits").body)
            operation(s3).ok()
            samples.append((name, int(s3.unsigned("GET", "/_zs3/commits").body) - before))
    return cheapest(samples)


@pytest.fixture(scope="module")
def bare_calls(tmp_path_factory):
    calls, flushes = count_calls("", tmp_path_factory.mktemp("bare"))
    assert calls["get"] and flushes["put"] and not flushes["get"]
    return calls, flushes


@pytest.fixture(scope="module")
def bare_commits(tmp_path_factory):
    commits = count_commits("", tmp_path_factory.mktemp("bare"))
    assert commits["put"] == commits["batch"] == 1
    return commits


@pytest.mark.parametrize("setup", SETUPS)
def test_an_unused_extension_adds_no_system_calls_or_flushes(tmp_path, bare_calls, setup):
    calls, flushes = count_calls(setup, tmp_path)
    allowed = sum((Counter(row.calls) for row in EXCEPTIONS if setup in row.setups), Counter())
    unexpected = calls - bare_calls[0] - allowed
    assert not unexpected, str(unexpected)
    assert flushes == bare_calls[1]


# A node with cluster-tls does not start without a certificate.
@pytest.mark.parametrize("setup", [name for name in SETUPS if name != "cluster-tls"])
def test_an_unused_extension_adds_no_commits(tmp_path, bare_commits, setup):
    assert count_commits(setup, tmp_path) == bare_commits
