"""Concurrent requests for one key have the effect of some order of them, with each store."""

import contextlib
import functools
import itertools
import random
from collections.abc import Sequence
from typing import NamedTuple

import pytest

from support.client import Answer, Client, race
from support.marks import quick_on_cluster, seeds
from support.versions import Row, delete, delete_versions, set_versioning, versions

CLIENTS = 3
ROUNDS_PER_STATE = 6
STATES = ("", "Suspended", "Enabled", "Suspended", "Enabled")
ACTIONS = ("put", "put", "delete", "batch delete", "erase", "batch erase", "read")


class Step(NamedTuple):
    """A request. `value` is the size to put, the version ID to erase or read, or a new state."""

    action: str
    value: int | str


class Model(NamedTuple):
    """A bucket's versioning state, and the ID and size of each version of `k`, newest first."""

    state: str = ""
    history: tuple[tuple[str, int | None], ...] = ()

    def without(self, version: int | str) -> Model:
        return self._replace(history=tuple(row for row in self.history if row[0] != version))

    def after(self, step: Step, answer: Answer) -> Model | None:
        """Return the next state, or None if a request in this state could not get this answer."""
        if step.action == "switch":
            return self._replace(state=step.value)
        if step.action == "read":
            size = len(answer.body) if answer.status == 200 else None
            return self if size == dict(self.history).get(step.value) else None
        if "erase" in step.action:
            return self.without(step.value)
        version = new_id(step, answer)
        if (version == "null") == (self.state == "Enabled"):
            return None
        older = self.without(version)
        if step.action != "put" and not self.state:
            return older
        newest = version, step.value if step.action == "put" else None
        return older._replace(history=(newest, *older.history))

    def rows(self) -> list[Row]:
        return [Row("k", name, at == 0, size) for at, (name, size) in enumerate(self.history)]


def new_id(step: Step, answer: Answer) -> str:
    if step.action == "batch delete":
        return answer.text("Deleted/DeleteMarkerVersionId") or "null"
    return answer.headers.get("x-amz-version-id", "null")


def send(s3: Client, steps: Sequence[Step], number: int) -> Answer | None:
    action, value = steps[number]
    port = s3.ports[number % len(s3.ports)]
    with contextlib.closing(Client([port], s3.bucket)) as client:
        if action == "switch":
            return set_versioning(client, value)
        if action == "read":
            answer = client.get("k", {"versionId": value})
            assert answer.status in (200, 404, 405)
            return answer
        if action.startswith("batch"):
            answer = delete_versions(client, [("k", value if "erase" in action else None)])
            assert answer.texts("Deleted/Key") == ["k"]
            return answer
        if action == "put":
            return client.put("k", b"x" * value).ok()
        return (delete(client, "k", value) if action == "erase" else client.delete("k")).ok()


def possible_results(model: Model, answered: list[tuple[Step, Answer]]) -> set[Model]:
    results = set()
    for order in itertools.permutations(answered):
        result = model
        for step, answer in order:
            result = result and result.after(step, answer)
        results.add(result)
    return results - {None}


@quick_on_cluster
@pytest.mark.parametrize("seed", seeds(5))
def test_concurrent_requests_have_the_results_of_the_model_in_some_order(s3: Client, seed: int):
    dice = random.Random(seed)
    sizes = itertools.count(1)  # a size identifies its upload
    model = Model()
    for state, _ in itertools.product(STATES, range(ROUNDS_PER_STATE)):
        steps = [Step("switch", state)] if state != model.state else []
        while len(steps) < CLIENTS:
            action = dice.choice(ACTIONS)
            version = dice.choice(["null", *(name for name, _ in model.history[:2])])
            steps.append(Step(action, next(sizes) if action == "put" else version))
        answers = race(CLIENTS, functools.partial(send, s3, steps))
        results = possible_results(model, list(zip(steps, answers, strict=True)))
        listed = versions(s3)
        matches = [result for result in results if result.rows() == listed]
        assert matches, (model, steps, listed)
        model = matches[0]
        current = s3.get("k")
        size = len(current.body) if current.status == 200 else None
        assert size == (listed[0].size if listed else None)
