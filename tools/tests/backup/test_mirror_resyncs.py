"""What the mirror may leave to a resync, what a resync changes, and when it counts as complete."""

import contextlib
import itertools

import pytest

import zs3
from support.stores import stored
from tools.extensions._mirror.changes import DELETION, RESYNC, TAGGING, WRITE, Change, Outcome
from tools.extensions._mirror.comparison import Comparison
from tools.extensions._mirror.evidence import Evidence
from tools.extensions._mirror.queues import Queues
from tools.extensions._mirror.replicator import Replicator
from tools.extensions._mirror.resync import RoutineResyncs
from tools.extensions._mirror.worker import MAX_REJECTED, Worker
from tools.extensions._shared.remote_server import RemoteError, RemoteServer

PLACE = ("bucket", "k")


@pytest.fixture(scope="module")
def client():
    with zs3.start(acl="admin:ROOT:secret", bucket="bucket") as server:
        url = server.url.replace("//", "//ROOT:secret@")
        with contextlib.closing(RemoteServer(url)) as client:
            yield client


@pytest.fixture
def worker(store, tmp_path, client):
    options = {
        "data_dir": str(tmp_path),
        "fsync": False,
        "mirror": client,
        "mirror_max_rate": 0,
        "mirror_overwrite": False,
        "mirror_configuration": False,
    }
    settings = zs3.Settings({}, options=options)
    return Worker(store, settings, Queues(settings), RoutineResyncs())


def comparison_of(worker):
    return Comparison(worker._sides, worker._backlog, checks_tags=False, accepts=False)


def turn_for(worker, *changes):
    for change in changes:
        worker._backlog.add(change)
    return worker._backlog.begin(PLACE)


def test_a_full_backlog_drops_only_what_a_resync_would_find_again(worker):
    write = Change(*PLACE, WRITE, name="1")
    uploads = [write, Change(*PLACE, RESYNC)]
    others = [write._replace(kind=kind) for kind in (DELETION, TAGGING)]
    others.append(write._replace(copied_from="bucket/original"))
    for change, is_full in itertools.product(uploads + others, [False, True]):
        worker._backlog.rejected["bucket"] = MAX_REJECTED if is_full else MAX_REJECTED - 1
        turn = turn_for(worker, write, change)
        outcome = worker._reject(turn, RemoteError(403, "AccessDenied"), 0)
        assert outcome is (Outcome.DROPPED if is_full and change in uploads else Outcome.FAILED)
        worker._backlog.end(turn, Outcome.SENT)


@pytest.mark.parametrize(
    ("field", "value"),
    [("errors", {"bucket": "denied"}), ("rejected", 1), ("doubts", -1), ("began", 20)],
)
def test_any_single_doubt_makes_a_resync_incomplete(worker, field, value):
    resyncs = worker._resyncs
    assert not resyncs.is_complete()
    resyncs._dropped = {"bucket": 10, "other": 20}
    resyncs._last = comparison_of(worker)
    assert resyncs.is_complete()
    setattr(resyncs._last, field, value)
    assert not resyncs.is_complete()


def test_a_deletion_waits_for_a_comparison_after_each_earlier_unqueued_write(worker):
    for queued, compared in itertools.product(range(1, 8), repeat=2):
        worker._resyncs._compared = {"bucket": compared, "": 100}
        deletion = Change(*PLACE, DELETION, name=f"{queued * 10**9}-1")
        expected = all(written < compared for written in (3, 4, 5) if written <= queued)
        assert worker._resyncs.has_covered(deletion, [3, 5]) == expected, (queued, compared)


def test_a_difference_is_reported_until_a_turn_settles_it(worker):
    findings = worker._resyncs.findings
    settled = Outcome.SENT, Outcome.UNCHANGED, Outcome.DROPPED
    for outcome in Outcome:
        for each in Outcome.DIFFERENT, outcome:
            findings.end_turn(turn_for(worker, Change(*PLACE, name="1")), each)
        assert findings.different() == ([] if outcome in settled else [PLACE]), outcome


def test_a_comparison_notices_every_difference_that_listings_show(worker):
    states = [zs3.Version("k", zs3.ObjectInfo("k", 1, etag, 100)) for etag in "ab"]
    states.append(states[0]._replace(is_marker=True))
    for local, remote in itertools.product(states, repeat=2):
        worker._sides.receipts.set(PLACE, None)
        evidence = Evidence(worker._sides, PLACE, remote.info)
        assert comparison_of(worker)._may_differ(evidence, local, remote) == (local != remote)


@pytest.mark.parametrize("color", ["old", "new"])
def test_a_resync_adds_tags_but_changes_none_of_the_targets_tags(worker, store, client, color):
    sides = worker._sides
    sides = sides._replace(pairing=sides.pairing._replace(since=1.0))
    headers = {zs3.TAGS: "both=target&target=1", "x-amz-meta-color": "old"}
    client.request("PUT", *PLACE, headers=headers, body=b"same")
    store.files.skipped_ns = 86_400 * 10**9
    stored(store, b"same", **{zs3.TAGS: "both=source&source=1", "x-amz-meta-color": color})
    Replicator(sides).replicate(turn_for(worker, Change(*PLACE, RESYNC)))
    assert client.head(*PLACE).headers["x-amz-meta-color"] == color
    assert client.get_tags(*PLACE) == {"both": "target", "source": "1", "target": "1"}
