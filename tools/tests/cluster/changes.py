"""Random changes to buckets, versions, tags and locks, as commands for the log of a cluster."""

import base64
import random

import zs3
from zs3 import VersionName
from zs3_dist import Log, Message, Value, revision
from zs3_tools.cluster.database.protections import LEGAL_HOLD, LOCK_SETTING, RETENTION
from zs3_tools.server.storage.versions import SUSPENDED

BUCKETS = ("photos", "photos", "backups", "backups", "scratch")
KEYS = ("one", "two", "three")
SETTINGS = ("policy", "x-amz-acl", "lifecycle", "cors")
KINDS = (
    *("put", "put", "put", "put", "delete", "delete", "erase", "erase"),
    *("tag", "tag", "hold", "retain", "configure", "configure", "versioning", "lock", "drop"),
)


def has_lock(value: Value) -> bool:
    """Whether a version is locked. No retention period of these changes ever expires."""
    headers = value["info"].get("headers", {})
    return headers.get(LEGAL_HOLD) == "ON" or RETENTION in headers


def random_change(pick: random.Random, log: Log, now: float, identity: str) -> Message:
    """A command that a node with this log could send for a client. Half of the contents repeat."""
    bucket = pick.choice(BUCKETS)
    record = log.bucket(bucket)
    if record is None:
        settings = {zs3.VERSIONING: zs3.ENABLED} if bucket == "backups" else {}
        fields = {"do": "create", "record": {"created": now, "settings": settings}}
    else:
        kind = pick.choice(KINDS)
        key = KEYS[0] if bucket == "scratch" else pick.choice(KEYS)
        if bucket == "scratch":  # it is often empty, so that it can be deleted
            kind = pick.choice(("put", "delete", "delete", "drop", "drop", "configure"))
        fields = (
            change_bucket(pick, kind, record, identity)
            or change_version(pick, kind, list(log.versions(bucket, key)), identity)
            or write(pick, kind, key, now, identity)
        )
    return {"id": identity, "after": log.applied.position, "bucket": bucket, **fields}


def change_bucket(pick: random.Random, kind: str, record: Value, identity: str) -> Message:
    settings = record["settings"]
    fields = {"do": "set", "key": "", "seen": revision(record)}
    if kind == "drop":
        return {"do": "drop"}
    if kind == "configure":
        return fields | {"name": pick.choice(SETTINGS), "value": pick.choice(("", identity))}
    if kind == "versioning" and LOCK_SETTING not in settings:
        return fields | {"name": zs3.VERSIONING, "value": pick.choice((zs3.ENABLED, SUSPENDED))}
    if kind == "lock" and settings.get(zs3.VERSIONING) == zs3.ENABLED:
        return fields | {"name": LOCK_SETTING, "value": identity}
    return {}


def change_version(pick: random.Random, kind: str, rows: list, identity: str) -> Message:
    if not rows:
        return {}
    row = key, name, value = pick.choice(rows)
    version = VersionName(name).id
    fields = {"do": "set", "key": key, "version": version, "seen": revision(row)}
    if kind == "erase" and not has_lock(value):
        return fields | {"do": "erase"}
    if kind == "tag":
        return fields | {"name": "x-amz-tagging", "value": pick.choice(("", identity))}
    if kind == "hold" and version != "null":
        return fields | {"name": LEGAL_HOLD, "value": pick.choice(("ON", "ON", "OFF"))}
    if kind == "retain" and version != "null":
        old = value["info"].get("headers", {}).get(RETENTION, "")
        year = pick.randrange(3000, 9000)
        new = f"{pick.choice(('COMPLIANCE', 'GOVERNANCE'))} {year}-01-01T00:00:00.000Z"
        if not old.startswith("COMPLIANCE") or (new.startswith("COMPLIANCE") and new > old):
            return fields | {"name": RETENTION, "value": new}
    return {}


def write(pick: random.Random, kind: str, key: str, now: float, identity: str) -> Message:
    text = pick.choice(("same", identity))
    info = {"size": len(text), "etag": text, "modified": now}
    value = {"info": info, "inline": base64.b64encode(text.encode()).decode()}
    return {
        "do": "write",
        "key": key,
        "value": None if kind == "delete" else value,
        # Clocks are coarse and can be far behind, so two sides can give versions the same name.
        "moment": (int(now) + pick.choice((0, 0, 995, 1000))) * 10**9,
        "token": f"{pick.getrandbits(32):08x}",
    }
