"""What the mirror concludes from its queue, its receipts and its pairing."""

import contextlib

import pytest

import zs3
from support.peers import Lonely
from zs3 import ObjectInfo
from zs3_tools._remote.origins import latest_of
from zs3_tools._remote.remote_server import RemoteServer
from zs3_tools.extensions._mirror.changes import ANY_OBJECT, Change
from zs3_tools.extensions._mirror.evidence import TICK_SECONDS, Evidence, shows_change
from zs3_tools.extensions._mirror.gate import Cause, Copy
from zs3_tools.extensions._mirror.queues import Queues
from zs3_tools.extensions._mirror.records import Pairing, Receipt, digest
from zs3_tools.extensions._mirror.worker import open_sides

PLACE = ("bucket", "k")
PAIRED = 100  # when the source began to replicate
SENT = ObjectInfo("k", 1, "sent", 200)
COPY = ObjectInfo("k", 1, "copy of sent", 201)
RECEIPT = Receipt(digest(SENT.etag), digest(COPY.etag), SENT.modified, is_edit=False)


def other(date):
    return ObjectInfo("k", 1, "other", date)


@pytest.fixture
def evidence(store, tmp_path):
    """A function that returns what a source with certain records knows about the key."""

    def make(remote=COPY, receipt=RECEIPT, unqueued=None, is_backup=False, store=store):
        queues.state.set(unqueued=unqueued)
        sides.receipts.set(PLACE, receipt)
        pairing = Pairing("target", 1000 if is_backup else PAIRED, is_backup)
        return Evidence(sides._replace(pairing=pairing, store=store), PLACE, remote)

    with contextlib.closing(RemoteServer("http://never:used@127.0.0.1:1")) as client:
        options = {"data_dir": str(tmp_path), "fsync": False, "mirror": client}
        options |= {"mirror_max_rate": 0, "mirror_overwrite": False}
        settings = zs3.Settings({}, zs3.API, options=options)
        queues = Queues(settings)
        sides, _ = open_sides(store, settings, queues)
        yield make


def test_a_receipt_counts_only_while_both_objects_are_unchanged(evidence):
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
        # The queue was full for a while.
        ({"unqueued": (250, 300)}, [], other(300), Copy.GIVEN_UP),
        ({"unqueued": (250, 299)}, [], other(300), Copy.SENT),
        ({"unqueued": (310, 350)}, [], other(300), Copy.SENT),
        ({"unqueued": (250, 350), "receipt": None}, [], other(300), Copy.SENT),
    ],
)
def test_only_a_request_gives_up_the_targets_object(evidence, known, replaced, local, expected):
    requests = [Change(*PLACE, replaced=etag) for etag in replaced]
    assert evidence(**known).classify(requests, local, has_read_ahead=True) is expected


def test_a_full_queue_explains_no_edit_and_nothing_before_the_queue_is_read(evidence):
    known = evidence(unqueued=(250, 350))
    edited = ObjectInfo("k", 1, f"edited{zs3.NO_RECORD}", 300)
    assert known.classify([], edited, has_read_ahead=True) is Copy.SENT
    assert known.classify([], other(300), has_read_ahead=False) is Copy.SENT


def test_only_a_clients_overwrite_counts_as_a_clients_wish(evidence):
    overwrite = Change(*PLACE, replaced=SENT.etag)
    expiration = overwrite._replace(expired=True)
    assert evidence().cause([], SENT) is Cause.RESYNC
    creation = Change(*PLACE, began=300)
    assert evidence().cause([creation, overwrite], SENT) is Cause.CREATION
    assert evidence(other(301)).cause([creation], SENT) is Cause.CREATION
    assert evidence(other(301)).cause([creation, overwrite], SENT) is Cause.CLIENT
    assert evidence().cause([expiration], None) is Cause.EXPIRATION
    assert evidence().cause([expiration, overwrite], SENT) is Cause.CLIENT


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


def test_a_key_with_only_noncurrent_versions_has_no_current_state():
    assert latest_of([None, zs3.Version("k", SENT, is_latest=False)]) is None


def test_a_cluster_gives_up_only_what_it_has_sent(evidence, tmp_path):
    before_pairing = ObjectInfo("k", 1, COPY.etag, PAIRED - 1)
    with contextlib.closing(Lonely(tmp_path / "node", fsync=False).store) as node:
        for remote, receipt, expected in [
            (before_pairing, RECEIPT, Copy.GIVEN_UP),
            (COPY, None, Copy.GIVEN_UP),
            (before_pairing, None, Copy.UNKNOWN),
        ]:
            known = evidence(remote, receipt, store=node)
            assert known.classify([], other(300), has_read_ahead=True) is expected
