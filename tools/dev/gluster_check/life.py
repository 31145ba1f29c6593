"""The life of two servers: faults under uploads, and the checks that follow each fault."""

import contextlib
import itertools
import json
import os
import re
import signal
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import chaos
import zs3
from benchmarking.launcher import REPOSITORY
from releases import RELEASES
from zs3_tools.server.assembly import API
from zs3_tools.server.storage.queues import shared_value

from .ledger import BUCKET, TARGET_PORT, WEBHOOK_PORT, Stage, content_of, start_webhook, versions_on
from .site import BALANCER_PORT, Machine, is_ready, request, start_balancer, start_server
from .volume import BRICKS, CheckError, Volume, run, wait_for

UPLOADS = 4  # before a fault, during an outage, and afterwards
MIN_OPERATIONS = 2000
CHAOS_SECONDS = 120
# The messages that a sender can have in flight: one event, and one key for each mirror thread.
EVENTS_IN_FLIGHT = 1
KEYS_IN_FLIGHT = 16
VERSIONING = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
RETENTION = (
    b"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule>"
    b"<DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention>"
    b"</Rule></ObjectLockConfiguration>"
)


def expect(is_true: object, problem: str) -> None:
    if not is_true:
        raise CheckError(problem)


def options_of(number: int) -> list[str]:
    """Return a machine's options. The webhook's path shows which machine has sent an event."""
    return [
        f"--bucket={BUCKET},vault",
        "--extension=object-lock",
        f"--events=http://127.0.0.1:{WEBHOOK_PORT}/{number}",
        f"--mirror=http://minioadmin:minioadmin@127.0.0.1:{TARGET_PORT}",
    ]


def status_of(machine: Machine) -> Any:
    return json.loads(request(machine.port, "GET", "/_zs3/status"))


class Life:
    """Two machines, a load balancer, a webhook and a mirror's target. Methods raise CheckError."""

    def __init__(self, volume: Volume) -> None:
        self.volume = volume
        self.stages: list[Stage] = []
        start_webhook(self.stages)
        target = [sys.executable, f"{REPOSITORY}/zs3.py", f"{volume.directory}/target"]
        options = [f"--port={TARGET_PORT}", "--workers=1"]
        start_server([*target, *options], TARGET_PORT, volume.directory / "target.log")
        self.machines = [Machine(volume, 1, options_of(1))]
        # With versioning, the target shows what it has received twice.
        request(self.machines[0].port, "PUT", f"/{BUCKET}?versioning", VERSIONING)
        request(self.machines[0].port, "PUT", f"/{BUCKET}/first", b"1")
        wait_for("the first server to become the sender", self._has_settled)
        self.machines.append(Machine(volume, 2, options_of(2)))
        start_balancer(volume.directory, self.machines)

    # --- Stages and their checks ---

    @contextlib.contextmanager
    def _stage(self, title: str, has_fault: bool = True) -> Iterator[Stage]:
        """Upload before, during and after a `with` block, and then check every upload."""
        stage = Stage(f"{len(self.stages)}-")
        self.stages.append(stage)
        with stage.uploading():
            self._wait_for_uploads()
            yield stage
            self._wait_for_uploads()
        try:
            wait_for("empty queues, and a status without problems", self._has_settled)
        except CheckError as error:
            raise CheckError(f"{error}: {[*map(status_of, self.machines)]}") from None
        stored = self._check_objects(stage)
        events = self._repeated("the webhook", Counter(stage.events), stored)
        copies = self._repeated("the target", versions_on(TARGET_PORT, stage.prefix), stored)
        print(
            f"{title}: {len(stage.acknowledged)} uploads acknowledged, {len(stage.failures)}"
            f" failed; sent twice: {events} events, {copies} versions",
            flush=True,
        )
        expect(events <= has_fault * EVENTS_IN_FLIGHT, "too many events arrived twice")
        expect(copies <= has_fault * KEYS_IN_FLIGHT, "too many versions arrived twice")

    def _wait_for_uploads(self) -> None:
        acknowledged = self.stages[-1].acknowledged
        count = len(acknowledged) + UPLOADS
        wait_for("uploads to succeed", lambda: len(acknowledged) >= count)

    def _has_settled(self) -> bool:
        # On GlusterFS, 1.15.0 can read an outdated status from its cache.
        current = [machine for machine in self.machines if machine.checkout == REPOSITORY]
        return all(
            status["mirror"]["caught_up"] and not (status["events"]["queued"] or status["problems"])
            for status in map(status_of, current)
        )

    def _check_objects(self, stage: Stage) -> set[str]:
        """Read a stage's objects everywhere, and return their keys. Failed uploads may exist."""
        stored = set(versions_on(BALANCER_PORT, stage.prefix))
        lost = set(stage.acknowledged) - stored
        expect(not lost, f"acknowledged uploads are not listed: {lost}")
        ports = [TARGET_PORT, *(machine.port for machine in self.machines)]
        for key, port in itertools.product(stored, ports):
            content = request(port, "GET", f"/{BUCKET}/{key}")
            expect(content == content_of(key), f"{key} has other content on port {port}")
        return stored

    @staticmethod
    def _repeated(receiver: str, received: Counter[str], stored: set[str]) -> int:
        """Check that nothing is missing or extra, and return how many messages were repeated."""
        expect(stored <= set(received), f"{receiver} lacks {stored - set(received)}")
        expect(set(received) <= stored, f"only {receiver} has {set(received) - stored}")
        return received.total() - len(received)

    def check_calm(self) -> None:
        """Without a fault, every upload succeeds, and one server sends each message once."""
        with self._stage("No fault", has_fault=False) as stage:
            self._wait_for_uploads()
        expect(not stage.failures, f"uploads failed: {stage.failures}")
        expect(len(stage.senders) == 1, "both servers sent events")

    def check_retention(self) -> None:
        """A default retention applies at once, also on a server that has just used the bucket."""
        first, second = self.machines
        request(first.port, "PUT", "/vault?versioning", VERSIONING)
        request(second.port, "HEAD", "/vault")
        request(first.port, "PUT", "/vault?object-lock", RETENTION)
        request(second.port, "PUT", "/vault/deed", b"1")
        request(first.port, "GET", "/vault/deed?retention")

    def check_shared_value(self) -> None:
        """Each machine sees the other's update of a file, as quotas and the status require."""
        for expected, machine in enumerate(self.machines * 2, 1):
            settings = zs3.Settings({}, API, options={"data_dir": f"{machine.point}/data"})
            count = shared_value(settings, "count", lambda count: (count or 0) + 1)
            expect(count == expected, f"machine {machine.number} has read an outdated value")

    def check_consistency(self) -> None:
        """Run `chaos.py shared` against both servers and the load balancer."""
        for machine in self.machines:  # sending every change would take most of the time
            machine.server.stop()
            machine.options = []
            machine.start()
        wait_for("the load balancer", lambda: is_ready(BALANCER_PORT))
        ports = [*(machine.port for machine in self.machines), BALANCER_PORT]
        urls = [f"http://minioadmin:minioadmin@127.0.0.1:{port}" for port in ports]
        operations = 0
        seeds = itertools.count(1)
        while operations < MIN_OPERATIONS:
            report = chaos.shared(urls, next(seeds), CHAOS_SECONDS)
            print(report, flush=True)
            expect(report.counts and not report.violations, "the servers did not behave as one")
            operations += report.counts.total()
        print(f"{operations} concurrent operations had no violation", flush=True)

    def check_end(self) -> None:
        """No later fault has harmed an object, and no server has given a false alarm."""
        for stage in self.stages:
            self._check_objects(stage)
        for machine in self.machines:
            alarms = re.findall("WARNING.*another server.*", machine.log.read_text())
            expect(not alarms, f"machine {machine.number} has warned: {alarms}")

    # --- Faults ---

    def remount(self, machine: Machine) -> None:
        with self._stage(f"Machine {machine.number} loses its mount") as stage:
            self.volume.kill_mount(machine.point)
            expect(not is_ready(machine.port), "a server with a dead mount is ready")
            self._wait_for_uploads()
            key = stage.acknowledged[-1]
            wait_for("the other server's events", lambda: key in stage.events)
            wait_for("the other server's mirror", lambda: versions_on(TARGET_PORT, key))
            run("umount", "--lazy", machine.point)
            expect(not is_ready(machine.port), "a server without its mount is ready")
            expect(not any(machine.point.iterdir()), "a server wrote below its mount point")
            self.volume.mount(machine.point)
            wait_for("the server to resume", lambda: is_ready(machine.port))
        self.check_calm()

    def kill(self, machine: Machine) -> None:
        with self._stage(f"Server {machine.number} is killed"):
            os.killpg(machine.server.popen.pid, signal.SIGKILL)
            self._wait_for_uploads()
            machine.start()
        self.check_calm()

    def restart_bricks(self) -> None:
        for brick in BRICKS:
            with self._stage(f"Brick {brick} restarts"):
                self.volume.restart_brick(brick, [machine.point for machine in self.machines])
            self.volume.heal()
        self.check_calm()

    def replace(self, machine: Machine, name: str, checkout: Path) -> None:
        with self._stage(f"Server {machine.number} restarts with {name}"):
            machine.server.stop()
            self._wait_for_uploads()
            machine.start(checkout)
        self.check_calm()


def long_life(volume: Volume) -> None:
    version, commit = next(iter(RELEASES.items()))
    release = volume.directory / "release"
    run("git", "clone", "--shared", "--no-checkout", REPOSITORY, release)
    run("git", "-C", release, "checkout", commit)

    life = Life(volume)
    first, second = life.machines
    life.check_calm()
    life.check_shared_value()
    life.remount(first)
    life.kill(second)
    life.remount(first)
    life.restart_bricks()
    life.replace(second, version, release)
    life.check_retention()
    life.kill(first)  # so that the last release sends
    life.replace(second, "this checkout", REPOSITORY)
    life.check_consistency()
    life.check_end()
