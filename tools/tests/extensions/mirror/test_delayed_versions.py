"""A version that can arrive later arrives in order and once. Any other version is reported."""

import os
import random
import re

import pytest

from support.mirrors import error, history
from tools.tests.extensions.mirror.portals import PAGES
from tools.tests.extensions.mirror.providers import without_entries

LIMITS = {
    "proxy": PAGES["403-html"]._replace(status=413),
    "quota": error(413, "EntityTooLarge", "Upload exceeds quota."),
    "full": error(403, "QuotaExceeded"),
    "line": error(400, "BadDigest"),
}
SEEDS = int(os.environ.get("ZS3_HISTORIES", "4"))


def is_caught_up(site):
    return site.status()["mirror"]["caught_up"]


@pytest.mark.parametrize("limit", LIMITS)
def test_a_version_waits_until_a_limit_is_raised(site, portal, limit):
    site.enable_versioning()
    portal.replace(LIMITS[limit], lambda asked: asked.body == b"large")
    for body in b"1", b"large", None:
        site.put(k=body)
    site.start()
    assert history(site.there, "k") == [b"1"] and "could not send" in site.problems()
    portal.heal()
    site.wait(61)
    assert history(site.there, "k") == [b"1", b"large", None] and is_caught_up(site)


def test_a_resync_continues_a_history_between_two_delete_markers(site, portal):
    bodies = [b"1", None, b"large", None]
    site.start(mirror="")
    site.enable_versioning()
    for body in bodies:
        site.put(k=body)
    portal.replace(LIMITS["proxy"], lambda asked: asked.body == b"large")
    site.start()
    site.start()
    assert history(site.there, "k") == bodies[:2] and not is_caught_up(site)
    portal.heal()
    site.start()
    assert history(site.there, "k") == bodies and is_caught_up(site)


@pytest.mark.parametrize("remedy", ["deletion", "acceptance"])
@pytest.mark.parametrize("code", ["EntityTooLarge", "InvalidArgument", "MetadataTooLarge"])
def test_a_version_that_never_fits_stays_in_the_status(site, portal, code, remedy):
    site.enable_versioning()
    portal.replace(error(400, code), lambda asked: asked.body == b"refused")
    version = site.here.put("k", b"refused").ok().headers["x-amz-version-id"]
    site.put(k=b"latest")
    site.start()
    site.wait()
    assert history(site.there, "k") == [b"latest"] and not is_caught_up(site)
    assert f"the version {version} of 'photos/k'" in site.problems() and code in site.problems()
    if remedy == "deletion":
        site.here.on_key("DELETE", "k", {"versionId": version}).ok()
    else:
        site.start(mirror_overwrite=True)
    site.wait()
    assert site.problems() == "" and is_caught_up(site)


def test_a_skipped_version_arrives_if_no_later_version_has_overtaken_it(site, portal):
    site.enable_versioning()
    site.put(k=b"1")
    portal.replace(error(400, "InvalidArgument"), lambda asked: asked.body)
    site.put(k=b"2")
    site.put(k=b"3")
    portal.heal()
    site.wait(61)
    assert history(site.there, "k") == [b"1", b"2", b"3"] and site.problems() == ""


def with_early_dates(answered):
    body = re.sub(rb"<LastModified>\d{4}", b"<LastModified>2020", answered.body)
    return answered._replace(body=body)


class Faults:
    """Rejects some writes, and loses the responses to others."""

    def __init__(self, portal, generator, edit):
        self.portal = portal
        self.random = generator
        self.edit = edit
        self.rate = 0.0
        self.is_down = False

    def answer(self, asked):
        if self.is_down:
            return error(503, "SlowDown")
        is_write = asked.method in ("PUT", "DELETE") and asked.target.startswith("/photos/k")
        if not (is_write and self.random.random() < self.rate):
            return self.edit(self.portal.forward(asked))
        if self.random.random() < 0.5:
            return self.random.choice([*LIMITS.values()])
        self.portal.forward(asked)
        self.is_down = self.random.random() < 0.5  # so only a later turn can find out
        return error(504, "GatewayTimeout")


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.parametrize(
    "edit",
    [without_entries, with_early_dates, lambda answered: answered],
    ids=["hidden", "early", "listed"],
)
def test_each_history_arrives_in_order_and_exactly_once(site, portal, edit, seed):
    generator = random.Random(seed)
    faults = Faults(portal, generator, edit)
    portal.answer = faults.answer
    site.enable_versioning()
    model = {"k1": [], "k2": []}
    for _ in range(40):
        faults.rate = generator.choice([0, 0.5, 1])
        faults.is_down = generator.random() < 0.2
        key = generator.choice([*model])
        body = generator.choice([b"same", b"same", b"other", None] if model[key] else [b"same"])
        model[key].append(body)
        site.put(**{key: body})
        site.clock.seconds += generator.choice([-19, -19, 0, 61])
        if generator.random() < 0.25:
            site.start()
        for key, bodies in model.items():
            arrived = history(site.there, key)
            assert arrived == bodies[: len(arrived)]
    faults.rate, faults.is_down = 0, False
    site.wait()
    site.wait()
    assert {key: history(site.there, key) for key in model} == model
    assert site.problems() == "" and is_caught_up(site)


def test_a_version_whose_response_was_lost_is_not_sent_again(site, portal):
    def answer(asked):
        answered = without_entries(portal.forward(asked))  # so only the receipt can tell
        if asked.body == b"2" and not lost:
            lost.append(asked)
            return error(504, "GatewayTimeout")
        return answered

    lost = []
    site.enable_versioning()
    site.put(k=b"1")
    site.reject("ServiceUnavailable")
    site.put(k=b"2")
    site.put(k=b"3")
    portal.answer = answer
    site.heal()
    site.wait(61)
    assert lost and history(site.there, "k") == [b"1", b"2", b"3"] and is_caught_up(site)
