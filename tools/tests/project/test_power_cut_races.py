"""The model for power cuts allows what racing requests can leave behind, and nothing else."""

import pytest

from nas_check.comparison import UNDONE_READ, compare
from nas_check.model import (
    MARKER,
    NEVER,
    NULL,
    Change,
    Edit,
    Model,
    Version,
    View,
    Write,
    field_of,
    versioning_of,
)

PATH = "/bucket/key"
ENABLED = {versioning_of("bucket"): "Enabled"}


def version(note, version_id=NULL, **fields):
    return Version(version_id, md5="digest", etag="digest", note=note, **fields)


def write(value, start, end=NEVER, version_id=NULL, **fields):
    known_id = version_id if end < NEVER else None
    return Write(PATH, value, start=start, end=end, version_id=known_id, **fields)


def model_of(*changes, facts=()):
    model = Model()
    for change in [*(Change(fact, value, end=0) for fact, value in dict(facts).items()), *changes]:
        model.history_of(change).append(change)
    return model


def view_of(*versions, facts=()):
    return View(dict(facts), {PATH: list(versions)}, {})


def kinds(model, *versions, facts=()):
    return {problem.kind for problem in compare(model, view_of(*versions, facts=facts))}


@pytest.mark.parametrize("note", "abcd")
def test_only_a_write_that_no_acknowledged_write_has_followed_may_survive(note):
    times = {"a": (1, 2), "b": (3, 6), "c": (4, 5), "d": (7, NEVER)}
    model = model_of(*(write(version(name), *times[name]) for name in times))
    assert kinds(model, version(note)) == ({"unexpected version"} if note == "a" else set())


def test_an_object_may_vanish_only_if_a_deletion_can_have_come_last():
    upload = write(version("a"), 3, 4)
    assert kinds(model_of(upload, write(MARKER, 1))) == set()
    assert kinds(model_of(upload, write(None, 1, 2))) == {"lost version"}
    assert kinds(model_of(upload, write(version("b"), 5))) == {"lost version"}


def test_a_deleted_version_must_not_return():
    model = model_of(write(version("a"), 1, 2, "v1"), write(None, 3, 4, "v1"), facts=ENABLED)
    assert kinds(model, version("a", "v1"), facts=ENABLED) == {"unexpected version"}


@pytest.mark.parametrize(("start", "expected"), [(1.5, set()), (3, {"versions out of order"})])
def test_versions_may_change_places_only_if_their_requests_overlapped(start, expected):
    writes = write(version("a"), 1, 2, "v1"), write(version("b"), start, 4, "v2")
    found = version("a", "v1"), version("b", "v2")
    assert kinds(model_of(*writes, facts=ENABLED), *found, facts=ENABLED) == expected


def test_an_overwrite_must_not_inherit_an_earlier_acl():
    edit = Edit(field_of(PATH, NULL, "is_public"), True, start=3, end=4, path=PATH)
    model = model_of(write(version("a"), 1, 2), edit, write(version("b"), 5))
    assert kinds(model, version("a", is_public=True)) == kinds(model, version("b")) == set()
    assert kinds(model, version("b", is_public=True)) == {"unexpected version"}
    assert kinds(model, version("a")) == {"unexpected version"}


def test_an_upload_must_not_end_without_its_object():
    assert kinds(model_of(write(version("a"), 1, ends_upload=True))) == {"lost version"}


def test_a_write_that_only_a_read_has_shown_is_told_from_a_lost_write():
    model = model_of(write(version("a"), 1, 2), write(version("b"), 3, shown=4))
    assert kinds(model, version("b")) == set()
    assert kinds(model, version("a")) == {UNDONE_READ}
    assert kinds(model) == {"lost version"}


def test_an_unanswered_deletion_explains_no_marker_that_appears_after_a_check():
    model = model_of(write(MARKER, 1), facts=ENABLED).settled(view_of(facts=ENABLED))
    model.writes[PATH].append(write(version("a"), 5, 6, "v1"))
    assert kinds(model, version("a", "v1"), Version("m1"), facts=ENABLED) == {"unexpected version"}
