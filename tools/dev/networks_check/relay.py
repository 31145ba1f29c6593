"""Carry IP packets between tun devices, so that TCP meets real delays, queues and outages.

The relay has no socket. It can only write a packet to another of its devices, or drop it.
"""

import contextlib
import heapq
import itertools
import math
import os
import select
import socket
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from typing import NamedTuple

NETWORK = "10.77.0.0/24"
TCP = 6
SYN = 0x02
PACKET_BYTES = 2048  # more than the MTU


def address_of(site: int) -> str:
    return f"10.77.0.{site + 1}"


class Line(NamedTuple):
    """A site's uplink. Its downlink has no delay and no limit."""

    delay_seconds: float = 0.0
    bits_per_second: float = math.inf
    queue_seconds: float = 1.0  # the modem drops packets that would wait longer
    is_up: bool = True  # otherwise, packets in both directions vanish
    lease: int = 0  # with a new lease, as with a new address, the old connections' packets vanish


@dataclass
class Modem:
    device: int
    line: Line = field(default_factory=Line)
    busy_until: float = 0.0
    last_arrival: float = 0.0  # a shorter delay must not reorder packets
    sent_bytes: int = 0


class Relay:
    def __init__(self, devices: Sequence[int]) -> None:
        self._modems = {
            socket.inet_aton(address_of(site)): Modem(device) for site, device in enumerate(devices)
        }
        self._leases: dict[frozenset[bytes], int] = {}  # by connection: the sum of both leases
        self._flying: list[tuple[float, int, Modem, bytes]] = []  # a heap, by time of arrival
        self._serials = itertools.count()

    def run(self, control: Connection) -> None:
        """Relay packets. Answer each list of lines on `control` with the bytes sent so far."""
        modems = {modem.device: modem for modem in self._modems.values()}
        while True:
            seconds = max(self._flying[0][0] - time.monotonic(), 0.001) if self._flying else None
            for ready in select.select([*modems, control.fileno()], [], [], seconds)[0]:
                if ready in modems:
                    self._read(modems[ready])
                    continue
                for modem, line in zip(modems.values(), control.recv(), strict=True):
                    modem.line = line
                control.send([modem.sent_bytes for modem in modems.values()])
            self._deliver()

    def _read(self, modem: Modem) -> None:
        with contextlib.suppress(BlockingIOError):
            for _ in range(64):
                self._send(modem, os.read(modem.device, PACKET_BYTES))

    def _send(self, source: Modem, packet: bytes) -> None:
        now, line = time.monotonic(), source.line
        target = self._modems.get(packet[16:20]) if packet[0] >> 4 == 4 else None
        if not (target and line.is_up) or source.busy_until - now > line.queue_seconds:
            return
        source.busy_until = max(source.busy_until, now) + 8 * len(packet) / line.bits_per_second
        source.sent_bytes += len(packet)
        if packet[9] != TCP or self._is_known(packet, line.lease + target.line.lease):
            source.last_arrival = max(source.busy_until + line.delay_seconds, source.last_arrival)
            heapq.heappush(self._flying, (source.last_arrival, next(self._serials), target, packet))

    def _is_known(self, packet: bytes, lease: int) -> bool:
        """Return whether a TCP packet's connection has begun under the present leases."""
        connection = frozenset((packet[12:16] + packet[20:22], packet[16:20] + packet[22:24]))
        if packet[33] & SYN:
            self._leases[connection] = lease
        return self._leases.get(connection) == lease

    def _deliver(self) -> None:
        now = time.monotonic()
        while self._flying and self._flying[0][0] <= now:
            _, _, target, packet = heapq.heappop(self._flying)
            if target.line.is_up:
                os.write(target.device, packet)
