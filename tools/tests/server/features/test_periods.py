"""A version is kept for the whole period that its bucket's configuration names."""

import pytest

import zs3
from support.guards import request_by
from support.stores import stored
from zs3_tools._minio.migration.locks import LOCK_MODE, OBJECT_LOCK, lock_configuration


@pytest.mark.parametrize(("unit", "days"), [("Days", 2), ("Years", 2 * 366)])
def test_an_imported_default_retention_lasts_for_its_days_or_years(store, extension, unit, days):
    rule = zs3.xml(DefaultRetention=zs3.xml(Mode="COMPLIANCE", **{unit: 2}))
    original = zs3.xml(ObjectLockConfiguration=zs3.xml(Rule=rule))
    store.change("bucket", "", OBJECT_LOCK, lock_configuration(original.encode()))
    store.files.now = lambda: 1000 * 10**9
    headers = {}
    extension("object_lock")["add_default"](store, request_by("writer"), headers)
    assert headers == {LOCK_MODE: f"COMPLIANCE {zs3.iso_date(1000 + days * zs3.DAY_SECONDS)}"}


def test_a_version_is_noncurrent_since_its_replacement(store):
    store.versions.set_state("bucket", zs3.ENABLED)
    replaced_at = int(stored(store, b"old").modified) + 30 * zs3.DAY_SECONDS
    store.files.now = lambda: replaced_at * 10**9
    stored(store, b"new")
    _, old = store.versions.scan("bucket", "", "", "", "")
    assert old.since == replaced_at
