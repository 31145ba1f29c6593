"""Scenarios that measure what a cluster's lines carry, and how often a request crosses them."""

import itertools
import time
from collections import defaultdict
from collections.abc import Callable, Iterator

from networks_check.cluster_faults import IDLE_SECONDS
from networks_check.nodes import Cluster
from networks_check.relay import Line
from networks_check.scenario import Options, Verdict, at_most, random_text
from networks_check.sites import Network
from small_client import Client

ROUND_TRIP_SECONDS = 0.25  # so long that the servers' own work hardly counts
ATTEMPTS = 8
UPLOADS = 20
UPLOAD_BYTES = 1_000_000
MEASURED_IDLE_SECONDS = 180


def upload_in_parts(client: Client, path: str) -> None:
    [upload_id] = client.request("POST", f"{path}?uploads").all("UploadId")
    target = f"{path}?uploadId={upload_id}"
    etag = client.request("PUT", f"{target}&partNumber=1", random_text(100_000)).headers["etag"]
    part = f"<Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>"
    client.request("POST", target, f"<CompleteMultipartUpload>{part}</CompleteMultipartUpload>")


def copy(client: Client, path: str) -> None:
    client.request("PUT", f"{path}-copy", "", {"x-amz-copy-source": path})


# Each kind of request, in an order in which it finds its object, and the most round trips allowed.
REQUESTS: list[tuple[str, Callable[[Client, str], object], float]] = [
    ("PUT of 1 KB", lambda client, path: client.request("PUT", path, random_text(1000)), 3),
    ("PUT of 100 KB", lambda client, path: client.request("PUT", path, random_text(100_000)), 7),
    ("GET of 100 KB", lambda client, path: client.request("GET", path), 1.9),
    ("HEAD", lambda client, path: client.request("HEAD", path), 1.9),
    ("LIST", lambda client, _: client.request("GET", "/bucket?list-type=2"), 1.9),
    ("copy of 100 KB", copy, 5),
    ("DELETE", lambda client, path: client.request("DELETE", path), 3),
    ("multipart upload with one part of 100 KB", upload_in_parts, 30),
]


def round_trips(options: Options) -> Iterator[Verdict]:
    """Divide the shortest of a few durations by the round trip between the sites."""
    cluster = Cluster([options.source] * 3, Line(delay_seconds=ROUND_TRIP_SECONDS / 2))
    sites = {"the leader": cluster.leader(), "a follower": cluster.followers()[0]}
    durations: dict[tuple[str, str], list[float]] = defaultdict(list)
    for attempt, role, (name, send, _) in itertools.product(range(ATTEMPTS), sites, REQUESTS):
        began = time.monotonic()
        send(sites[role].client(), f"/bucket/{sites[role].number}-{attempt}")
        durations[name, role].append(time.monotonic() - began)
    for (name, _, limit), role in itertools.product(REQUESTS, sites):
        yield at_most(limit, min(durations[name, role]) / ROUND_TRIP_SECONDS, f"{name}, at {role}")


def sent_since(network: Network, before: list[int]) -> list[int]:
    return [now - then for now, then in zip(network.sent_bytes(), before, strict=True)]


def traffic(options: Options) -> Iterator[Verdict]:
    """Count the bytes on the lines, with their headers, during uploads, downloads and silence."""
    cluster = Cluster([options.source] * 3, Line(delay_seconds=0.04, bits_per_second=50e6))
    network, [uploader, downloader] = cluster.network, cluster.followers()
    payload_bytes = UPLOADS * UPLOAD_BYTES

    before = network.sent_bytes()
    paths = [cluster.write(uploader, UPLOAD_BYTES) for _ in range(UPLOADS)]
    cluster.wait_until_healthy()
    sent = sent_since(network, before)
    yield at_most(2.5, sum(sent) / payload_bytes, "bytes on all lines for each uploaded byte")
    share = sent[uploader.number] / payload_bytes
    yield at_most(2.3, share, "bytes on the uploader's line for each uploaded byte")

    before = network.sent_bytes()
    for path in paths:
        downloader.client().request("GET", path)
    share = sum(sent_since(network, before)) / payload_bytes
    yield at_most(0.05, share, "bytes on all lines for each downloaded byte")

    time.sleep(IDLE_SECONDS)
    before = network.sent_bytes()
    time.sleep(MEASURED_IDLE_SECONDS)
    hourly_bytes = max(sent_since(network, before)) * 3600 / MEASURED_IDLE_SECONDS
    yield at_most(3, hourly_bytes / 1e6, "MB that the busiest site sends in an idle hour")
