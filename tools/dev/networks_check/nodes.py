"""A cluster with one node at each of three sites, and clients that keep using it."""

import contextlib
import itertools
import sqlite3
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from certificates import Authority
from isolation import wait_for
from networks_check.relay import Line
from networks_check.scenario import random_text
from networks_check.sites import START_SECONDS, Network, Site
from small_client import NO_RESPONSE, RequestFailed

SECRET = "the-secret-of-a-cluster-in-three-homes"
GOOD_LINE = Line(delay_seconds=0.05)  # so that the line, and not the processor, decides the times
WRITES = {"PUT of 1 KB": 1000, "PUT of 100 KB": 100_000}  # only the larger object has a block


class Request(NamedTuple):
    site: Site
    kind: str
    start: float  # seconds since the clients began
    seconds: float
    error: str


class Cluster:
    def __init__(self, sources: Sequence[Path], line: Line = GOOD_LINE, tls: bool = False) -> None:
        """Start the node of a checkout at each site. The first node creates the cluster."""
        self.network = Network([line] * len(sources))
        self.sites = self.network.sites
        self._objects: dict[str, str] = {}  # what has been acknowledged, by path
        self._numbers = itertools.count()
        authority = Authority(self.sites[0].directory / "ca.pem")
        for site, source in zip(self.sites, sources, strict=True):
            options = ["--distributed", f"--cluster-secret={SECRET}", f"--advertise={site.host}"]
            options.append(f"--zone=home-{site.number}")
            if site.number:
                options.append(f"--bootstrap={self.sites[0].host}")
            if tls:
                authority.issue(certificate := site.directory / "node.pem")
                options += [
                    f"--cluster-certificate={certificate}",
                    f"--cluster-ca={authority.path}",
                ]
            site.start(source, *options)
        self.wait_until_healthy()
        self.sites[0].client().request("PUT", "/bucket")

    def wait_until_healthy(self) -> None:
        """Raises RuntimeError."""

        def is_healthy(site: Site) -> bool:
            ping = site.report("ping")
            return ping.get("members") == len(self.sites) and bool(ping["complete"])

        if not wait_for(lambda: all(map(is_healthy, self.sites)), START_SECONDS, 0.5):
            problems = [site.report("ping").get("problems") for site in self.sites]
            raise RuntimeError(f"the cluster does not become healthy: {problems}")

    def leader(self) -> Site:
        """No endpoint names the leader, but the current term ends with its ID."""
        url = f"file:{self.sites[0].data_dir}/.index/records.db?mode=ro"
        with contextlib.closing(sqlite3.connect(url, uri=True)) as database:
            [term] = database.execute("SELECT value FROM meta WHERE name = 'term'").fetchone()
        [leader] = (site for site in self.sites if term.endswith(site.report("ping")["id"]))
        return leader

    def followers(self) -> list[Site]:
        leader = self.leader()
        return [site for site in self.sites if site is not leader]

    def write(self, site: Site, size: int) -> str:
        """Upload a new object, and return its path."""
        path, text = f"/bucket/{next(self._numbers)}", random_text(size)
        site.client().request("PUT", path, text)
        self._objects[path] = text
        return path

    def use(self, seconds: float) -> list[Request]:
        """Let a client at each site write and read for this long."""
        began = time.monotonic()
        readable = self.write(self.sites[0], 1000) if not self._objects else min(self._objects)

        def run(site: Site) -> list[Request]:
            requests = []
            for kind in itertools.cycle([*WRITES, "GET"]):
                start, error = time.monotonic(), ""
                if start > began + seconds:
                    break
                try:
                    if kind in WRITES:
                        self.write(site, WRITES[kind])
                    else:
                        site.client().request("GET", readable)
                except (RequestFailed, *NO_RESPONSE) as failure:
                    error = repr(failure)
                requests.append(Request(site, kind, start - began, time.monotonic() - start, error))
                time.sleep(0.5)
            return requests

        with ThreadPoolExecutor(len(self.sites)) as pool:
            return [request for requests in pool.map(run, self.sites) for request in requests]

    def lost_objects(self) -> list[str]:
        """Read each acknowledged object at each site, once the cluster is healthy."""
        self.wait_until_healthy()

        def is_intact(path: str) -> bool:
            texts = {site.client().send("GET", path).text for site in self.sites}
            return texts == {self._objects[path]}

        with ThreadPoolExecutor(8) as pool:
            results = zip(self._objects, pool.map(is_intact, self._objects), strict=True)
            return [path for path, intact in results if not intact]

    def failover_seconds(self) -> float:
        """Unplug the leader, and return the time until a write succeeds at another site."""
        leader, [survivor, _] = self.leader(), self.followers()

        def can_write() -> bool:
            with contextlib.suppress(RequestFailed):
                return bool(self.write(survivor, 1000))
            return False

        self.write(survivor, 1000)
        self.network.change(leader, is_up=False)
        began = time.monotonic()
        if not wait_for(can_write, 60):
            raise RuntimeError("no write succeeds after the loss of the leader")
        seconds = time.monotonic() - began
        self.network.change(leader, is_up=True)
        self.wait_until_healthy()
        return seconds
