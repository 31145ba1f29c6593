"""Real logs without a network, and the commands that tests commit to them."""

import contextlib
import sqlite3

import zs3_dist
from zs3_tools.cluster.database.replaceable_log import ReplaceableLog

NODES = [zs3_dist.node_hex(node) for node in (1, 2, 3)]


@contextlib.contextmanager
def new_log(path=":memory:"):
    """Open the log of a cluster with two voters, a third member, and an empty bucket."""
    with contextlib.closing(ReplaceableLog(str(path))) as log:
        members = {node: f"node{node[-1]}:9000" for node in NODES}
        log.bootstrap("c", {"cluster": "c", "members": members, "voters": NODES[:2]})
        log.confirm()
        commit(log, "create", bucket="bucket", record={"created": 1, "settings": {}})
        yield log


def connection_of(log):
    """Return the SQLite connection through which a log reaches its disk."""
    return next(each for each in vars(log).values() if isinstance(each, sqlite3.Connection))


def commit(log, do, **fields):
    """Commit a command, and return its result. The same commands give the same log."""
    command = {"do": do, "id": str(log.applied.position), **fields}
    with log.lock:
        log.commit(zs3_dist.pack([command]).decode())
    return log.result(command["id"])


def content(digit, headers=()):
    """Return a version with one block. Its ETag and its block's hash consist of the digit."""
    info = {"size": 1, "etag": digit, "modified": 1, "headers": dict(headers)}
    return {"info": info, "blocks": [[1, digit * 64]]}


def write(log, value, key="key", **changes):
    """Commit a version, or a deletion for None. Return the version's name."""
    fields = {"moment": 1, "token": f"{log.applied.position:08x}"} | changes
    return commit(log, "write", bucket="bucket", key=key, value=value, **fields)["name"]


def configure(log, name, value, key="", **fields):
    return commit(log, "set", bucket="bucket", key=key, name=name, value=value, **fields)


def erase(log, version, **fields):
    return commit(log, "erase", bucket="bucket", key="key", version=version, **fields)


def etags(log):
    """Return the ETags of all versions, in the order of a listing."""
    return [value["info"]["etag"] for _, _, value in log.scan("bucket", every=True)]
