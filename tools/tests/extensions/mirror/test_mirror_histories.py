"""Random histories of ordinary life, in which contents repeat, compared in both directions.

support/mirror_scenarios.py adds the disasters. It has unique contents, and seeks losses. Without
disasters, the result is exact: nothing is missing, nothing is extra, and no alarm is raised."""

import os
import random

import pytest

from support.mirror_scenarios import current, histories
from support.mirror_site import Site
from support.mirrors import ENABLED, tag

KEYS = "k", "k", "k", "other"
CONTENTS = b"same", b"same", b"same", b"same", b"also", b""
SEEDS = int(os.environ.get("ZS3_HISTORIES", "8"))


def contents_of(states):
    return [state[0] for state in states if state]


def is_subsequence(items, sequence):
    rest = iter(sequence)
    return all(item in rest for item in items)


class History:
    def __init__(self, site, seed):
        self.site = site
        self.random = random.Random(seed)
        self.steps = []
        self.is_online = True
        self.seen = {key: set() for key in KEYS}  # the IDs of the versions that must have a copy
        self.most_copies = dict.fromkeys(KEYS, 0)  # each write may send one version

    def choose_key(self, writes=True):
        key = self.random.choice(KEYS)
        self.most_copies[key] += writes
        self.steps.append(key)
        return key

    # --- Clients ---

    def upload(self):
        body = self.random.choice(CONTENTS)
        metadata = self.random.choice([{}, {}, {"x_amz_meta_n": "1"}])
        key = self.choose_key()
        self.steps.append((body, metadata))
        before = histories(self.site.top / "target").get(key, [])
        answer = self.site.here.put(key, body, **metadata).ok()
        if self.is_online and "x-amz-version-id" in answer.headers:
            after = histories(self.site.top / "target")[key]
            assert contents_of(after) == [*contents_of(before), body], self.steps

    def copy(self):
        self.site.here.copy(self.choose_key(writes=False), self.choose_key())

    def tag(self):
        tag(self.site.here, self.choose_key(writes=False), self.random.choice("xy"))

    def delete(self):
        self.site.here.delete(self.choose_key(writes=False)).ok()

    def delete_version(self):
        key = self.choose_key()
        page = self.site.here.on_bucket("GET", {"versions": "", "prefix": key}).ok()
        if ids := [node.findtext("VersionId") for node in page.xml if node.findtext("Key")]:
            position = self.random.choice([0, -1, -1])
            self.steps.append(position)
            self.site.here.on_key("DELETE", key, {"versionId": ids[position]}).ok()

    # --- The operator ---

    def go_offline(self):
        self.site.reject("ServiceUnavailable")
        self.is_online = False

    def restart(self):
        self.site.start()

    def enable_versioning(self):
        self.catch_up()
        self.site.here.on_bucket("PUT", "versioning", ENABLED).ok()
        self.site.there.on_bucket("PUT", "versioning", ENABLED).ok()

    def catch_up(self):
        site = self.site
        site.heal()
        self.is_online = True
        site.wait()
        assert site.problems() == "" and site.status()["mirror"]["caught_up"], self.steps
        assert current(site.top / "target") == current(site.data), self.steps
        copies = histories(site.top / "target")
        for key, states in histories(site.data).items():
            sent = contents_of(copies.get(key, ()))
            assert is_subsequence(contents_of(states), sent), (key, self.steps)
            page = site.here.on_bucket("GET", {"versions": "", "prefix": key}).ok()
            self.seen[key] |= set(page.texts("Version/VersionId")) - {"null"}
            assert len(self.seen[key]) <= len(sent) <= self.most_copies[key], (key, self.steps)

    def update_copy(self):
        """Repeat a restore into one directory, as a nightly job does."""
        self.catch_up()
        copy = self.site.top / "copy"
        assert self.site.restore(into=copy) == 0, (self.site.output, self.steps)
        if wanted := histories(self.site.top / "target"):  # an empty bucket removes nothing
            assert histories(copy) == wanted, self.steps

    def run(self, count):
        weights = {
            self.upload: 10, self.copy: 2, self.tag: 2, self.delete: 1, self.delete_version: 5,
            self.go_offline: 1, self.catch_up: 2, self.restart: 1, self.update_copy: 2,
        }  # fmt: skip
        steps = self.random.choices([*weights], weights.values(), k=count)
        steps.insert(self.random.choice([0, 0, count // 3, count]), self.enable_versioning)
        for step in [*steps, self.update_copy]:
            pause = self.random.choice([1, 1, 20, 20, 4000])
            self.site.clock.seconds += pause
            self.steps.append(f"{step.__name__} after {pause} s")
            step()


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize("seed", range(SEEDS))
def test_the_target_and_a_repeated_restore_equal_the_source(tmp_path, seed):
    with Site(tmp_path) as site:
        History(site, seed).run(40)
