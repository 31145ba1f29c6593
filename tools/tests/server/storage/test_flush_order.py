"""The order of a real server's system calls, because a journal can hide a missing flush.

1. A file is flushed after its last change, and before it gets its name.
2. Before a response, the request's files, their directories and the way to them are flushed.
   A flush counts only if it began after the change.
3. Whatever else is unflushed at a response, or when a command ends, has a row in HARMLESS."""

import contextlib
import itertools
import os
import re
import subprocess

import pytest

from ports import reserve_port
from support.client import race
from support.servers import ACL, QUICK_KEY, distributed, program, run_zs3
from support.writes import NO_ATTRIBUTES, NO_FLUSHES, WRITES
from tools.tests.server.storage.careful_owner import prepare_directories, use_buckets
from tools.tests.server.storage.nas_disks import mount_as
from tools.tests.server.storage.strict_disk import unflushed_changes
from tools.tests.server.storage.traces import FILE_CHANGES, read_trace, trace, traced

pytestmark = pytest.mark.slow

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


def is_flushed(calls, path, after, before):
    return any(
        call.kind == "flush" and call.paths == [path]
        for call in calls
        if after.end < call.start and call.end < before.start
    )


def file_problems(calls, change, request):
    """Check the first rule for a change of a file."""
    path = change.paths[-1]
    own = [call for call in request if path in call.paths]
    renames = [call for call in own if call.kind == "rename" and call.start > change.end]
    if path.endswith(("/part-size", "!!")) or (TEMPORARY.search(path) and not renames):
        return  # a hint, or a file that never gets a name
    if change.kind in ("attribute", "date"):
        target = renames[0].paths[1] if renames else path
        is_mark = '"user.zs3"' not in change.text or target.endswith("/created")
        is_hint = is_mark and change.kind == "attribute"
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
                if change.kind in FILE_CHANGES:
                    problems += file_problems(calls, change, request)
                elif change.kind in ("rename", "link", "mkdir", "remove"):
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


# --- The third rule ---

# A pattern for "PATH: CHANGE" -> why a power failure may undo that change.
HARMLESS = {
    r"/\.(tmp|locks|usage)[/:]|/\.zs3-tmp": "these files are removed or rebuilt",
    r"attribute system\.posix.*, then renamed": "each disk with ACLs saves them with the rename",
    r"attribute user\.zs3\.|/created: attribute": "each start sets stamps and marks again",
    r"/\.versions/.*: attribute .*, then renamed": "a saved version's NAME is its file's name too",
    r"/\.versions/.*!!: date": "without this hint, the directory is listed",
    r"/\.uploads/(?!.*/00000:).*: (unlink|rmdir)": "the garbage of a finished upload",
    r"/(part-size|joined|seen-\d+|\d+\.claim): (create|link)|/part-size": "hints for parts",
    r"/\.meta/.*: (unlink|rmdir)": "a sidecar file that comes back matches no file",
    r"/data/[^/]+/.*: rmdir": "an empty directory is no object",
    r"/\.meta/\.as-s3": "the first bucket flushes .meta",
    r"/\.(events|mirror)/.*\.(state|lock):": "a queue's report and its file lock",
    r"/\.(events|mirror)/.*: .*rename": "the entry was flushed as unconfirmed",
    r"/\.plans/.*: unlink": "a batch's changes are sent again",
    r"/\.mirror/pairing": "the next start writes it again",
    r"/\.mirror/notes/\d.*: create": "a resync finds new keys; a test below has other changes",
    r"/\.index/records\.db": "a flushed entry is applied again; a test below checks that flush",
    r"/\.index/(anchor|spare)|/\.cas/(bad|filled):": "a node creates them again",
    r"/\.cas/.*\.tmp: (create|rename away)": "a start deletes a block's temporary name",
    r"\.blob: date": "after a start, each block gets the whole grace period",
}
HARMLESS_WITH_JOURNAL = {
    r": (mode|owner), then renamed": "the journal saves it with the rename",
    r"/\.uploads/.*: (attribute .*|date), then renamed": "the same, for a part that is in place",
}
WHOLE_SECONDS = """
def utime(path, times=None, *, ns=None, real=os.utime):
    options = {"ns": tuple(each - each % 10**9 for each in ns)} if ns else {}
    real(path, times, **options)
os.utime = utime
"""


def harmful(calls, existing=(), has_journal=False):
    pattern = "|".join(HARMLESS | (HARMLESS_WITH_JOURNAL if has_journal else {}))
    changes = unflushed_changes(calls, existing)
    return sorted(change for change in changes if not re.search(pattern, change))


def on_disk(kind, table):
    """Return source that makes a server take its disk for this type of file system."""
    with pytest.MonkeyPatch.context() as patch:
        mount_as(patch, kind, table)
    return f"patch_names(MOUNTINFO={str(table)!r})\n" + (WHOLE_SECONDS if kind == "ubifs" else "")


def use_everything(server):
    use_buckets(server)
    write_in_every_way(server)
    for words in ["add", "ana", "--bucket=plain"], ["disable", "ana"]:
        done = run_zs3("users", *words, f"--port={server.port}", ZS3_ACL=ACL.partition("=")[2])
        assert done.returncode == 0, done.stderr


@pytest.mark.heavy_after_first
@pytest.mark.parametrize(
    ("kind", "change"),
    [("ubifs", "del os.getxattr, os.setxattr, os.listxattr"), ("ubifs", ""), ("ext4", "")],
    ids=["UBIFS with sidecar files", "UBIFS", "ext4"],
)
def test_nothing_that_a_response_depends_on_changes_after_its_flush(folder, kind, change):
    prepare_directories(folder)
    (folder / ".mirror/notes").mkdir(parents=True)  # or the sender may do so during a response
    existing = [*folder.rglob("*")]
    offline = f"127.0.0.1:{reserve_port()}"  # so that the queues keep their entries
    flags = ["--workers=1", "--extension=object-lock,users,events,usage,mirror"]
    flags += ["--quota=plain=1GB", f"--events=http://{offline}", f"--mirror=http://a:b@{offline}"]
    calls = trace(folder, use_everything, on_disk(kind, folder.with_name("mounts")) + change, flags)
    assert any("/.mirror/notes/" in call.text for call in calls)
    assert harmful(calls, existing, has_journal=kind == "ext4") == []


def test_a_write_that_comes_before_the_sender_flushes_the_new_queue_directory(folder):
    def upload(server):
        with contextlib.closing(server.client("plain")) as s3:
            s3.put("new").ok()

    prepare_directories(folder)
    existing = [*folder.rglob("*")]
    without_sender = "patch_names(prepare=lambda *_: None)"
    flags = ["--workers=1", "--extension=mirror", f"--mirror=http://a:b@127.0.0.1:{reserve_port()}"]
    assert harmful(trace(folder, upload, without_sender, flags), existing) == []


def by_request(calls):
    """Return the calls of each request, with its response last. Leaves out the health check."""
    ends = [at for at, call in enumerate(calls, 1) if call.kind == "send"]
    return [calls[start:end] for start, end in itertools.pairwise(ends)]


def test_the_mirror_flushes_a_queue_entry_before_an_object_is_changed(folder):
    def change(server):
        with contextlib.closing(server.client("plain")) as s3:
            s3.put("secret", b"new").ok()
            s3.copy("secret", "foreign").ok()
            s3.delete("secret").ok()

    def is_object(call):
        return call.paths[-1].endswith(("/secret", "/foreign"))

    prepare_directories(folder)
    flags = "--workers=1", f"--mirror=http://a:b@127.0.0.1:{reserve_port()}"
    requests = by_request(trace(folder, change, flags=flags))
    assert len(requests) == 3
    for calls in requests:
        entry = next(c for c in calls if c.kind == "write" and "/.mirror/notes/" in c.text)
        changed = next(c for c in calls if c.kind in ("rename", "remove") and is_object(c))
        assert is_flushed(calls, entry.paths[0], entry, changed)
        assert is_flushed(calls, f"{folder}/.mirror/notes", entry, changed)


@pytest.mark.heavy
def test_a_node_flushes_its_blocks_and_then_its_log_before_a_response(folder):
    folder.mkdir()
    flags = "--extension=object-lock", *distributed([])
    calls = trace(folder, write_in_every_way, QUICK_KEY, flags)
    assert any(".blob" in call.text for call in calls)
    assert harmful(calls) == []
    for request in by_request(calls):
        blocks = [call for call in request if call.kind == "flush" and "/.cas/" in call.text]
        after = blocks[-1] if blocks else request[0]
        assert is_flushed(request, f"{folder}/.index/records.db-wal", after, request[-1])


@pytest.mark.heavy
def test_a_backup_and_a_restore_leave_nothing_unflushed(tmp_path):
    def run(*words):
        existing = [*top.rglob("*")]
        command = [*program(traced(top)), *map(str, words)]
        subprocess.run(command, check=True, capture_output=True)
        assert harmful([*read_trace(top)], existing) == []

    top = tmp_path / "disk"
    prepare_directories(top / "data")
    trace(top / "data", use_buckets)
    (top / "backups").mkdir()
    for _ in range(2):
        run("backup", top / "backups", f"--data-dir={top}/data")
    run("restore-backup", max(top.glob("backups/0*")), f"--data-dir={top}/restored")
