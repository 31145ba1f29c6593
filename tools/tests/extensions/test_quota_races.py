"""A quota rejects no upload that fits, whatever is stored while the bucket is counted."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest

import zs3
from support.client import race
from support.servers import ACL, CHANGED, Server, distributed, wait_for_peers, wait_until
from support.usage import NO_REST, PATIENT_UPLOADS, stored_count

pytestmark = pytest.mark.slow

# hold(NAME) waits while the file hold-NAME exists, and creates the file held-NAME. The server calls
# it once it has stored an object, and when a count has seen the parts, but not yet the objects.
HOLDS = f"""{PATIENT_UPLOADS}
{NO_REST}
# On a busy machine, the count at the start could come after the deletion in the fixture `server`.
importlib.import_module(package + "._usage.counts").BucketCounter.keep_counting = lambda *_: None
import time, zs3_dist
def hold(name):
    while os.path.exists(f"hold-{{name}}"):
        open(f"held-{{name}}", "w").close()
        time.sleep(0.01)
for store in zs3.FileStore, zs3_dist.DistributedStore:
    def put_object(self, bucket, key, *rest, real=store.put_object):
        info = real(self, bucket, key, *rest)
        hold(key)
        return info
    def scan(self, bucket, *rest, real=store.scan):
        if bucket == "photos":
            hold("count")
        return real(self, bucket, *rest)
    store.put_object = put_object
    store.scan = scan
"""


@pytest.fixture(params=["standalone", "cluster"])
def server(request, tmp_path):
    """A server whose bucket is empty. Its count says that the bucket is full."""
    options = distributed([]) if request.param == "cluster" else ["--workers=1"]
    options += ACL, "--quota=photos=1000", "--bucket=photos"
    with Server(*options, data=tmp_path / "data", prelude=CHANGED.format(HOLDS)) as running:
        assert put(running, "old", 500) == 200
        with contextlib.closing(running.client("photos")) as s3:
            s3.delete("old").ok()
        yield running


def put(server, key, size, bucket="photos"):
    with contextlib.closing(server.client(bucket)) as s3:
        return s3.put(key, bytes(size)).status


@contextlib.contextmanager
def holding(directory, name):
    """Yield a function that waits until the server is held."""
    (directory / f"hold-{name}").touch()
    try:
        yield lambda: wait_until((directory / f"held-{name}").exists)
    finally:
        (directory / f"hold-{name}").unlink()


@pytest.mark.parametrize(("size", "status"), [(500, 200), (501, 403)])
def test_an_upload_that_is_stored_but_not_finished_counts_once(server, tmp_path, size, status):
    with ThreadPoolExecutor(2) as pool:
        with holding(tmp_path, "first") as wait:
            first = pool.submit(put, server, "first", 500)
            wait()
            second = pool.submit(put, server, "second", size)
            wait_until(lambda: stored_count(server.data, "photos")["objects"] == 1)
        assert (first.result(), second.result()) == (200, status)


@pytest.mark.parametrize(("size", "status"), [(500, 200), (501, 403)])
def test_a_multipart_upload_that_is_completed_during_a_count_counts_once(
    server, tmp_path, size, status
):
    with ThreadPoolExecutor(1) as pool, contextlib.closing(server.client("photos")) as s3:
        upload = s3.create_upload("first")
        etag = s3.put_part("first", upload, 1, bytes(500)).ok().etag
        with holding(tmp_path, "count") as wait:
            second = pool.submit(put, server, "second", size)
            wait()
            s3.complete("first", upload, [(1, etag)]).ok()
        assert second.result() == status


def test_the_parts_of_an_ended_upload_use_no_quota(tmp_path):
    options = ACL, "--quota=photos=1000", "--bucket=photos"
    with (
        Server(*options, data=tmp_path / "data") as server,
        contextlib.closing(server.client("photos")) as s3,
    ):
        upload = s3.create_upload("first")
        s3.put_part("first", upload, 1, bytes(500)).ok()
        (server.data / zs3.UPLOADS / "photos" / upload / "00000").unlink()  # as its end does first
        assert put(server, "second", 1000) == 200


@pytest.mark.heavy
def test_concurrent_uploads_to_three_nodes_fill_a_quota_exactly(tmp_path):
    size = 200_000
    with contextlib.ExitStack() as stack:
        nodes = []
        for name in "abc":
            (tmp_path / name).mkdir()
            options = ACL, f"--quota=*={6 * size}", "--gossip-interval-ms=100"
            node = Server(*options, *distributed(nodes[:1]), data=tmp_path / name / "data")
            nodes.append(stack.enter_context(node))
        wait_for_peers(nodes)
        for bucket in (f"round-{number}" for number in range(10)):
            with contextlib.closing(nodes[0].client(bucket)) as s3:
                s3.on_bucket("PUT").ok()

            def send(number, bucket=bucket):
                if number < 3:
                    return put(nodes[number % 2], str(number), size, bucket)
                with contextlib.closing(nodes[number % 2].client(bucket)) as s3:
                    return s3.multipart(str(number), [bytes(size)]).status

            assert list(race(6, send)) == [200] * 6
            assert put(nodes[2], "more", 1, bucket) == 403
