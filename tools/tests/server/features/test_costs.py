"""A request does no more work if the server has ten times as much of what it doesn't ask for."""

import contextlib
import gc
import itertools
import threading
import tracemalloc

import pytest

import zs3
from support.boto import raw_client
from support.checksums import md5_base64
from support.client import tagging
from support.versions import id_of, set_versioning

pytestmark = pytest.mark.slow


class Counter:
    """Counts the function calls of the threads that serve requests, while it is the profiler."""

    def __init__(self):
        self.calls = itertools.count()
        self.thread = threading.local()

    def __call__(self, frame, *_):
        if frame.f_code is zs3.Service.respond.__code__:
            self.thread.serves = True
        if hasattr(self.thread, "serves"):
            next(self.calls)

    def work(self, request, prepare=lambda: None, status=None):
        """Return the fewest calls of several tries, since some caches expire each second."""
        counts = []
        for _ in range(7):
            prepare()
            zs3.forget_buckets()  # any other server in this process may do so at any time
            before = next(self.calls)
            answer = request()
            assert answer.status == (status or answer.ok().status)
            counts.append(next(self.calls) - before)
        return min(counts)


@pytest.fixture
def counter():
    threading.setprofile(counter := Counter())
    yield counter
    threading.setprofile(None)


@pytest.fixture(params=[False, True], ids=["standalone", "node"])
def client(request, counter):
    with (
        zs3.start(bucket="photos", min_part_size=1, distributed=request.param) as server,
        contextlib.closing(raw_client(server)) as s3,
    ):
        yield s3


def upload_parts(s3, numbers):
    upload = s3.create_upload("k")
    return upload, [(n, s3.put_part("k", upload, n, b"%05d" % n).ok().etag) for n in numbers]


def assert_flat(costs):
    few, many = costs
    assert not {name: (few[name], many[name]) for name in few if many[name] > 1.15 * few[name]}


@pytest.mark.heavy
def test_a_read_does_not_pay_for_the_other_parts(client, counter):
    def costs(count):
        upload, parts = upload_parts(client, range(1, count + 1))
        page = {"uploadId": upload, "max-parts": 5, "part-number-marker": 20}
        listing = counter.work(lambda: client.get("k", page))
        client.complete("k", upload, parts).ok()
        version = id_of(client.head("k"))  # the response of a slow completion has no version ID
        assert client.get("k", range="bytes=7-17").body == b"00200003000"
        assert client.get("k", {"partNumber": count}).body == b"%05d" % count
        return {
            "ListParts": listing,
            "range": counter.work(lambda: client.get("k", range="bytes=7-17")),
            "end": counter.work(lambda: client.get("k", range="bytes=-7")),
            "part": counter.work(lambda: client.get("k", {"partNumber": count})),
            "version": counter.work(lambda: client.head("k", {"versionId": version})),
            "HEAD": counter.work(lambda: client.head("k")),
            "listing": counter.work(client.list),
        }

    set_versioning(client, "Enabled")
    assert_flat(map(costs, (60, 600)))


@pytest.mark.heavy
def test_a_change_of_a_multipart_object_shows_in_the_next_read(client):
    for numbers in range(1, 200), range(2, 201):
        client.complete("k", *upload_parts(client, numbers)).ok()
        for value in "ab":
            client.on_key("PUT", "k", "tagging", tagging([("tag", value)])).ok()
            assert client.get("k", "tagging").texts("TagSet/Tag/Value") == [value]
            assert client.get("k", range="bytes=-5").body == b"%05d" % numbers[-1]
    client.delete("k").ok()
    assert client.get("k").error == "NoSuchKey"


@pytest.mark.heavy
def test_a_listing_does_not_change_what_the_next_read_gets(client):
    set_versioning(client, "Enabled")
    client.complete("k", *upload_parts(client, range(1, 200))).ok()
    version = id_of(client.head("k"))
    for _ in ("the current version", "a noncurrent version"):
        client.on_bucket("GET", "versions").ok()
        assert client.get("k", {"versionId": version, "partNumber": 199}).body == b"00199"
        client.put("k").ok()


def test_pages_of_parts_go_on_after_a_gap(client):
    numbers = [1, 2, 3, 7, 8, 9999, 10000]
    upload, _ = upload_parts(client, numbers)
    for marker in 0, 2, 3, 5, 8, 9999, 10000:
        page = client.get("k", {"uploadId": upload, "max-parts": 4, "part-number-marker": marker})
        assert page.texts("Part/PartNumber") == [str(n) for n in numbers if n > marker][:4]


@pytest.mark.heavy
def test_a_request_for_some_buckets_does_not_read_the_others(client, counter):
    def costs(count):
        for number in range(count):
            client.on_bucket("PUT", bucket=f"other-{number}").ok()
        assert len(client.service().texts("Buckets/Bucket/Name")) == count + 1
        return {
            "DeleteBucket": counter.work(
                lambda: client.on_bucket("DELETE", bucket="brief"),
                lambda: client.on_bucket("PUT", bucket="brief").ok(),
            )
        }

    assert_flat(map(costs, (10, 100)))


@pytest.mark.heavy
def test_pages_of_buckets_have_each_bucket_once(client):
    names = sorted(f"many-{number}" for number in range(70))
    for name in [*names, "other"]:
        client.on_bucket("PUT", bucket=name).ok()
    first = client.service({"prefix": "many-", "max-buckets": 40})
    following = {"prefix": "many-", "continuation-token": first.text("ContinuationToken")}
    pages = [page.texts("Buckets/Bucket/Name") for page in (first, client.service(following))]
    assert pages == [names[:40], names[40:]]


def test_an_unknown_access_key_is_not_compared_with_all_secret_keys(counter):
    def costs(count):
        acl = ",".join(f"admin:key-{number}:secret-{number}" for number in range(count))
        with (
            zs3.start(acl=acl) as server,
            contextlib.closing(raw_client(server, credential=("admin", "who", "what"))) as s3,
        ):
            assert s3.get("k").error == "InvalidAccessKeyId"
            return {"GET": counter.work(lambda: s3.get("k"), status=403)}

    assert_flat(map(costs, (100, 1000)))


@pytest.mark.heavy
def test_outdated_configurations_do_not_stay_in_memory(client):
    rule = {
        "Status": "Enabled",
        "Filter": zs3.xml(Prefix="x" * 1000),
        "Expiration": zs3.xml(Days=1),
    }
    rules = zs3.xml(Rule=[zs3.xml(ID=number, **rule) for number in range(100)])
    document = zs3.xml(LifecycleConfiguration=rules).encode()
    client.on_bucket("PUT", "lifecycle", document, {"content-md5": md5_base64(document)}).ok()
    tracemalloc.start()
    try:
        for number in range(60):
            body = tagging([("number", str(number))])
            client.on_bucket("PUT", "tagging", body, {"content-md5": md5_base64(body)}).ok()
            client.delete_objects(["k"]).ok()
        gc.collect()
        kept_bytes = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert kept_bytes < 15 * len(document)
