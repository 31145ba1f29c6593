"""Keeps the dates of a key in order after a clock has been set back.

A cache that asks with If-Modified-Since would otherwise keep a replaced object."""

import math

from zs3 import MAX_SKEW_SECONDS, VersionName
from zs3_dist import FEW, HEAD, Cluster, Value

from ..node.clocks import STEP_SECONDS

LAST_WRITTEN = f"SELECT {HEAD} FROM versions ORDER BY rowid DESC LIMIT {FEW}"  # see STAMP_SHIFT
MAX_LEAD_SECONDS = 2 * MAX_SKEW_SECONDS  # a later date is a mistake, which should not live on


def date_after_predecessor(cluster: Cluster, bucket: str, key: str, value: Value) -> None:
    """Change the date in a new version's value, if the key's latest version has a later date."""
    log = cluster.log
    now = value["info"]["modified"]
    with log.lock:
        if log.latest_moment == math.inf:  # this is the first write since the start
            times = [VersionName(name).time for _, _, name, _, _ in log.verified(LAST_WRITTEN)]
            log.latest_moment = max(times, default=0)
    if STEP_SECONDS <= log.latest_moment / 1e9 - now <= MAX_LEAD_SECONDS:
        cluster.refresh()  # this node may not have applied the predecessor yet
    if not (row := log.find(bucket, key, is_read=True)):
        return
    date = row.name.time / 1e9 if row.is_marker else row.value["info"]["modified"]
    if not 0 < date - now <= MAX_LEAD_SECONDS:
        return
    if date - now >= STEP_SECONDS and not row.is_marker:
        # HTTP dates have whole seconds, so add a second. But add no more than has really passed, or
        # the dates of a busy key would run away.
        passed = now - row.value.get("written", date)
        date += STEP_SECONDS if abs(passed) >= STEP_SECONDS else max(passed, 0.0)
    value["written"] = now
    value["info"]["modified"] = date
