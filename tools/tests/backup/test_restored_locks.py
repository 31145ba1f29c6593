"""A restore gives each version its own Object Lock, and never weakens a lock."""

import itertools
from unittest.mock import Mock

import pytest

import zs3
from support.stores import stored
from tools.commands._restore.configuration import Configuration, is_stronger
from tools.extensions._mirror.configuration import locks_document
from tools.extensions._mirror.reserved_keys import LEGAL_HOLD, LOCK_NAME, RETENTION

# A retention -> who cannot delete the version, and in which year.
PROTECTION = {
    f"{mode} {end}-01-01T00:00:00.000Z": set(itertools.product(clients, range(2090, end)))
    for mode, clients in [("GOVERNANCE", ["writer"]), ("COMPLIANCE", ["writer", "admin"])]
    for end in (2091, 2092)
}


def test_a_retention_is_stronger_only_if_it_keeps_all_protection_and_adds_more():
    for new, old in itertools.product(PROTECTION, ["", *PROTECTION]):
        expected = PROTECTION[new] > PROTECTION.get(old, set())
        assert is_stronger(RETENTION, new, old) == expected, (new, old)


@pytest.mark.parametrize("has_other_etags", [False, True])
def test_versions_with_the_same_content_get_their_own_saved_locks(store, has_other_etags):
    first, *_, last = PROTECTION
    locks = [{RETENTION: first}, {}, {LEGAL_HOLD: "ON"}, {RETENTION: last, LEGAL_HOLD: "ON"}]
    store.versions.set_state("bucket", zs3.ENABLED)
    copies = []
    for number, lock in enumerate(locks):
        info = stored(store, b"same", **lock)
        etag = f"encrypted {number}" if has_other_etags else info.etag
        copies.append(zs3.Version("k", zs3.ObjectInfo("k", info.size, etag, 0), str(number)))
    stored(store, b"same", key="k2")
    store.change("bucket", "", LOCK_NAME, "enabled")
    configuration = Mock(_read_saved=lambda _: locks_document(store, "bucket", "k"))
    for expired in range(len(locks)):  # the target may have expired the oldest versions
        found = Configuration._saved_locks(configuration, copies[expired:])
        assert [found[copy.id] for copy in copies[expired:]] == locks[expired:]
    configuration._report.fail.assert_not_called()
