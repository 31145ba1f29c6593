"""The clock remembers only so many jumps. Merging them ends nothing early, and delays little."""

import contextlib
import random

import pytest

from releases import RELEASES
from support.patches import patch_zs3
from support.releases import import_release
from support.samples import DAY
from zs3_tools.server.storage import clock
from zs3_tools.server.storage.clock import Clock
from zs3_tools.server.storage.store import ServerStore

START = 1.9e9
HOUR = 3600.0


class Device:
    """A machine without a hardware clock. Its system clock is `error` seconds ahead."""

    def __init__(self):
        self.true_time = START
        self.error = 0.0
        self.record = 0.0, START, ()
        self.switch_off(0)

    def switch_off(self, seconds):
        self.true_time += seconds
        self.uptime = 0.0
        self.clock = Clock()

    def run(self, seconds):
        for step in 0, seconds:
            self.true_time += step
            self.uptime += step
            passed = self.clock.note(self.now(), self.uptime, *self.record)
            self.record = passed, self.clock.last, self.clock.leaps

    def now(self):
        return self.true_time + self.error

    def age(self, date):
        return self.now() - date - self.clock.delay(date)


@pytest.fixture(autouse=True)
def no_hardware_clock(monkeypatch):
    monkeypatch.setattr(clock, "has_hardware_clock", lambda: False)


@pytest.mark.parametrize("seed", range(20))
def test_merged_jumps_make_no_object_older_than_it_truly_is(monkeypatch, seed):
    dice = random.Random(seed)
    monkeypatch.setattr(clock, "MAX_LEAPS", dice.choice([3, 5, 20]))
    device = Device()
    objects = []
    for _ in range(100):
        device.run(dice.uniform(1.1, 30) * HOUR)
        objects.append((device.now(), device.true_time))
        for date, written in objects:
            assert device.age(date) <= device.true_time - written + 1
        assert len(device.clock.leaps) <= clock.MAX_LEAPS
        # Use whole hours, because a correction by a few minutes does not count as a jump.
        seconds = dice.randint(1, dice.choice([2, 50, 20_000])) * HOUR
        match dice.choice(["off", "off", "stale start", "ahead", "ahead", "back", "corrected"]):
            case "off":
                device.switch_off(seconds)
            case "stale start":  # the clock continues from where it stopped
                device.switch_off(seconds)
                device.error -= seconds
            case "ahead":
                device.error += seconds
            case "back":
                device.error -= min(seconds, DAY)
            case "corrected":
                device.error = 0.0


@pytest.mark.parametrize("earlier_days", [0, 365, 730, 3650])
def test_sixty_days_take_about_180_days_of_eight_hours_at_any_age_of_the_device(earlier_days):
    device = Device()

    def live(days):
        for _ in range(days):
            device.switch_off(16 * HOUR)
            device.run(8 * HOUR)

    live(earlier_days)
    date = device.now()
    live(179)
    assert device.age(date) < 60 * DAY
    live(36)
    assert device.age(date) >= 60 * DAY


@pytest.mark.slow
def test_the_last_release_reads_merged_jumps(tmp_path, monkeypatch):
    last = import_release(next(iter(RELEASES.values())), tmp_path / "last", clock.__name__)
    old = last[clock.__name__]
    data = tmp_path / "data"
    data.mkdir()
    starts = [START + day * DAY for day in range(2 * clock.MAX_LEAPS)]
    with contextlib.closing(ServerStore(str(data))) as store:
        for start in starts:
            patch_zs3(monkeypatch, "CLOCK", Clock())
            clock.note_time(store, start, 0)
    with contextlib.closing(last[ServerStore.__module__].ServerStore(str(data))) as store:
        old.note_time(store, starts[-1], 0)
    assert old.CLOCK.delay(START) == starts[-1] - START
    assert list(map(old.CLOCK.delay, starts)) == list(map(clock.CLOCK.delay, starts))
