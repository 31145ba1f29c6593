"""What the mirror has recorded means the same after a restart, and no more than it did."""

import json
import os
import shutil

import pytest

import zs3
from zs3_tools._remote import reserved_keys
from zs3_tools._remote.origins import ORIGIN, origin_of, stored_origin
from zs3_tools.extensions._mirror import records
from zs3_tools.extensions._mirror.changes import ANY_OBJECT, DELETION, RESYNC, Change, parse_entry
from zs3_tools.extensions._mirror.records import (
    Pairing,
    Receipt,
    Receipts,
    digest,
    unconfirmed_place,
)


@pytest.mark.parametrize("is_confirmed", [True, False])
def test_the_queue_keeps_every_field_of_a_change(is_confirmed):
    change = Change(
        "photos",
        "k",
        DELETION,
        5.0,
        "id",
        "etag",
        True,
        "logs/a",
        "retention v1",
        "1",
        is_confirmed,
    )
    message = json.loads(json.dumps(change.message()))
    assert parse_entry(zs3.QueueEntry("1", message, is_confirmed)) == change


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ({}, {}),
        ({"kind": "creation"}, {"replaced": ""}),
        ({"began": 0.0}, {"began": 0.0, "kind": RESYNC}),
        ({"expired": '5.0 "etag"'}, {"expired": True, "replaced": "etag"}),
        ({"edit": ""}, {"replaced": zs3.NO_RECORD}),
        ({"is_edited": True}, {"replaced": zs3.NO_RECORD}),
        ({"key": ".zs3-mirror/configuration/policy"}, {"key": "./policy"}),
    ],
)
def test_a_change_that_version_1_8_has_queued_keeps_its_meaning(old, new):
    usual = {"bucket": "photos", "key": "k", "kind": "write", "began": 5.0, "version": ""}
    entry = zs3.QueueEntry("1", usual | {"expired": ""} | old, is_confirmed=True)
    assert parse_entry(entry) == Change(**usual, replaced=ANY_OBJECT, name="1")._replace(**new)


@pytest.fixture
def pairing(tmp_path):
    path = tmp_path / "original/pairing"
    Pairing("target", 1000.0).save(str(path))
    return path


def test_a_pairing_covers_only_its_own_target(pairing):
    assert Pairing.load(str(pairing), "target")[0] == ("target", 1000.0, False)
    other, _ = Pairing.load(str(pairing), "other")
    assert not other.covers(2000) and not other.is_backup


@pytest.mark.parametrize(
    "copy",
    [shutil.copy, shutil.copy2, os.link, lambda _, path: path.write_text("{")],
    ids=["copied", "copied with dates", "linked", "damaged"],
)
def test_a_pairing_that_is_not_the_original_marks_a_backup(pairing, tmp_path, copy):
    copy(pairing, tmp_path / "pairing")
    found, _ = Pairing.load(str(tmp_path / "pairing"), "target")
    assert found.is_from_backup(2000) and not found.covers(2000)


def test_a_key_that_only_resembles_a_reserved_key_belongs_to_a_client():
    settings = [reserved_keys.CONFIGURATION_PREFIX + name for name in reserved_keys.SAVED_NAMES]
    for key in reserved_keys.locks_key("k"), reserved_keys.unlisted_key("k"), *settings:
        similar = [f"{key}0", f"{key}/a", f"{key}\n", f"a/{key}", f"a{key[1:]}", key[:-1]]
        assert [*filter(reserved_keys.is_reserved, [key, *similar])] == [key]


@pytest.mark.parametrize("etag", ["etag", f"edited{zs3.NO_RECORD}"])
@pytest.mark.parametrize("date", [97, 98, 102, 103])
def test_an_object_counts_as_restored_only_until_it_is_copied_or_edited(etag, date):
    origin = origin_of(zs3.Version("k", zs3.ObjectInfo("k", 1, "etag", 100)))
    local = zs3.Version("k", zs3.ObjectInfo("k", 1, etag, date, {ORIGIN: origin}))
    assert stored_origin(local) == (origin if etag == "etag" and date in (98, 102) else "")


def test_a_receipt_belongs_to_one_target_bucket_and_key(tmp_path):
    receipt = Receipt(digest("local"), digest("remote"), 200, is_edit=False)
    (tmp_path / ".mirror").mkdir()
    receipts = Receipts(str(tmp_path), "target")
    receipts.set(("photos", "k"), receipt)
    assert receipts.get(("photos", "k")) == receipt
    assert not receipts.get(("other", "k")) and not receipts.get(("photos", "other"))
    assert not Receipts(str(tmp_path), "other").get(("photos", "k"))


def test_the_receipts_of_uploads_without_a_response_take_a_limited_space(tmp_path):
    (tmp_path / ".mirror").mkdir()
    receipts = Receipts(str(tmp_path), "target")
    receipt = Receipt(bytes(8), bytes(8), 0.0, False)
    places = [unconfirmed_place(("clips", str(number))) for number in range(1010)]
    for place in places:
        receipts.set(place, receipt)
        assert receipts.get(place) == receipt
    assert sum(receipts.get(place) == receipt for place in places) == 1000
    assert [path.stat().st_size for path in tmp_path.glob(".mirror/receipts/*")] == [40_000]


def test_confirmed_receipts_do_not_displace_each_other(tmp_path, monkeypatch):
    monkeypatch.setattr(records, "RECEIPT_FILES", 1)  # as full as with a million keys
    (tmp_path / ".mirror").mkdir()
    receipts = Receipts(str(tmp_path), "target")
    receipt = Receipt(bytes(8), bytes(8), 0.0, False)
    places = [("clips", str(number)) for number in range(records.MAX_UNCONFIRMED + 1)]
    for place in places:
        receipts.set(place, receipt)
    assert all(map(receipts.get, places))


def test_a_deleted_key_keeps_its_unconfirmed_receipt_only_while_it_is_being_sent(tmp_path):
    (tmp_path / ".mirror").mkdir()
    receipts = Receipts(str(tmp_path), "target")
    receipt = Receipt(bytes(8), bytes(8), records.DELETED, False)
    places = [unconfirmed_place(("clips", key)) for key in ("busy", "idle")]
    for place in places:
        receipts.set(place, receipt)
    receipts.drop_deleted(lambda: True, [("clips", "busy")])
    assert [receipts.get(place) for place in places] == [receipt, None]
