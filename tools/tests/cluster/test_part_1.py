"""Part 1 of zs3_dist.py is a cluster by itself, and one table has the phases of Part 2."""

from __future__ import annotations

import contextlib
import sqlite3

import pytest

import zs3_dist
from support.fixed_cluster import fixed_cluster
from support.nodes import BIG
from support.servers import wait_until


def leads(server):
    with contextlib.closing(sqlite3.connect(server.data / ".index" / "records.db")) as db:
        term = zs3_dist.read_setting(db, "term").value
    return term.endswith(zs3_dist.block_hash(f"127.0.0.1:{server.port}".encode())[:40])


@pytest.mark.heavy
def test_part_1_collects_garbage_and_survives_the_loss_of_its_leader(tmp_path):
    def copies():
        return len(list(tmp_path.glob("*/.cas/??/*.blob")))

    with fixed_cluster(tmp_path, "--gc-grace=1") as servers, contextlib.ExitStack() as stack:
        clients = {s: stack.enter_context(contextlib.closing(s.client("photos"))) for s in servers}
        s3 = clients[servers[0]]
        assert s3.unsigned("GET", "/_zs3/ping").status == 404  # Part 2 has the status
        s3.on_bucket("PUT").ok()
        s3.put("kept", BIG).ok()
        s3.put("garbage", b"x" * 5000).ok()
        wait_until(lambda: copies() == 12)
        s3.on_key("DELETE", "garbage")
        wait_until(lambda: copies() == 9)
        [leader] = filter(leads, servers)
        leader.process.kill()
        one, other = (clients[server] for server in servers if server is not leader)
        one.put("later", BIG[1:]).ok()
        assert (other.get("kept").body, other.get("later").body) == (BIG, BIG[1:])


def test_the_table_of_phases_has_every_message_and_job(lonely):
    jobs = {job.__name__ for job, _ in lonely.store.jobs} | {"depart", "discover", "begin", "send"}
    without_json = {"store", "fetch", "pulse"}
    assert sorted(zs3_dist.PHASES) == sorted([*zs3_dist.MESSAGES, *without_json, *jobs])
    assert all({*zs3_dist.PHASES[name]} == {*zs3_dist.Phase} for name in without_json)
