"""Scenarios in which a device mirrors a bucket to another site."""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from isolation import wait_for
from networks_check.relay import Line
from networks_check.scenario import Options, Verdict, at_most, random_text
from networks_check.sites import Network
from small_client import CREDENTIAL

GOOD_LINE = Line(delay_seconds=0.05, bits_per_second=100e6)  # a round trip takes 100 ms
SLOW_LINE = Line(delay_seconds=0.05, bits_per_second=512e3)
UP_SECONDS = 180
DOWN_SECONDS = 70  # about as long as the mirror and its target wait, so either may give up first
YOUNG_SECONDS = 22  # if the line fails so soon after an upload's start, the mirror sees no break
CLIP_BYTES = 3_000_000
CATCH_UP_SECONDS = 150


class Mirror:
    """A device and its target. The target always runs the checkout under test."""

    def __init__(self, options: Options, source: Path, line: Line = GOOD_LINE) -> None:
        self.network = Network([line, GOOD_LINE])
        self.device, self.target = self.network.sites
        self._source = source
        self._uploads = 0
        self.target.start(options.source, "--workers=1")
        self.start_device()

    def start_device(self) -> None:
        url = f"http://{':'.join(CREDENTIAL)}@{self.target.host}"
        self.device.start(self._source, "--workers=1", "--bucket=clips", f"--mirror={url}")
        self.wait_until_caught_up()

    def is_caught_up(self) -> bool:
        return bool(self.device.report("status")["mirror"]["caught_up"])

    def wait_until_caught_up(self) -> None:
        """Raises RuntimeError."""
        if not wait_for(self.is_caught_up, CATCH_UP_SECONDS, 0.1):
            raise RuntimeError(f"the mirror does not catch up: {self.device.report('status')}")

    def record(self, count: int, size: int) -> None:
        """Upload new objects to the device."""
        client = self.device.client()
        with client.one_connection():
            for _ in range(count):
                self._uploads += 1
                client.request("PUT", f"/clips/camera/{self._uploads:08}.mp4", random_text(size))

    def arrived(self) -> int:
        """Count the target's objects, without using the line."""
        return sum(1 for _ in self.target.data_dir.glob("clips/camera/*.mp4"))

    def wait_for_pause(self, seconds: float) -> None:
        """Wait until no object has arrived for this long."""
        before = None
        while (count := self.arrived()) != before:
            before = count
            time.sleep(seconds)

    def seconds_to_send(self, count: int, size: int) -> float:
        """Return the time from the first upload until the mirror has caught up."""
        began = time.monotonic()
        self.record(count, size)
        self.wait_until_caught_up()
        seconds = time.monotonic() - began
        if self.arrived() != self._uploads:
            raise RuntimeError(f"caught up with {self.arrived()} of {self._uploads} objects")
        return seconds


def intermittent_line(options: Options) -> Iterator[Verdict]:
    """A line of 512 kbit/s is up for three minutes at a time, and many clips are waiting."""
    mirror = Mirror(options, options.source, SLOW_LINE)
    network, device = mirror.network, mirror.device
    network.change(device, is_up=False)
    mirror.record(max(20, 4 * options.periods), CLIP_BYTES)
    before = network.sent_bytes()[device.number]
    arrivals = []
    for _ in range(options.periods):
        time.sleep(DOWN_SECONDS)
        network.change(device, is_up=True)
        time.sleep(UP_SECONDS - YOUNG_SECONDS)
        mirror.wait_for_pause(YOUNG_SECONDS)  # each arrival lets new uploads begin
        network.change(device, is_up=False)
        arrivals.append(mirror.arrived())
    sent_bytes = network.sent_bytes()[device.number] - before
    share = arrivals[-1] * CLIP_BYTES / max(sent_bytes, 1)
    yield Verdict(
        share >= 0.6,
        f"{share:.0%} of {sent_bytes / 1e6:.1f} MB belong to clips that arrived (at least 60%);"
        f" clips on the target after each period: {arrivals}",
    )


def new_address(options: Options) -> Iterator[Verdict]:
    """After a burst of uploads, the mirror's idle connections die without notice."""
    mirror = Mirror(options, options.source)
    mirror.seconds_to_send(100, 100_000)
    mirror.network.change(mirror.device, lease=1)
    began = time.monotonic()
    mirror.record(1, 1000)
    has_arrived = wait_for(lambda: mirror.arrived() > 100, CATCH_UP_SECONDS, 0.5)
    text = "seconds until the next object arrives" if has_arrived else "seconds without an arrival"
    yield at_most(90, time.monotonic() - began, text)


def speed(options: Options) -> Iterator[Verdict]:
    """On a good line, both checkouts send at once, so that other load affects them alike."""
    mirrors = [Mirror(options, source) for source in (options.source, options.baseline)]

    def attempt(mirror: Mirror, count: int, size: int) -> float:
        mirror.device.stop()  # so that no attempt profits from what the last has learned
        mirror.start_device()
        return mirror.seconds_to_send(count, size)

    for name, count, size in ("50 objects of 1 MB", 50, 10**6), ("1,000 small objects", 1000, 1000):
        send = partial(attempt, count=count, size=size)
        with ThreadPoolExecutor() as pool:
            attempts = [[*pool.map(send, mirrors)] for _ in range(3)]
        ours, theirs = map(min, zip(*attempts, strict=True))
        text = f"the best time for {name}, {ours:.1f} s, relative to the baseline's {theirs:.1f} s"
        yield at_most(1.2, ours / theirs, text)


def resync(options: Options) -> Iterator[Verdict]:
    """A start begins with a resync, like the resync that the mirror makes each hour."""
    mirror = Mirror(options, options.source)
    mirror.seconds_to_send(1000, 1000)
    mirror.device.stop()
    before = sum(mirror.network.sent_bytes())
    mirror.start_device()
    sent_bytes = sum(mirror.network.sent_bytes()) - before
    text = f"a resync of 1,000 objects takes {sent_bytes:,} bytes in both directions; MB for 24"
    yield at_most(7, 24 * sent_bytes / 1e6, text)
