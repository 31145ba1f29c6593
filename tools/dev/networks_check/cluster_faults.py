"""Scenarios in which the line of a cluster's site is congested or fails."""

import operator
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from statistics import mean, median

from networks_check.nodes import GOOD_LINE, WRITES, Cluster, Request
from networks_check.scenario import Options, Verdict, at_most
from networks_check.sites import Site

IDLE_SECONDS = 65  # then spare connections have closed, so a handshake meets the delay
GRACE_SECONDS = 60
CONGESTED_SECONDS = 150
FAILOVERS = 10


def use_with_delay(cluster: Cluster, site: Site, delay: float, seconds: float) -> list[Request]:
    cluster.network.change(site, delay_seconds=delay)
    requests = cluster.use(seconds)
    cluster.network.change(site, delay_seconds=GOOD_LINE.delay_seconds)
    return requests


def none_fails(requests: Sequence[Request], text: str) -> Verdict:
    failed = [request for request in requests if request.error]
    text = f"{text}: {len(failed)} of {len(requests)} requests failed"
    if requests:
        text += f", and the slowest took {max(request.seconds for request in requests):.1f} s"
    for request in failed[:3]:
        text += f"\n    at {request.start:.0f} s, site {request.site.number}, {request.kind}:"
        text += f" after {request.seconds:.1f} s, {request.error}"
    return Verdict(bool(requests) and not failed, text)


def nothing_is_lost(cluster: Cluster) -> Verdict:
    lost = cluster.lost_objects()
    return Verdict(not lost, f"acknowledged objects that a site cannot read: {lost or 'none'}")


def congestion(options: Options, at_leader: bool, tls: bool) -> Iterator[Verdict]:
    """Another upload fills a modem's queue, which delays the site's packets by three seconds.

    A second cluster shows the usual times. It works at the same time, under the same other load.
    """
    cluster = Cluster([options.source] * 3, tls=tls)
    control = None if at_leader else Cluster([options.source] * 3, tls=tls)
    cluster.use(5)
    time.sleep(IDLE_SECONDS)
    congested = cluster.leader() if at_leader else cluster.followers()[0]
    others = [site for site in cluster.sites if site is not congested]
    with ThreadPoolExecutor() as pool:
        usual = pool.submit(control.use, CONGESTED_SECONDS) if control else None
        requests = use_with_delay(cluster, congested, 3, CONGESTED_SECONDS)
    late = [request for request in requests if request.start >= GRACE_SECONDS]
    local = [request for request in late if request.site is congested]
    yield none_fails(local, "at the congested site, after the first minute")
    yield none_fails([each for each in late if each.site in others], "at the other sites")
    if usual:
        for kind in WRITES:
            seconds = [median_seconds(requests, site.number, kind) for site in others]
            usual_seconds = [median_seconds(usual.result(), site.number, kind) for site in others]
            ratio = max(map(operator.truediv, seconds, usual_seconds))
            yield at_most(2, ratio, f"the median {kind} at another site, relative to the usual")
    yield nothing_is_lost(cluster)


def median_seconds(requests: Sequence[Request], site: int, kind: str) -> float:
    return median(
        each.seconds for each in requests if (each.site.number, each.kind) == (site, kind)
    )


def failover(options: Options) -> Iterator[Verdict]:
    """The leader's packets vanish, in a cluster of each checkout."""
    clusters = [Cluster([source] * 3) for source in (options.source, options.baseline)]

    def measure(cluster: Cluster) -> float:
        return mean(cluster.failover_seconds() for _ in range(FAILOVERS))

    with ThreadPoolExecutor() as pool:
        ours, theirs = pool.map(measure, clusters)
    text = f"the mean failover, {ours:.1f} s, relative to the baseline's {theirs:.1f} s"
    yield at_most(1.2, ours / theirs, text)
    yield nothing_is_lost(clusters[0])


def trials(cluster: Cluster) -> list[Verdict]:
    """Disturb a cluster in ways that earlier releases can survive too."""
    verdicts = [none_fails(cluster.use(10), "on good lines")]
    for role, site in ("follower", cluster.followers()[0]), ("leader", cluster.leader()):
        requests = use_with_delay(cluster, site, 1, 40)
        verdicts.append(none_fails(requests, f"with a second of delay at the {role}"))
        cluster.wait_until_healthy()
    follower = cluster.followers()[0]
    cluster.network.change(follower, is_up=False)
    requests = [request for request in cluster.use(20) if request.site is not follower]
    cluster.network.change(follower, is_up=True)
    verdicts.append(none_fails(requests, "at the other sites, while a follower is offline"))
    cluster.wait_until_healthy()
    verdicts.append(at_most(12, cluster.failover_seconds(), "the seconds of a failover"))
    return [*verdicts, nothing_is_lost(cluster)]


def two_releases(options: Options) -> Iterator[Verdict]:
    """Clusters of both checkouts must pass each trial that the baseline passes alone."""
    new, old = options.source, options.baseline
    mixtures = {"old, new and old": [old, new, old], "new, old and new": [new, old, new]}
    clusters = [Cluster(sources) for sources in ([old] * 3, *mixtures.values())]
    with ThreadPoolExecutor() as pool:
        alone, *results = pool.map(trials, clusters)
    for name, verdicts in zip(mixtures, results, strict=True):
        for verdict, baseline in zip(verdicts, alone, strict=True):
            remark = "" if baseline.has_passed else " (the baseline alone fails this trial)"
            has_passed = verdict.has_passed or not baseline.has_passed
            yield Verdict(has_passed, f"{name}{remark}, {verdict.text}")
