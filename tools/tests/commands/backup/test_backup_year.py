"""A backup job that runs every night for a year, against a model of what the manual says.

Faults begin at random, last for days or weeks, overlap, and are repaired. After each night, the
backups in the destination, the exit status and the warnings of `zs3 status` must be exactly those
of the model. At the end, every complete backup must restore what the server had.

BACKUP_YEARS=100 runs that many years in the long test."""

import datetime
import errno
import os
import random
import shutil

import pytest

from support.backup_site import BackedUp, served_by, served_from
from support.corruption import flip_bit
from support.retention import FIRST_DAY, Saved, rule

RETENTIONS = [(7, 4, 6), (2, 2, 2), (1, 0, 0), (3, 0, 4)]
# A fault -> words that the status has exactly while that fault is reported.
WARNINGS = {
    "corruption": "is incomplete",
    "unreadable include": "cannot read",
    "full destination": "No space left",
    "unmounted destination": "Mount their disk",
}


class Year:
    def __init__(self, home, seed):
        self.home = home
        self.pick = random.Random(seed)
        self.faults = {}  # each fault that lasts -> its remaining nights, and its repair
        self.retention = self.pick.choice(RETENTIONS)
        self.clock_error = 0
        self.served = home.data  # the job names home.data
        self.is_running = True
        self.saved = []
        self.objects = {}  # a complete backup's number -> what its directory had
        self.seen = set()
        self.included = home.top / "credentials"
        self.included.write_text("secret")
        home.s3.put("stable", b"always there").ok()
        self.served_objects = {home.data: served_by(home.s3)}
        mkdir = os.mkdir

        def mkdir_unless_full(path, *mode, **options):
            if "full destination" in self.faults and str(path).startswith(f"{home.destination}/"):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path)
            mkdir(path, *mode, **options)

        home.patch.setattr(os, "mkdir", mkdir_unless_full)

    # --- Each of these begins a fault, and returns its repair ---

    def corruption(self):
        flip_bit(self.home.data / "photos/stable")
        return lambda: flip_bit(self.home.data / "photos/stable")

    def unreadable_include(self):
        self.included.unlink()
        return lambda: self.included.write_text("secret")

    def full_destination(self):
        return lambda: None

    def unmounted_destination(self):
        destination, away = self.home.destination, self.home.top / "away"
        destination.rename(away)
        destination.mkdir()
        return lambda: (destination.rmdir(), away.rename(destination))

    def wrong_clock(self):
        self.clock_error = self.pick.choice([-3650, -40, -1, 3, 40, 3650])
        return lambda: setattr(self, "clock_error", 0)

    def absent_server(self):
        """Stop the server, or move it to another directory without telling the job."""
        home, old = self.home, self.home.data
        home.stop()
        self.is_running = self.pick.random() < 0.7
        if self.is_running:
            self.served = shutil.copytree(old, next(home.names))
            home.start(self.served)
            home.data = old

        def repair():
            home.start(self.served)
            self.is_running = True

        return repair

    def change_faults(self):
        for name, (nights, repair) in [*self.faults.items()]:
            self.faults[name] = nights - 1, repair
            if not nights:
                del self.faults[name]
                repair()
        for begin in (
            self.corruption, self.unreadable_include, self.full_destination,
            self.unmounted_destination, self.wrong_clock, self.absent_server,
        ):  # fmt: skip
            name = begin.__name__.replace("_", " ")
            # A copy of a directory would double its corruption.
            exclusive = {"corruption", "absent server"}
            conflicts = exclusive if name in exclusive else {name}
            if self.pick.random() < 0.015 and not conflicts & self.faults.keys():
                self.faults[name] = self.pick.choice([0, 0, 2, 9, 40]), begin()
        if self.pick.random() < 0.01:
            self.retention = self.pick.choice(RETENTIONS)

    # --- The model ---

    def prune(self):
        complete = [each for each in self.saved if each.is_complete]
        kept = rule(self.saved, *self.retention) | rule(complete, *self.retention)
        self.saved = [each for each in self.saved if each in kept]

    def predict(self, day):
        """Make tonight's backup in the model. Return the exit status and the reported faults."""
        if "unmounted destination" in self.faults:
            return 2, {"unmounted destination"}
        self.prune()
        if "full destination" in self.faults:
            return 2, {"full destination"}
        number = self.saved[-1].number + 1 if self.saved else 1
        self.saved.append(Saved(number, day, "corruption" not in self.faults, str(self.home.data)))
        self.objects[number] = self.served_objects[self.home.data]
        self.prune()
        reported = self.faults.keys() & WARNINGS.keys()
        return (1 if reported else 0), reported

    # --- Nights ---

    def work(self):
        if self.is_running:
            key, body = self.pick.choice("abc"), self.pick.choice([b"", b"same", b"same", None])
            (self.home.s3.delete(key) if body is None else self.home.s3.put(key, body)).ok()
            if "corruption" not in self.faults:
                self.served_objects[self.served] = served_by(self.home.s3)

    def night(self, number):
        home = self.home
        home.days = number + self.clock_error
        day = FIRST_DAY + datetime.timedelta(home.days)
        status, reported = self.predict(day)
        periods = zip(("daily", "weekly", "monthly"), self.retention, strict=True)
        options = [f"--keep-{name}={count}" for name, count in periods]
        situation = number, [*self.faults], self.retention
        assert home.back_up(*options, f"--include={self.included}") == status, situation
        if "unmounted destination" not in self.faults:
            found = [
                (int(path.name[:6]), path.name[7:17], path.name.endswith("Z"))
                for path in home.backups()
            ]
            expected = [(each.number, str(each.day), each.is_complete) for each in self.saved]
            assert found == expected, situation
        home.days += 0.9  # the status still says so just before the next run
        problems = home.problems()
        assert {name for name, words in WARNINGS.items() if words in problems} == reported
        assert bool(problems) == bool(status), situation
        self.seen |= reported

    def run(self, nights):
        for number in range(nights):
            if number:  # a job that has never run cannot know its disk
                self.change_faults()
            self.work()
            self.night(number)
        for _, repair in self.faults.values():
            repair()
        self.faults.clear()
        self.work()
        self.night(nights)
        for each, path in zip(self.saved, self.home.backups(), strict=True):
            if each.is_complete:
                assert self.home.restore(source=path) == 0, self.home.output
                assert served_from(self.home.restored) == self.objects[each.number]
        return self.seen


def run_year(seed, nights):
    with BackedUp() as home:
        print("seed", seed)
        return Year(home, seed).run(nights)


def test_a_few_weeks():
    assert run_year(1, 30)


@pytest.mark.heavy
@pytest.mark.timeout(0)
def test_whole_years():
    seeds = range(100, 100 + int(os.environ.get("BACKUP_YEARS", "1")))
    assert set().union(*(run_year(seed, 365) for seed in seeds)) == WARNINGS.keys()
