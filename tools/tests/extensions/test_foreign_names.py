"""A queue ignores what other programs put into its directories, such as Synology's @eaDir."""

import contextlib
import http.client
import os

import pytest

import zs3
from support.servers import ACL, Server, wait_until
from zs3_tools.cluster.membership.leaving import unsent_queues
from zs3_tools.extensions._queues.durable_queue import DurableQueue

FOREIGN_FILES = ["Thumbs.db", f"{'0' * 20}-0123.sync-conflict"]


@pytest.fixture
def queue(tmp_path):
    options = {"data_dir": str(tmp_path), "fsync": False}
    queue = DurableQueue(zs3.Settings({}, zs3.API, options=options), "queue")
    os.makedirs(f"{queue.directory}/@eaDir")
    for name in FOREIGN_FILES:
        (tmp_path / ".queue" / name).write_text('"foreign"\n' * 2)
    return queue


def test_a_queue_sends_and_deletes_only_its_own_messages(queue):
    queue.add("own")
    assert list(queue) == [("own", True)]
    assert {*os.listdir(queue.directory)} == {"@eaDir", *FOREIGN_FILES}


def test_a_queue_counts_only_its_own_messages(queue):
    queue.add("own")
    assert queue.measure()[0] == queue.count_up_to(10) == 1


def test_foreign_names_keep_no_node_from_leaving(queue, tmp_path):
    (tmp_path / f".zfs/snapshot/{'0' * 20}-daily").mkdir(parents=True)
    assert unsent_queues(str(tmp_path)) == []


def test_foreign_directories_become_no_queue_and_stop_no_cleanup(folder):
    for parent in (".events", ".watch/.listeners/photos"):
        (folder / parent / "@eaDir").mkdir(parents=True)
        os.utime(folder / parent / "@eaDir", (0, 0))
    options = ACL, "--extension=events", "--bucket=photos", "--workers=1"
    with Server(*options, data=folder) as server, contextlib.closing(server.client("photos")) as s3:
        query = "events=s3%3AObjectCreated%3A%2A&ping=1"
        with contextlib.closing(http.client.HTTPConnection(s3.host, timeout=10)) as listener:
            headers = s3.signed_head("GET", "/photos", query)
            listener.request("GET", f"/photos?{query}", headers=headers)
            with listener.getresponse():
                s3.put("k").ok()
        wait_until(lambda: os.listdir(folder / ".watch") == [".listeners"])
        assert b"eaDir" not in s3.request("GET", "/_zs3/status").ok().body
    assert not (folder / ".events/%40eaDir").exists()
