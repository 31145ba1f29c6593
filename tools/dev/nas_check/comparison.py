"""Decide whether the requests in a model can explain what clients see after a power cut."""

import itertools
import time
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import NamedTuple

from nas_check.model import (
    EDITABLE,
    MARKER,
    NEVER,
    NULL,
    Change,
    Model,
    Version,
    View,
    Write,
    bucket_of,
    survivors,
    versioning_of,
)

# Nothing that was acknowledged is lost in this kind of problem, so a setup may allow it.
UNDONE_READ = "a read showed an unacknowledged write that the cut undid"


class Problem(NamedTuple):
    kind: str
    text: str

    def __str__(self) -> str:
        return f"{self.kind}: {self.text}"


def unexplained(kind: str, subject: str, found: object, history: Iterable[Change]) -> Problem:
    lines = [f"{subject} is {found!r:.600}, but expected the result of:", *map(repr, history)]
    return Problem(kind, "\n    ".join(lines))


def compare_fact(fact: str, history: list[Change], found: object) -> Iterator[Problem]:
    history = [Change(fact, None, "the start", -NEVER, -1.0), *history]
    if not any(change.value == found for change in survivors(history)):
        yield unexplained("lost change", fact, found, history)


class ObjectComparison:
    """Explains one object's versions. Each version ID is a subject with its own history."""

    def __init__(self, model: Model, view: View, path: str, trusts_reads: bool = False) -> None:
        self.model = model
        self.path = path
        self.found = view.versions.get(path, [])
        self.writes = [replace(write) for write in model.writes.get(path, [])]
        for write in self.writes:
            if write.ends_upload and path not in view.uploads:  # the object must have come first
                write.end = min(write.end, time.monotonic())
            if trusts_reads:
                write.end = min(write.end, write.shown)
        self._assign_new_ids()
        self._assign_remaining_ids()

    def _statuses(self, write: Write) -> set[str | None]:
        """Return the states of the bucket's versioning that a write may have met."""
        history = self.model.facts.get(versioning_of(bucket_of(self.path)), [])
        history = [Change("", None, start=-NEVER, end=-1.0), *history]
        return {each.value for each in survivors(history, write.start) if each.start < write.end}

    def _assign_new_ids(self) -> None:
        """Give each version that no response has named to the earliest write that fits it."""
        named = {NULL, *(write.version_id for write in self.writes)}
        for version in reversed(self.found):
            for write in self.writes if version.id not in named else ():
                fits = write.version_id is None and write.value.note == version.note
                if fits and "Enabled" in self._statuses(write):
                    write.version_id = version.id
                    break

    def _assign_remaining_ids(self) -> None:
        for write in [each for each in self.writes if each.version_id is None]:
            statuses = self._statuses(write)
            if statuses == {"Enabled"}:
                write.version_id = f"unknown-{write.start}"
                continue
            write.version_id = NULL
            if write.value == MARKER and None in statuses:  # then it leaves no marker
                if "Suspended" in statuses:
                    self.writes.append(replace(write))
                write.value = None

    def _explains(self, write: Write, found: Version | None) -> bool:
        if not (write.value and found):
            return write.value is found
        edited = {name: getattr(found, name) for name in EDITABLE}
        if write.value._replace(id=found.id, **edited) != found:
            return False
        for name, value in edited.items():
            first = replace(write, value=getattr(write.value, name))
            history = [first, *self.model.edits_of(write, name)]
            if not found.is_marker and all(each.value != value for each in survivors(history)):
                return False
        return True

    def _origins(self, version_id: str, found: Version | None) -> list[Write]:
        """Return the writes that can have left this state of a version ID."""
        history = [Write(self.path, None, start=-NEVER, end=-1e9)]
        history += [write for write in self.writes if write.version_id == version_id]
        return [write for write in survivors(history) if self._explains(write, found)]

    def _problem(self, kind: str, version_id: str) -> Problem:
        edits = [
            edit
            for subject, history in self.model.edits.items()
            if f" {self.path}?" in subject
            for edit in history
        ]
        history = sorted([*self.writes, *edits], key=lambda change: change.start)
        problem = unexplained(kind, self.path, self.found, history)
        return problem._replace(text=f"version {version_id} of {problem.text}")

    def problems(self) -> Iterator[Problem]:
        origins: dict[str, list[Write]] = {}
        for version in self.found:
            if writes := self._origins(version.id, version):
                origins[version.id] = writes
            else:
                yield self._problem("unexpected version", version.id)
        listed = {version.id for version in self.found}
        for version_id in {str(write.version_id) for write in self.writes} - listed:
            if not self._origins(version_id, None):
                yield self._problem("lost version", version_id)
        for newer, older in itertools.combinations(origins, 2):
            if max(each.end for each in origins[newer]) < min(w.start for w in origins[older]):
                yield self._problem("versions out of order", newer)
                break


def compare(model: Model, view: View) -> list[Problem]:
    """Return what the requests don't explain."""
    problems: list[Problem] = []
    for fact in sorted({*model.facts, *view.facts}):
        problems += compare_fact(fact, model.facts.get(fact, []), view.facts.get(fact))
    for path in sorted({*model.writes, *view.versions}):
        comparison = ObjectComparison(model, view, path)
        found = [*comparison.problems()]
        if not found and any(write.shown < write.end for write in comparison.writes):
            stricter = ObjectComparison(model, view, path, trusts_reads=True)
            found = [Problem(UNDONE_READ, text) for _, text in stricter.problems()][:1]
        problems += found
    return problems
