"""Applies lifecycle rules: deletes the objects, versions and uploads that have expired."""

import contextlib
import functools
import math
import time
from dataclasses import replace
from typing import Any

from zs3 import (
    LOG,
    NO_CONDITION,
    BucketInfo,
    Condition,
    ObjectInfo,
    Request,
    S3Error,
    Service,
    Store,
    discard_upload,
    existing,
    find_upload,
    iso_date,
    make_change,
    no_sync,
    open,
    request_for,
    save,
    sha256_hex,
    steps_for,
    unix_time,
)

from ..storage.clock import CLOCK, CLOCK_SECONDS, DAY_SECONDS, note_time, uptime
from ..storage.nodes import node_of
from ..storage.versions import Version, versions_in
from .lifecycle_rules import (
    FOUND,
    MAX_REPORTED_DAYS,
    MAX_SWEEP_SECONDS,
    RULES_SECONDS,
    age_start,
    expiry,
    midnight_after,
    noncurrent_expiry,
    rules_for,
    rules_of,
    swept_bucket,
)

# A hash of the day and the rules of a bucket's last sweep, followed by the sweep's start time while
# it is running. It is in the file .locks/swept/BUCKET or, in a cluster, in this bucket setting.
SWEPT = "zs3-swept"


def expire_object(sweep: Request, bucket: BucketInfo, info: ObjectInfo, now: float) -> None:
    """Delete an object if it has expired. The rules are read again, in case they have changed."""

    def check(current: ObjectInfo | None) -> None:  # the object may have been replaced by now
        if current is None or expiry(rules, current)[0] > now:
            raise S3Error("NoSuchKey")

    if age_start(bucket, info) == math.inf:
        sweep.store.change(bucket.name, info.key, FOUND, f"{info.etag} {now + CLOCK_SECONDS}")
    elif expiry(bucket, info)[0] <= now:
        rules = swept_bucket(sweep)
        request = request_for(sweep, info.key, "")
        existing(make_change, request, sweep.store.delete_object, Condition(guards=(check,)))


def expired_versions(sweep: Request, now: float, versions: list[Version]) -> set[str]:
    """Return the marks of the versions of one key that have expired.

    These are noncurrent versions, and a delete marker that has no other versions left. The rules
    are read again, in case they have changed.
    """
    bucket = swept_bucket(sweep)
    latest = versions[0]
    newer = 0
    expired: set[str] = set()
    noncurrent = versions[1:] if latest.is_latest else versions
    for version in noncurrent:
        if noncurrent_expiry(bucket, version, newer) <= now:
            request = request_for(sweep, version.key, version.id)
            info = version.info
            # An extension, such as Object Lock, protects the version.
            with contextlib.suppress(S3Error):
                make_change(request, lambda *given, info=info: given[-1].check(info), NO_CONDITION)
                expired.add(version.mark)
        if not version.is_marker:
            newer += 1
    is_lone_marker = latest.is_latest and latest.is_marker and len(expired) == len(noncurrent)
    if is_lone_marker and any(
        rule.drops_markers or now >= min(rule.date, midnight_after(latest.info.modified, rule.days))
        for rule in rules_for(bucket, latest.info)
    ):
        make_change(request_for(sweep, latest.key, latest.id), lambda *_: None, NO_CONDITION)
        expired.add(latest.mark)
    return expired


def sweep_bucket(service: Service, bucket: BucketInfo, now: float) -> None:
    """Delete a bucket's expired objects, uploads and versions, using internal requests."""
    store = service.store
    settings = service.settings
    sweep = Request("DELETE", "", "", {}, settings, bucket=bucket.name, store=store)
    sweep.steps = steps_for(sweep)
    bucket = swept_bucket(sweep)
    for prefix in {rule.prefix for rule in rules_of(bucket) if rule.days or rule.date < math.inf}:
        for info in store.scan(bucket.name, prefix, "", ""):
            try:
                expire_object(sweep, bucket, info, now)
            except (S3Error, OSError) as error:
                LOG.info("cannot delete the expired object %s/%s: %s", bucket.name, info.key, error)
    for upload_id in store.upload_ids(bucket.name):
        if upload := find_upload(store, bucket.name, upload_id):
            info = replace(upload.record, key=upload.key)
            if expiry(swept_bucket(sweep), info, is_upload=True)[0] <= now:
                discard_upload(store, bucket.name, upload_id)
    if versions := versions_in(store, bucket.name):
        versions.prune(bucket.name, functools.partial(expired_versions, sweep, now))


def _sweep_hash(day: float, rules: str) -> str:
    """Return the hash in SWEPT for a day since 1970."""
    return sha256_hex(f"{day:.1f} {rules}".encode())


def _last_sweep(store: Store, bucket: BucketInfo) -> tuple[str, float]:
    """Return the hash in SWEPT, and when that sweep began, or infinity if it has finished."""
    text = bucket.settings.get(SWEPT, "")
    try:
        if files := store.local_files:
            with open(files.directory(bucket.name, ".locks/swept"), encoding="ascii") as file:
                text = file.read()
        state, _, began = text.partition(" ")
        return state, float(began or math.inf)
    except OSError, ValueError:  # missing or damaged, which only costs another sweep
        return "", math.inf


def _note_sweep(store: Store, bucket: str, text: str) -> None:
    """Store a bucket's SWEPT. Raises S3Error or OSError."""
    if files := store.local_files:
        files.guard()
        save(files.directory(bucket, ".locks/swept"), text, no_sync)
    else:
        store.change(bucket, "", SWEPT, text)


def sweep_buckets(service: Service, now: float) -> None:
    """Sweep each bucket that has lifecycle rules once a day, and whenever its rules change.

    The process that starts a sweep records that in SWEPT. If the sweep has not finished after
    MAX_SWEEP_SECONDS, another process takes over. The first S3Error or OSError is raised after all
    buckets have been tried.
    """
    buckets = [info for info in service.store.list_buckets() if "lifecycle" in info.settings]
    errors: list[Exception] = []
    for info in buckets:
        state = _sweep_hash(now // DAY_SECONDS, info.settings["lifecycle"])
        swept, began = _last_sweep(service.store, info)
        if swept != state or now - began >= MAX_SWEEP_SECONDS:
            try:
                with contextlib.suppress(OSError):  # even on a full disk, go on and free some space
                    _note_sweep(service.store, info.name, f"{state} {now}")
                sweep_bucket(service, info, now)
                _note_sweep(service.store, info.name, state)
            except (S3Error, OSError) as error:
                errors.append(error)
    if errors:
        raise errors[0]


@functools.lru_cache(maxsize=1024)
def _day_of_sweep(swept: str, rules: str, last_day: int) -> str | None:
    """Return the date that a hash in SWEPT stands for, or None if that sweep had other rules."""
    for day in range(last_day, last_day - MAX_REPORTED_DAYS, -1):
        if _sweep_hash(day, rules) == swept:
            return iso_date(day * DAY_SECONDS)[:10]
    return None


def report_sweep(store: Store, bucket: BucketInfo) -> dict[str, Any]:
    """Return on which day a bucket's current rules were last applied, and whether to the end."""
    swept, began = _last_sweep(store, bucket)
    # After a start, the clock may be behind the recorded time, which can itself be hours old.
    tomorrow = int(max(filter(math.isfinite, (unix_time(), CLOCK.last))) // DAY_SECONDS) + 1
    day = _day_of_sweep(swept, bucket.settings["lifecycle"], tomorrow) if swept else None
    return {"last_run": day, "finished": day is not None and began == math.inf}


def sweep_at_once(service: Service, now: float) -> None:
    """Delete what has expired in all buckets, even if they were already swept today."""
    for info in filter(rules_of, service.store.list_buckets()):
        sweep_bucket(service, info, now)


def expire_objects(service: Service) -> None:
    """Periodically delete expired objects and uploads. Runs forever."""
    while not service.settings.read_only:
        steady = note_time(service.store, unix_time(), uptime())
        try:
            if steady is not None and not node_of(service.store).clock_is_wrong():
                sweep_buckets(service, steady)
        except (S3Error, OSError) as error:
            LOG.info("cannot delete all expired objects, will try again in an hour: %s", error)
            time.sleep(MAX_SWEEP_SECONDS)
        time.sleep(RULES_SECONDS)
