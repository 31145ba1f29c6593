"""With x-zs3-only-noncurrent, a deletion removes only noncurrent versions."""

import pytest

from support.versions import id_of, set_versioning, versions

GUARD = {"x-zs3-only-noncurrent": ""}


@pytest.mark.parametrize("state", ["Enabled", "Suspended"])
def test_current_versions_and_delete_markers_stay(s3, state):
    s3.put("first", b"null").ok()
    set_versioning(s3, "Enabled")
    old = id_of(s3.put("live", b"old"))
    hidden = id_of(s3.put("gone", b"hidden"))
    s3.put("first", b"later").ok()
    set_versioning(s3, state)
    current = id_of(s3.put("live", b"new")) or "null"
    marker = id_of(s3.delete("gone"))

    def erase(key, version):
        return s3.on_key("DELETE", key, {"versionId": version} if version else {}, headers=GUARD)

    assert [erase("live", current).status, erase("live", "").status] == [412, 412]
    assert erase("gone", marker).status == 404
    for key, version in ("live", old), ("gone", hidden), ("first", "null"):
        erase(key, version).ok()
    left = [(row.key, row.size) for row in versions(s3)]
    assert left == [("first", 5), ("gone", None), ("live", 3)]
