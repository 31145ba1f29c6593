"""The mirror and `zs3 restore` replace an object only on evidence that nothing is lost."""

import contextlib
import errno
import math
from collections import Counter
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

import zs3
from support.backups import files_in
from support.mirrors import Pair, restore
from support.stores import body_of, raises, stored
from tools.commands._restore import keys
from tools.commands._restore.destination import unless_changed
from tools.commands._restore.history import make_plan
from tools.commands._verify import files
from tools.commands._verify.repair import Repairer
from tools.extensions._mirror.backlog import Backlog, Lane
from tools.extensions._mirror.changes import ANY_OBJECT, DELETION, SETTING, TAGGING, Change
from tools.extensions._mirror.comparison import Comparison
from tools.extensions._mirror.configuration import (
    CONFIGURATION_PREFIX,
    OUT_OF_ORDER,
    Outcome,
    SavedSettings,
    may_grant,
)
from tools.extensions._mirror.evidence import TICK_SECONDS, Evidence, shows_change
from tools.extensions._mirror.gate import Cause, Copy, Verdict, decide
from tools.extensions._mirror.records import ACCEPTED, Receipt, Receipts, digest
from tools.extensions._mirror.sync import KeyJob
from tools.extensions._mirror.target import is_about_key
from tools.extensions._shared.origins import ORIGIN, latest_of, origin_of
from tools.extensions._shared.remote_server import RemoteError
from zs3 import ObjectInfo

PLACE = ("photos", "k")
PAIRED = 100  # when the source began to replicate
SENT = ObjectInfo("k", 1, "sent", 200)
COPY = ObjectInfo("k", 1, "copy of sent", 201)
RECEIPT = Receipt(digest(SENT.etag), digest(COPY.etag), SENT.modified, is_edit=False)


def other(date):
    return ObjectInfo("k", 1, "other", date)


def evidence(remote=COPY, receipt=RECEIPT, unqueued=None, is_cluster=False, is_backup=False):
    """Return what a source knows about the target's object."""
    sides = SimpleNamespace(
        receipts={PLACE: receipt},
        overwrites=False,
        store=SimpleNamespace(local_files=not is_cluster),
        queues=SimpleNamespace(state=SimpleNamespace(read=lambda: {"unqueued": unqueued})),
        pairing=SimpleNamespace(
            since=PAIRED, covers=lambda date: date >= PAIRED, is_from_backup=lambda _: is_backup
        ),
    )
    return Evidence(sides, PLACE, remote)


def test_a_receipt_counts_only_while_both_objects_are_unchanged():
    assert evidence().is_current(SENT)
    assert not evidence(remote=other(201)).is_current(SENT)
    assert not evidence(remote=SENT, receipt=None).is_current(SENT)
    assert not evidence().is_current(other(SENT.modified))
    assert not evidence().is_current(ObjectInfo("k", 1, SENT.etag, 300))


@pytest.mark.parametrize(
    ("known", "replaced", "local", "expected"),
    [
        # Clients have replaced the objects with these ETags.
        ({}, [SENT.etag, "later"], None, Copy.GIVEN_UP),
        ({"receipt": None}, [COPY.etag], None, Copy.GIVEN_UP),
        ({"receipt": None}, [ANY_OBJECT], None, Copy.GIVEN_UP),
        ({}, ["edited"], None, Copy.SENT),
        ({"unqueued": (250, 350)}, ["edited"], other(300), Copy.SENT),
        ({"remote": other(201)}, [SENT.etag], None, Copy.UNKNOWN),
        ({"remote": other(50), "receipt": None}, ["edited"], None, Copy.UNKNOWN),
        # No request explains the difference.
        ({}, [], None, Copy.UNKNOWN),
        ({}, [], other(150), Copy.UNKNOWN),
        ({}, [], other(200), Copy.UNKNOWN),
        ({}, [], other(300), Copy.SENT),
        ({"is_backup": True}, [], other(300), Copy.UNKNOWN),
        ({"receipt": None}, [], other(150), Copy.UNKNOWN),
        ({"receipt": None, "remote": other(50)}, [], other(300), Copy.UNKNOWN),
        ({"is_cluster": True}, [], other(300), Copy.GIVEN_UP),
        ({"is_cluster": True, "receipt": None}, [], other(300), Copy.GIVEN_UP),
        # The queue was full for a while.
        ({"unqueued": (250, 300)}, [], other(300), Copy.GIVEN_UP),
        ({"unqueued": (250, 299)}, [], other(300), Copy.SENT),
        ({"unqueued": (310, 350)}, [], other(300), Copy.SENT),
        ({"unqueued": (250, 350), "receipt": None}, [], other(300), Copy.SENT),
    ],
)
def test_only_a_request_gives_up_the_targets_object(known, replaced, local, expected):
    requests = [Change(*PLACE, replaced=etag) for etag in replaced]
    assert evidence(**known).classify(requests, local, has_read_ahead=True) is expected


def test_a_full_queue_explains_no_edit_and_nothing_before_the_queue_is_read():
    known = evidence(unqueued=(250, 350))
    known.changed = lambda local: local.modified
    edited = ObjectInfo("k", 1, f"edited{zs3.NO_RECORD}", 300)
    assert known.classify([], edited, has_read_ahead=True) is Copy.SENT
    assert known.classify([], other(300), has_read_ahead=False) is Copy.SENT


def test_only_a_clients_overwrite_counts_as_a_clients_wish():
    overwrite = Change(*PLACE, replaced=SENT.etag)
    expiration = overwrite._replace(expired=True)
    assert evidence().cause([], SENT) is Cause.RESYNC
    assert evidence().cause([Change(*PLACE), overwrite], SENT) is Cause.CREATION
    assert evidence().cause([expiration], None) is Cause.EXPIRATION
    assert evidence().cause([expiration, overwrite], SENT) is Cause.CLIENT


def test_deletions_wait_for_writes_and_for_what_a_resync_has_found():
    write = Change(*PLACE, name="queued", position=7)
    assert Lane([write]).first_write() == 7
    assert Lane([write._replace(name="")]).first_write() == 0
    assert Lane([write._replace(kind=TAGGING)]).first_write() == math.inf


def test_a_full_or_unreachable_target_is_no_error_about_one_key():
    assert is_about_key(RemoteError(414, "")) and is_about_key(RemoteError(400, "KeyTooLong"))
    assert not is_about_key(RemoteError(403, "QuotaExceeded")) and not is_about_key(OSError())


def test_a_restore_keeps_a_newer_object_and_sets_an_older_one_aside(tmp_path):
    with Pair(tmp_path) as pair:
        pair.there.on_bucket("PUT").ok()
        with contextlib.closing(zs3.FileStore(str(tmp_path / "first"))) as store:
            store.create_bucket("photos")
            for key, hours in ("older", -1), ("newer", 1):
                store.files.skipped_ns = hours * 3600 * 10**9
                store.put_object("photos", key, body_of(key.encode()), {}, zs3.NO_CONDITION)
                pair.there.put(key, b"backup").ok()
        for options, older in ([], b"older"), (["--overwrite"], b"backup"):
            assert restore(pair.line.url, tmp_path / "first", *options).returncode == 1
            assert (tmp_path / "first/photos/newer").read_bytes() == b"newer"
            assert (tmp_path / "first/photos/older").read_bytes() == older
    assert list(files_in(tmp_path / "first", ".replaced").values()) == [b"older"]


@pytest.mark.parametrize(
    ("receipt", "date", "expected"),
    [(RECEIPT, PAIRED - 1, Copy.GIVEN_UP), (None, PAIRED, Copy.GIVEN_UP), (None, 99, Copy.SENT)],
)
def test_a_cluster_gives_up_only_what_it_has_sent(receipt, date, expected):
    known = evidence(ObjectInfo("k", 1, COPY.etag, date), receipt, is_cluster=True)
    known.is_successor = lambda _: True
    assert known.classify([], other(300), has_read_ahead=True) is expected


def test_a_target_with_versions_needs_no_precautions():
    verdicts = {decide(cause, copy, keeps_versions=True) for cause in Cause for copy in Copy}
    assert verdicts == {Verdict.PASS, Verdict.LEAVE}


def test_a_deletion_needs_the_sources_disk_looks_for_a_race_and_drops_the_receipt():
    job = Mock()
    job.sides.settings.guard.side_effect = [zs3.S3Error("ServiceUnavailable"), None]
    with raises("ServiceUnavailable"):
        KeyJob.delete(job)
    job.target.delete.assert_not_called()
    KeyJob.delete(job)
    job._check_for_race.assert_called_once()
    job.sides.receipts.set.assert_called_once_with(job.turn.place, None)


@pytest.mark.parametrize(
    ("etag", "replaced", "date", "expected"),
    [
        ("new", "old", 0, True),
        ("old", "old", 0, False),
        ("old", "old", 200 - TICK_SECONDS, True),
        (f"edited{zs3.NO_RECORD}", "old", 0, False),
        (f"edited{zs3.NO_RECORD}", "", 0, True),
    ],
)
def test_a_change_before_a_crash_counts_only_if_the_object_shows_it(etag, replaced, date, expected):
    change = Change(*PLACE, began=200, replaced=replaced)
    assert shows_change(ObjectInfo("k", 1, etag, date), change) == expected


def test_mirror_overwrite_spares_a_newer_object_on_the_target():
    known = evidence()
    known.sides.overwrites = True
    assert known.overrules(SENT, None) and known.overrules(SENT, other(SENT.modified))
    assert not known.overrules(SENT, other(SENT.modified + 1))


def test_a_key_with_only_noncurrent_versions_has_no_current_state():
    assert latest_of([None, zs3.Version("k", SENT, is_latest=False)]) is None


@pytest.mark.parametrize(
    ("situation", "expected"),
    [
        ("never held", {"counted", "missed", "bucket lost"}),
        ("being sent", set()),
        ("just written", set()),
        ("just deleted", set()),
        ("sent", {"counted", "missed"}),
        ("sent by a cluster", {"counted", "missed"}),
        ("accepted now", {"counted", "bucket lost", "noted"}),
        ("accepted earlier", {"counted"}),
    ],
)
def test_an_object_that_only_the_target_has_is_missed_until_that_is_accepted(situation, expected):
    store, target, receipts = Mock(local_files=situation != "sent by a cluster"), Mock(), Mock()
    store.stat_object.return_value = situation == "just written"
    target.client.head.return_value = situation != "just deleted"
    job = Mock(
        lost_buckets=set(), _counts={"photos": Counter()}, _accepts=situation == "accepted now"
    )
    job._sides = store, None, target, None, receipts, None
    job._is_left.return_value = situation != "being sent"
    receipt = {"sent": RECEIPT, "accepted earlier": RECEIPT._replace(local=ACCEPTED)}.get(situation)
    results = {
        "missed": Comparison._count_missing(job, Mock(place=PLACE, receipt=receipt), COPY),
        "counted": job._counts["photos"],
        "bucket lost": job.lost_buckets,
        "noted": receipts.set.called,
    }
    assert set(filter(results.get, results)) == expected


@pytest.mark.parametrize(
    ("name", "outcome"), [("policy", Outcome.HELD), ("cors", Outcome.UNCHANGED)]
)
def test_only_a_setting_that_may_grant_access_waits_for_earlier_changes(name, outcome):
    saved = Mock(**{"_target.current.return_value": None})
    turn = Mock(place=PLACE, changes=[], may_delete=False)
    assert SavedSettings._save(saved, turn, CONFIGURATION_PREFIX + name, b"text") is outcome


@pytest.mark.parametrize(
    ("is_same", "is_marker", "overwrite_newer", "expected"),
    [
        (False, False, False, True),
        (False, False, True, False),
        (True, False, False, False),
        (True, True, False, True),
    ],
)
def test_half_a_second_makes_a_version_newer_unless_it_is_the_original(
    monkeypatch, is_same, is_marker, overwrite_newer, expected
):
    monkeypatch.setattr(keys, "is_same", lambda *_: is_same)
    job = Mock(local=[zs3.Version("k", other(200.5))])
    job.source.client.clock_offset = 0
    job.options.overwrite_newer = overwrite_newer
    assert keys.KeyJob._is_newer(job, zs3.Version("k", SENT, is_marker=is_marker)) == expected


def test_verify_reports_its_reads_and_takes_a_stale_file_handle_for_no_corruption():
    def chunks(*_):
        yield b"x"
        raise OSError(errno.ESTALE, "stale")

    info, sizes = ObjectInfo("k", 2, zs3.EMPTY_MD5, 0), []
    content = Mock(chunks=chunks, status=Mock(st_size=2))
    with pytest.raises(OSError, match="stale"):
        files.compare(files.Snapshot(content, files.Record(info, 0), info), sizes.append)
    assert sizes == [1]


def test_a_repair_needs_no_version_id_and_stops_reading_a_copy_that_is_too_long(tmp_path):
    (tmp_path / ".tmp").mkdir()
    target, sizes = Mock(download=Mock(return_value=[b"x"] * 3)), []
    repairer = Repairer(Mock(files=Mock(root=tmp_path)), target, None, sizes.append)
    file = files.StoredFile(*PLACE, "", "", PLACE)
    assert not repairer._try_copy(file, SENT, None, zs3.Version("k", COPY, "an ID"))
    assert sizes == [1] and "an ID" not in target.download.call_args.args


@pytest.mark.parametrize(("size", "headers"), [(0, {}), (1, {}), (0, {OUT_OF_ORDER: "true"})])
def test_removing_a_policy_or_block_public_access_may_grant_access(size, headers):
    saved = ObjectInfo("k", size, "etag", 0, headers)
    for name in zs3.POLICY, zs3.BLOCK:
        assert may_grant(CONFIGURATION_PREFIX + name, b"", saved) == bool(size or headers)
    assert not may_grant(f"{CONFIGURATION_PREFIX}cors", b"", saved)


def test_a_receipt_belongs_to_one_target_bucket_and_key(tmp_path):
    receipts = Receipts(str(tmp_path), "target")
    receipts.set(PLACE, RECEIPT)
    assert receipts.get(PLACE) == RECEIPT
    assert not receipts.get(("other", "k")) and not receipts.get(("photos", "other"))
    assert not Receipts(str(tmp_path), "other").get(PLACE)


def test_a_saved_policy_waits_until_earlier_deletions_have_arrived():
    backlog = Backlog()
    policy = "photos", f"{SETTING}policy"
    for change in Change(*PLACE, DELETION, name="1"), Change(*policy, name="2"):
        backlog.add(change)
        backlog.end(backlog.begin(backlog.ready.get_nowait()), Outcome.HELD)
    for place in PLACE, policy:
        backlog.wake_due(lambda _: True)
        assert backlog.ready.get_nowait() == place and backlog.ready.empty()
        backlog.end(backlog.begin(place), Outcome.SENT)


def test_a_restore_spares_an_object_that_a_client_has_just_uploaded_again(store):
    stored(store, b"same")
    condition = unless_changed(store.stat_object("bucket", "k"))
    condition.check(store.stat_object("bucket", "k"))
    store.files.skipped_ns = 60 * 10**9
    stored(store, b"same", **{"x-amz-meta-color": "red"})
    with pytest.raises(ValueError, match="a client wrote"):
        store.delete_object("bucket", "k", condition)


def test_a_clients_version_on_top_of_a_restored_version_is_a_conflict():
    headers = {ORIGIN: origin_of(zs3.Version("k", SENT))}
    restored = zs3.Version("k", ObjectInfo("k", 1, SENT.etag, SENT.modified, headers))
    remote = [zs3.Version("k", ObjectInfo("k", 1, "latest", 400))]
    assert not make_plan([restored], remote).is_conflict
    assert make_plan([restored, zs3.Version("k", other(300))], remote).is_conflict
