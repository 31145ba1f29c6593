"""A node closes its store while background jobs and extensions may still be using it."""

import contextlib
import io

import pytest

import zs3
from support.nodes import BIG
from support.servers import FLAGS, QUICK_KEY, Server, wait_until
from support.signatures import ADMIN

# The jobs that sleep for minutes wake up many times between the end of main() and the exit.
SLOW_EXIT = f"""import os, time, zs3
{QUICK_KEY}
sleep = time.sleep
time.sleep = lambda seconds: sleep(min(seconds, 0.1))
patch_names(STEADY_SECONDS=0)
status = zs3.main()
sleep(1)
os._exit(status)"""


def upload(store, data):
    store.put_object("bucket", "key", zs3.Body(io.BytesIO(data), len(data)), {}, zs3.NO_CONDITION)


OPERATIONS = {
    "list buckets": lambda store: store.list_buckets(),
    "create a bucket": lambda store: store.create_bucket("other"),
    "list objects": lambda store: list(store.scan("bucket", "", "", "")),
    "look at an object": lambda store: store.stat_object("bucket", "key"),
    "upload an inline object": lambda store: upload(store, b"small"),
    "upload blocks": lambda store: upload(store, BIG),
    "delete": lambda store: store.delete_object("bucket", "key", zs3.NO_CONDITION),
}


@pytest.mark.parametrize("operation", OPERATIONS)
def test_a_closed_store_raises_SlowDown_and_does_not_blame_the_disk(lonely, operation):
    store = lonely.store
    store.create_bucket("bucket")
    upload(store, b"old")
    store.close()
    with pytest.raises(zs3.S3Error) as raised:
        OPERATIONS[operation](store)
    assert (raised.value.code, raised.value.message) == ("SlowDown", "This node is stopping.")


@pytest.mark.slow
def test_jobs_that_wake_up_while_a_node_exits_log_no_traceback(tmp_path):
    with Server(*FLAGS, data=tmp_path / "target") as target:
        flags = [*FLAGS, "--distributed", "--host=127.0.0.1", "--bucket=bucket"]
        flags += [f"--extension={name}" for name in ("aws", "events", "metrics", "usage")]
        flags.append(f"--mirror=http://{ADMIN[1]}:{ADMIN[2]}@127.0.0.1:{target.port}")
        with (
            Server(*flags, data=tmp_path / "node", prelude=SLOW_EXIT) as node,
            contextlib.closing(node.client("bucket")) as s3,
        ):
            s3.put("first", BIG).ok()
            wait_until((target.data / "bucket" / "first").exists)
            s3.put("last", BIG).ok()
            assert node.stop() == 0
            assert "Traceback" not in "\n".join(node.lines)
