"""Translate the status report for `mc admin info`. The server appears as one drive."""

from __future__ import annotations

import time

from zs3 import status_report

from ..._minio.accounts import Accounts
from .operations import Call, Json

START_TIME = time.monotonic()


def usage_totals(report: Json) -> Json:
    """Return the numbers of buckets, objects and bytes, once the extension usage has them all."""
    counts = report.get("usage", {}).get("buckets", {})
    rows = [counts.get(name, {}) for name in report["buckets"] or ()]
    if not all(row.get("counted") for row in rows):
        return {}  # with only the number of buckets, mc would print "0 B Used"
    return {
        "buckets": {"count": len(rows)},
        "objects": {"count": sum(row["objects"] for row in rows)},
        "usage": {"size": sum(row["bytes"] for row in rows)},
    }


def server_info(accounts: Accounts, call: Call) -> Json:
    """Return the server's version, state and disk space."""
    report = status_report(call.service)
    is_ready = report["ready"]
    disk = report["disk"] or {"total_bytes": 0, "free_bytes": 0}
    endpoint = call.request.header("host")
    drive = {
        "endpoint": report["data_dir"],
        "path": report["data_dir"],
        "state": "ok" if is_ready else "offline",
        "totalspace": disk["total_bytes"],
        "usedspace": disk["total_bytes"] - disk["free_bytes"],
        "availspace": disk["free_bytes"],
    }
    server = {
        "state": "online",
        "endpoint": endpoint,
        "uptime": int(time.monotonic() - START_TIME),
        "version": f"zs3 {report['version']}",
        "network": {endpoint: "online"},
        "drives": [drive],
        "poolNumber": 1,
    }
    backend = {
        "backendType": "Erasure",  # MinIO's name even for one drive; mc shows no other kind
        "onlineDisks": int(is_ready),
        "offlineDisks": int(not is_ready),
        "totalSets": [1],
        "totalDrivesPerSet": [1],
    }
    mode = "online" if is_ready else "offline"
    return {"mode": mode, "backend": backend, "servers": [server], **usage_totals(report)}
