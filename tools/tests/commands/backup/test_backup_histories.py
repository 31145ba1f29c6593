"""Random histories of writes, deletions, faults, backups and restores, against a model.

- A run exits with 0 if and only if no fault is present.
- Every complete backup restores exactly what the server had, for as long as it exists.
- Whatever a complete backup of the retention period had can still be restored.
  test_backup_year.py checks the retention in both directions.

BACKUP_HISTORIES=1000 runs that many histories in the long test."""

import datetime
import os
import random
import shutil
import time

import pytest

import zs3
from support.backup_site import BackedUp, served_by, served_from
from support.corruption import flip_bit
from support.mirrors import ENABLED
from support.users import Admin

KEYS = ("a", "a/b", "a/b/c", "d/", "é")
BUCKETS = ("photos", "linked", "scratch")
DAYS, WEEKS, MONTHS = 2, 2, 2
OPTIONS = f"--keep-daily={DAYS}", f"--keep-weekly={WEEKS}", f"--keep-monthly={MONTHS}"


class History:
    def __init__(self, home, seed):
        self.home = home
        self.pick = random.Random(seed)
        self.complete = {}  # a backup's path -> its day, and what the server had
        (home.top / "disk").mkdir()
        (home.data / "linked").symlink_to(home.top / "disk")
        Admin(home.s3).add_user("app")
        home.client("stable").put("k", b"always there").ok()

    def client(self):
        return self.home.client(self.pick.choice(BUCKETS))

    # --- What clients and the owner do ---

    def upload(self):
        body = self.pick.choice([b"", b"same", self.pick.randbytes(4)])
        self.client().put(self.pick.choice(KEYS), body, x_amz_meta_a=self.pick.choice("xy")).ok()

    def delete(self):
        self.client().delete(self.pick.choice(KEYS)).ok()

    def delete_version(self):
        s3 = self.client()
        versions = [name for name in served_by(s3) if name[0] == s3.bucket and name[2:]]
        for _, key, version in self.pick.sample(versions, min(len(versions), 1)):
            s3.on_key("DELETE", key, {"versionId": version}).ok()

    def tag(self):
        tag = f"<Tag><Key>t</Key><Value>{self.pick.random()}</Value></Tag>"
        document = f"<Tagging><TagSet>{tag}</TagSet></Tagging>".encode()
        self.client().on_key("PUT", self.pick.choice(KEYS), "tagging", document)

    def set_versioning(self):
        state = self.pick.choice([b"Enabled", b"Suspended"])
        self.client().on_bucket("PUT", "versioning", ENABLED.replace(b"Enabled", state)).ok()

    def delete_bucket(self):
        self.home.s3.on_bucket("DELETE", bucket="scratch")

    def write_file(self):
        """Edit a file without changing its size or its date."""
        path = self.home.data / "photos/by-hand"
        path.unlink(missing_ok=True)
        path.write_bytes(self.pick.randbytes(4))
        os.utime(path, (1e9, 1e9))

    # --- Backups ---

    def back_up(self, is_faultless=True):
        home = self.home
        home.days += self.pick.choice([0, 1, 1, 1, 6, 20])
        before = set(home.backups())
        assert home.back_up(*OPTIONS) == (0 if is_faultless else 1), home.output
        [new] = set(home.backups()) - before
        assert new.name.endswith("-incomplete") != is_faultless
        if is_faultless:
            today = datetime.date(*time.gmtime(time.time())[:3])
            self.complete[new] = today, served_by(home.s3)
        assert self.promised() <= set(home.backups())

    def promised(self):
        """Return the backups that the manual says are kept."""
        dates = {path: day for path, (day, _) in self.complete.items()}
        days = sorted(set(dates.values()))[-DAYS:]
        kept = {path for path, day in dates.items() if day in days}
        for period, count in (
            (lambda day: day.isocalendar()[:2], WEEKS),
            (lambda day: (day.year, day.month), MONTHS),
        ):
            for name in sorted(set(map(period, dates.values())))[-count:]:
                kept.add(min(path for path, day in dates.items() if period(day) == name))
        return kept

    def fault(self):
        """Let a fault last for some nights, and then repair it."""
        if not self.complete:
            return
        data = self.home.data
        kind = self.pick.choice(["corruption", "attribute", "disk", "keys"])
        path = data / (".users/accounts.json" if kind == "keys" else "stable/k")
        spare = shutil.copy2(path, self.home.top / "spare")
        if kind == "disk" and (data / "linked").is_symlink():
            path = self.home.top / "disk"
            spare = path.rename(self.home.top / "away")
        elif kind == "attribute" and zs3.XATTR in os.listxattr(path):
            os.removexattr(path, zs3.XATTR)
        else:
            flip_bit(path, 5)
        for _ in range(self.pick.randint(1, 4)):
            self.back_up(is_faultless=False)
        os.replace(spare, path)

    def lose_everything(self):
        if self.complete:
            newest = max(self.complete)
            self.home.lose_data()
            assert self.home.restore(source=newest) == 0, self.home.output
            self.home.start(self.home.restored)
            assert served_by(self.home.s3) == self.complete[newest][1]

    def check_all_backups(self):
        for path in self.complete.keys() & set(self.home.backups()):
            assert self.home.restore(source=path) == 0, self.home.output
            assert served_from(self.home.restored) == self.complete[path][1]

    def run(self, steps):
        weights = {
            self.upload: 10, self.delete: 3, self.delete_version: 1, self.tag: 3,
            self.set_versioning: 1, self.delete_bucket: 1, self.write_file: 2, self.back_up: 6,
            self.fault: 1.5, self.lose_everything: 0.3,
        }  # fmt: skip
        for action in self.pick.choices([*weights], [*weights.values()], k=steps):
            action()
        self.back_up()
        self.check_all_backups()


def run_history(seed, steps):
    with BackedUp() as home:
        print("seed", seed)
        History(home, seed).run(steps)


def test_a_short_history():
    run_history(1, 20)


@pytest.mark.heavy
@pytest.mark.timeout(0)
def test_long_histories():
    for seed in range(100, 100 + int(os.environ.get("BACKUP_HISTORIES", "2"))):
        run_history(seed, 100)
