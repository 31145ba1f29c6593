"""The scenarios of test_sweep.py. In each, a portal's page replaces some of the target's responses.

Afterward, the target must have what the source has, nothing may be evicted that the target lacks,
a restore must be complete, and the status must never have said "caught up" falsely."""

import contextlib
import itertools
import time
from typing import NamedTuple

import pytest

from support.corruption import flip_bit
from support.mirror_site import Site, contents, run_command
from support.mirrors import ENABLED, Pair, history, tag
from support.servers import QUICK_FOUNDING, QUICK_KEY, distributed
from tools.tests.extensions.mirror.portals import PAGES, Portal
from zs3_tools.commands import restore as restore_command

ONCE = 1
FOR_A_WHILE = 12  # responses: more than a request's attempts
MAX_ROUNDS = 40
CLIP_BYTES = 600_000  # the archive's bucket has room for one clip
QUICK = {
    "FIRST_BACKOFF_SECONDS": 0.002,
    "FIRST_RETRY_SECONDS": 0.02,
    "MAX_OUTAGE_PAUSE_SECONDS": 0.02,
    "MAX_RETRY_SECONDS": 0.1,
    "POLL_SECONDS": 0.005,
}


class Fault(NamedTuple):
    page: str
    first: int  # how many responses pass before it
    count: int


NO_FAULT = Fault("204", 0, 0)


class Trial(contextlib.ExitStack):
    """A source and a target, with a portal between them. Subclasses provide the source."""

    fault = NO_FAULT
    key = "k"

    def arm(self):
        self.portal.replace_run(PAGES[self.fault.page], self.fault.first, self.fault.count)

    def settle(self, is_right=lambda: True, is_over=lambda report: report["caught_up"]):
        for _ in self.rounds():
            if is_over(report := self.report()):
                assert is_right(), f"the status says {report}"
                return
        pytest.fail(f"the mirror doesn't catch up: {report['problems']}")

    def change(self, act, is_right):
        self.settle()
        self.arm()
        act()
        self.settle(is_right)
        self.portal.heal()

    def copy(self):
        answer = self.there.get(self.key)
        return answer.body if answer.status == 200 else None


class StandaloneTrial(Trial):
    """Both servers run in this process, and their clock jumps."""

    def __init__(self, top, hides_ids):
        super().__init__()
        self.site = self.enter_context(Site(top))
        self.data = self.site.data
        self.there = self.site.there
        self.portal = self.enter_context(Portal(self.there.ports[0], hides_ids))
        self.site.options["mirror"] = self.portal.url
        self.site.start()

    @property
    def here(self):
        return self.site.here

    def report(self):
        return self.site.status()["mirror"]

    def rounds(self):
        for _ in range(MAX_ROUNDS):
            yield
            self.site.wait(61)

    def start_archive(self):
        self.site.start(mirror=f"{self.portal.url}?evicted=keep", evict="photos=1M")


class ClusterTrial(Trial):
    """The source is a real node, with short pauses. Each trial on it takes another key."""

    def __init__(self, top, hides_ids):
        super().__init__()
        self.pair = self.enter_context(Pair(top))
        self.portal = self.enter_context(Portal(self.pair.second.port, hides_ids))
        code = f"{QUICK_KEY}; {QUICK_FOUNDING}"
        self.pair.start_first(*distributed([]), url=self.portal.url, code=code, **QUICK)
        self.here, self.there = self.pair.here, self.pair.there
        self.data = top / "first"
        self.report = self.pair.report

    def rounds(self):
        deadline = time.monotonic() + 60
        while time.monotonic() < deadline:
            yield
            time.sleep(0.01)


# --- Scenarios for both kinds of source ---


def upload(trial):
    trial.change(lambda: trial.here.put(trial.key, b"new").ok(), lambda: trial.copy() == b"new")


def multipart(trial):
    upload = trial.here.create_upload(trial.key)
    parts = [(1, trial.here.put_part(trial.key, upload, 1, b"part").ok().etag)]
    trial.change(
        lambda: trial.here.complete(trial.key, upload, parts).ok(), lambda: trial.copy() == b"part"
    )


def overwrite(trial):
    trial.here.put(trial.key, b"old").ok()
    upload(trial)


def deletion(trial):
    trial.here.put(trial.key, b"old").ok()
    trial.change(lambda: trial.here.delete(trial.key).ok(), lambda: trial.copy() is None)


def tags_there(trial):
    return trial.there.get(trial.key, "tagging").ok().texts("TagSet/Tag/Value")


def new_tags(trial):
    trial.here.put(trial.key, b"old", x_amz_tagging="t=1").ok()
    trial.change(lambda: tag(trial.here, trial.key, "2").ok(), lambda: tags_there(trial) == ["2"])


def no_tags(trial):
    trial.here.put(trial.key, b"old", x_amz_tagging="t=1").ok()
    trial.change(
        lambda: trial.here.on_key("DELETE", trial.key, "tagging").ok(),
        lambda: tags_there(trial) == [],
    )


def versions(trial):
    def has_history():
        return history(trial.there, trial.key) == history(trial.here, trial.key)

    def act():
        trial.here.put(trial.key, b"two").ok()
        trial.settle(has_history)
        trial.here.delete(trial.key).ok()

    trial.here.on_bucket("PUT", "versioning", ENABLED).ok()
    trial.here.put(trial.key, b"one").ok()
    trial.change(act, has_history)


# --- Scenarios for a standalone source ---


def conflict(trial):
    """The target has an object that the source never had, and a client uses its key."""
    trial.settle()
    trial.there.put(trial.key, b"only copy").ok()
    trial.arm()
    trial.here.put(trial.key, b"new").ok()
    trial.settle(is_over=lambda report: report["caught_up"] or "never had" in report["last_error"])
    trial.portal.heal()
    saved = [path.read_bytes() for path in trial.data.glob(f".replaced/*/*/{trial.key}")]
    assert b"only copy" in (trial.copy(), *saved)


def archive(trial):
    clip = b"1" * CLIP_BYTES
    trial.start_archive()
    trial.change(lambda: trial.here.put(trial.key, clip).ok(), lambda: trial.copy() == clip)
    trial.here.put("next", clip).ok()
    trial.settle(is_over=lambda _: trial.here.head(trial.key).status == 404)
    assert trial.copy() == clip and not trial.report()["evicted_unsent"]


def first_start(trial):
    trial.site.start(mirror="")
    trial.there.on_bucket("DELETE").ok()
    trial.here.put(trial.key, b"clip").ok()
    trial.arm()
    trial.start_archive()
    trial.settle(lambda: trial.copy() == b"clip")
    assert trial.there.on_bucket("GET", "versioning").text("Status") == "Enabled"


def resync(trial):
    """While the source is down, the target loses an object."""
    trial.site.put(k=b"lost", other=b"kept")
    trial.there.delete("k").ok()
    trial.arm()
    trial.site.start()
    trial.settle(lambda: trial.copy() == b"lost")


def idle(trial):
    """The page stays for as long as the test looks."""
    trial.arm()
    if trial.fault.count == FOR_A_WHILE:
        trial.portal.replace(PAGES[trial.fault.page])
        trial.site.wait(61)
        assert trial.report()["online"] is False
        trial.portal.heal()
    trial.site.wait(61)
    trial.settle()


def restore(trial):
    there = trial.there
    there.on_bucket("PUT", "versioning", ENABLED).ok()
    there.multipart("large", [b"part"]).ok()
    there.put("small", b"one").ok()
    there.put("small", b"two", x_amz_tagging="t=blue").ok()
    trial.site.stop()
    trial.arm()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(restore_command, "OUTAGE_SECONDS", 180.0)
        arguments = trial.portal.url, f"--data-dir={trial.site.top}/new", "--jobs=1"
        status, output = run_command(restore_command, *arguments)
    if status and (trial.fault.first, trial.fault.count) == (0, FOR_A_WHILE):
        return  # if the very first request finds no S3 server, the address may be wrong
    assert status == 0, output
    trial.site.switch_to(trial.site.top / "new", mirror="")
    assert contents(trial.here) == {"large": b"part", "small": b"two"}
    assert history(trial.here, "small") == [b"one", b"two"]
    assert trial.here.get("small", "tagging").texts("TagSet/Tag/Value") == ["blue"]


def repair(trial):
    """It may give up during an outage, but must then say so, and leave the file alone."""
    site = trial.site
    site.put(k=b"intact")
    flip_bit(site.bucket / "k")
    corrupted = (site.bucket / "k").read_bytes()
    trial.arm()
    status = site.verify("--repair", f"--mirror={trial.portal.url}")
    if (site.bucket / "k").read_bytes() != b"intact":
        assert (site.bucket / "k").read_bytes() == corrupted and status == 1
        assert trial.fault.count == FOR_A_WHILE and "other than an S3 server" in site.output


CHANGES = (upload, multipart, overwrite, deletion, new_tags, no_tags, versions)
# A node has no conflicts: it takes any recent object on the target for another node's work.
STANDALONE = (*CHANGES, conflict, archive, first_start, resync, idle, restore, repair)


def faults(responses):
    """Return each fault of a scenario in which the target gives so many responses."""
    return [
        Fault(*fields) for fields in itertools.product(PAGES, range(responses), (ONCE, FOR_A_WHILE))
    ]
