"""The order of a real server's system calls, because a journal can hide a missing flush.

1. A file is flushed after its last change, and before it gets its name.
2. Before a response, the request's files, their directories and the way to them are flushed.
   A flush counts only if it began after the change."""

import contextlib
import os
import re
import shutil
import subprocess
from typing import NamedTuple

import pytest

from support.client import race
from support.servers import ACL, CHANGED, Server
from support.writes import NO_ATTRIBUTES, NO_FLUSHES, WRITES

pytestmark = pytest.mark.slow

# The kinds of system calls, with their names on all architectures.
KINDS = {
    "flush": "fsync",
    "write": "write|pwrite64|copy_file_range|ftruncate",
    "attribute": "[fl]?setxattr",
    "rename": "rename|renameat2?",
    "link": "link|linkat",
    "mkdir": "mkdir|mkdirat",
    "remove": "unlink|unlinkat|rmdir",
    "send": "sendto|sendmsg",
}
TEMPORARY = re.compile(r"/\.(tmp|locks)(/|$)|/\.zs3-tmp")
# A file whose return would change nothing: it belongs to a deleted object, bucket or upload.
GARBAGE = re.compile(r"/\.meta(/|$)|/\.uploads/(?!.*/00000$)")
# Makes other requests arrive while the parent of a new directory is being flushed.
SLOW_PARENTS = """
import time
def slow_flush(file, flush=os.fsync):
    if os.path.isdir(file):
        time.sleep(0.2 if any(entry.is_dir() for entry in [*os.scandir(file)]) else 0)
    flush(file)
    time.sleep(0.01)
os.fsync = slow_flush
"""


class Call(NamedTuple):
    """A successful system call. `start` and `end` are line numbers of the trace."""

    thread: str
    kind: str
    paths: list[str]
    text: str
    start: int
    end: int


def parse_trace(lines, data):
    unfinished = {}
    for end, line in enumerate(lines):
        thread, rest = line.split(maxsplit=1)
        if rest.endswith("<unfinished ...>"):
            unfinished[thread] = end, rest
            continue
        start, text = unfinished.pop(thread, (end, ""))
        text += rest
        paths = re.findall(f'["<]({re.escape(str(data))}[^">]*)', text)
        is_relevant = (paths or '"HTTP/1.1 2' in text) and re.search(r" = \d+$", text)
        for kind, names in KINDS.items():
            if is_relevant and re.match(rf"({names})\(", text):
                yield Call(thread, kind, [*map(os.path.normpath, paths)], text, start, end)


def trace(data, work, change=""):
    """Run work(server), and return the server's calls in the order in which they ended."""
    log = data.with_name("trace")
    names = "|".join(KINDS.values())
    strace = ["strace", "-Dfy", "--seccomp-bpf", f"--trace=/^({names})$", f"--output={log}"]
    if not shutil.which("strace") or subprocess.run(["strace", "true"], check=False).returncode:
        pytest.skip("needs strace, and the permission to use it")
    prelude = f"""
import os
if "IS_TRACED" not in os.environ:
    os.execvpe("strace", {strace!r} + sys.orig_argv, os.environ | {{"IS_TRACED": "1"}})
{CHANGED.format(change)}"""
    flags = ACL, "--fsync", "--workers=2", "--extension=object-lock"
    with Server(*flags, data=data, prelude=prelude) as server:
        work(server)
    return [*parse_trace(log.read_text().splitlines(), data)]


def is_flushed(calls, path, after, before):
    return any(
        call.kind == "flush" and call.paths == [path]
        for call in calls
        if after.end < call.start and call.end < before.start
    )


def file_problems(calls, change, request):
    """Check the first rule for a write or an attribute."""
    path = change.paths[-1]
    own = [call for call in request if path in call.paths]
    renames = [call for call in own if call.kind == "rename" and call.start > change.end]
    if path.endswith("/part-size") or (TEMPORARY.search(path) and not renames):
        return  # a hint, or a file that never gets a name
    if change.kind == "attribute":
        target = renames[0].paths[1] if renames else path
        is_hint = '"user.zs3"' not in change.text or target.endswith("/created")
        is_old_version = "/.versions/" in target and any(call.kind == "link" for call in own)
        is_stub = "/.uploads/" in target and any("/joined>" in call.text for call in request)
        if is_hint or is_old_version or is_stub:  # see test_power_failures.py for the last two
            return
    if not is_flushed(calls, path, change, [*renames, request[-1]][0]):
        yield f"unflushed files: {change.text}"


def directory_problems(calls, change, request, data):
    """Check the second rule for a name that appears or disappears."""
    path = change.paths[-1]
    if TEMPORARY.search(path):
        return
    needed = {path: change}
    if change.kind == "remove":
        is_directory = "rmdir" in change.text or "AT_REMOVEDIR" in change.text
        if GARBAGE.search(path) or (is_directory and os.path.dirname(path) != str(data)):
            return
    else:
        for call in calls:
            is_earlier = call.kind == "mkdir" and call.start < change.end
            if is_earlier and path.startswith(f"{call.paths[0]}/") and call.paths != [str(data)]:
                needed[call.paths[0]] = call
    for name, call in needed.items():
        if not is_flushed(calls, os.path.dirname(name), call, request[-1]):
            yield f"unflushed directories: {call.text}"


def find_problems(calls, data):
    requests = {}  # each thread's calls since its last response
    problems = []
    first = next(at for at, call in enumerate(calls) if call.kind == "send")  # the health check
    for call in calls[first:]:
        requests.setdefault(call.thread, []).append(call)
        if call.kind == "send":
            request = requests.pop(call.thread)
            for change in request:
                if change.kind in ("write", "attribute"):
                    problems += file_problems(calls, change, request)
                elif change.kind not in ("flush", "send"):
                    problems += directory_problems(calls, change, request, data)
    for request in requests.values():  # the checks above must not have missed a write
        renames = [call for call in request if call.kind == "rename"]
        assert all(TEMPORARY.search(call.paths[1]) for call in renames), renames
    assert any(call.kind == "rename" for call in calls[first:])
    return problems


def write_in_every_way(server):
    for number, prepare in enumerate(WRITES.values()):
        with contextlib.closing(server.client(f"bucket-{number}")) as s3:
            prepare(s3)().ok()


def write_concurrently(server):
    def put(number):
        with contextlib.closing(server.client("bucket")) as s3:
            for directory in ("new", "a/b/c", "encoded/"):
                s3.put(f"{directory}/{number}", b"content").ok()

    with contextlib.closing(server.client("bucket")) as s3:
        s3.on_bucket("PUT").ok()
    race(8, put)


@pytest.mark.heavy
@pytest.mark.parametrize("change", ["", NO_ATTRIBUTES], ids=["attributes", "sidecar files"])
def test_every_kind_of_write_is_flushed_in_order(folder, change):
    # There is one request at a time, but a copy has a second thread.
    calls = [call._replace(thread="") for call in trace(folder, write_in_every_way, change)]
    assert find_problems(calls, folder) == []


def test_a_write_waits_for_the_flush_of_a_directory_that_another_request_created(folder):
    assert find_problems(trace(folder, write_concurrently, SLOW_PARENTS), folder) == []


def test_a_missing_flush_is_noticed(folder):
    problems = find_problems(trace(folder, write_concurrently, NO_FLUSHES), folder)
    kinds = {problem.partition(":")[0] for problem in problems}
    assert kinds == {"unflushed files", "unflushed directories"}
