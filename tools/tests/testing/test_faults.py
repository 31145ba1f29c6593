"""Failures on demand, and the list of received requests."""

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from botocore import exceptions
from botocore.config import Config

from support.boto import NO_RETRIES, error_of, raw_client
from support.client import post_presigned
from support.servers import wait_until
from zs3_tools import testing

PHOTOS = {"Bucket": "photos"}
CAT = {"Bucket": "photos", "Key": "cat"}


@pytest.fixture(
    scope="module",
    params=[False, pytest.param(True, marks=pytest.mark.slow)],
    ids=["threads", "own process"],
)
def running(request):
    with testing.start(bucket="photos,logs", own_process=request.param) as server:
        yield server, server.client(config=NO_RETRIES)


@pytest.fixture
def server(running):
    running[0].reset()
    return running[0]


@pytest.fixture
def s3(running, server):
    return running[1]


def test_an_error_applies_the_given_number_of_times_and_changes_nothing(server, s3):
    server.fail("PutObject", "SlowDown", times=2)
    server.fail("PutObject", "KMS.DisabledException", status=400)
    for expected in ("SlowDown", "SlowDown", "KMS.DisabledException"):
        assert error_of(s3.put_object, **CAT, Body=b"meow") == expected
        assert error_of(s3.get_object, **CAT) == "NoSuchKey"
    s3.put_object(**CAT)
    assert [request.status for request in server.requests("PutObject")] == [503, 503, 400, 200]


def test_a_fault_selects_by_operation_bucket_and_key(server, s3):
    server.fail("Put*", "AccessDenied", bucket="photos", key="a[1]/*", times=None)
    for _ in range(3):
        assert error_of(s3.put_object, **PHOTOS, Key="a[1]/b/c") == "AccessDenied"
    assert error_of(s3.put_object, **PHOTOS, Key="a1/b") == ""
    assert error_of(s3.put_object, Bucket="logs", Key="a[1]/b") == ""
    assert error_of(s3.delete_object, **PHOTOS, Key="a[1]/b") == ""


def test_concurrent_requests_use_a_fault_exactly_as_often_as_asked(server, s3):
    server.fail("ListObjectsV2", times=7)
    with ThreadPoolExecutor(8) as threads:
        codes = list(threads.map(lambda _: error_of(s3.list_objects_v2, **PHOTOS), range(20)))
    assert codes.count("InternalError") == 7


def test_operations_have_the_names_that_boto3_uses(server, s3):
    server.fail("GetBucketLifecycleConfiguration")
    server.fail("GetBucketMetricsConfiguration")
    server.fail("PostObject", key="cat")
    assert error_of(s3.get_bucket_lifecycle_configuration, **PHOTOS) == "InternalError"
    assert error_of(s3.list_bucket_metrics_configurations, **PHOTOS) == ""
    assert error_of(s3.get_bucket_metrics_configuration, **PHOTOS, Id="a") == "InternalError"
    assert post_presigned(s3.generate_presigned_post(**CAT))[0] == 500


def test_one_key_of_delete_objects_can_fail(server, s3):
    for key in "ab":
        s3.put_object(**PHOTOS, Key=key)
    server.fail("DeleteObjects", "AccessDenied", key="b")
    result = s3.delete_objects(**PHOTOS, Delete={"Objects": [{"Key": "a"}, {"Key": "b"}]})
    assert [(error["Key"], error["Code"]) for error in result["Errors"]] == [("b", "AccessDenied")]
    assert [item["Key"] for item in s3.list_objects_v2(**PHOTOS)["Contents"]] == ["b"]


def test_a_delay_comes_before_the_operation_or_its_error(server, s3):
    server.delay("PutObject", 0.2, times=2)
    server.fail("PutObject")
    for expected in ("InternalError", ""):
        began = time.monotonic()
        assert error_of(s3.put_object, **CAT) == expected
        assert time.monotonic() - began >= 0.2


def test_a_delayed_upload_blocks_nothing_and_does_not_outlive_a_reset(server, s3):
    server.delay("PutObject", 100)
    with ThreadPoolExecutor(1) as thread:
        upload = thread.submit(s3.put_object, **CAT)
        wait_until(lambda: [request.injected for request in server.requests()] == ["delay"])
        assert server.requests()[0].status is None
        s3.list_buckets()
        server.reset()
        assert isinstance(upload.exception(60), exceptions.ConnectionClosedError)
    assert s3.list_objects_v2(**PHOTOS)["KeyCount"] == 0


def test_a_delay_makes_a_client_time_out(server):
    client = server.client(config=NO_RETRIES.merge(Config(read_timeout=0.1)))
    server.delay("ListBuckets", 100)
    with pytest.raises(exceptions.ReadTimeoutError):
        client.list_buckets()


@pytest.mark.parametrize(
    ("size", "after_bytes", "received"),
    [(10, None, 5), (10, 0, 0), (10, 99, 9), (2_000_000, 1_500_000, 1_500_000)],
)
def test_a_download_breaks_off_after_the_given_bytes(server, s3, size, after_bytes, received):
    s3.put_object(**CAT, Body=b"x" * size)
    server.disconnect("GetObject", after_bytes)
    with pytest.raises(exceptions.ResponseStreamingError, match=rf"\({received} bytes read"):
        s3.get_object(**CAT)["Body"].read()
    assert len(s3.get_object(**CAT)["Body"].read()) == size


def test_a_broken_upload_stores_nothing(server, s3):
    server.disconnect("PutObject")
    with pytest.raises(exceptions.ConnectionClosedError):
        s3.put_object(**CAT, Body=b"x" * 200_000)
    assert str(server.requests()[0]) == "PutObject /photos/cat -> no response (injected disconnect)"
    assert error_of(s3.get_object, **CAT) == "NoSuchKey"


def test_a_lost_response_leaves_the_operation_done(server, s3):
    s3.put_object(**CAT)
    server.disconnect("DeleteObject")
    with pytest.raises(exceptions.ConnectionClosedError):
        s3.delete_object(**CAT)
    assert error_of(s3.get_object, **CAT) == "NoSuchKey"


def test_requests_are_listed_in_order_even_if_denied_or_unsupported(server, s3):
    s3.put_object(**CAT, Metadata={"a": "b"})
    error_of(s3.get_object, **PHOTOS, Key="a\nb")
    error_of(s3.get_object_torrent, **CAT)
    with contextlib.closing(raw_client(server)) as raw:
        raw.unsigned("GET", "/photos/cat")
    assert [*map(str, server.requests())] == [
        "PutObject /photos/cat -> 200",
        "GetObject '/photos/a\\nb' -> 404 NoSuchKey",
        "GET /photos/cat -> 501 NotImplemented",
        "GetObject /photos/cat -> 403 AccessDenied",
    ]
    assert server.requests("Put*", key="cat")[0].headers["x-amz-meta-a"] == "b"
    assert server.requests(bucket="logs") == []


def test_recorded_requests_have_no_secrets(server):
    client = server.client(aws_session_token="token")
    client.put_object(**CAT, SSECustomerAlgorithm="AES256", SSECustomerKey=b"k" * 32)
    headers = server.requests()[0].headers
    names = ("authorization", "x-amz-security-token", "x-amz-server-side-encryption-customer-key")
    assert {headers[name] for name in names} == {"..."}


def test_reset_removes_faults_and_requests(server, s3):
    server.fail(times=None)
    assert error_of(s3.list_buckets) == "InternalError"
    server.reset()
    assert server.requests() == []
    assert error_of(s3.list_buckets) == ""


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda server: server.fail("put_object"), "such as 'PutObject'"),
        (lambda server: server.requests("PutObjekt"), "unknown S3 operation"),
        (lambda server: server.fail(error="Slowdown"), "unknown S3 error"),
        (lambda server: server.fail(error=503), "error code"),
        (lambda server: server.fail(status=200), "400 to 599"),
        (lambda server: server.fail(times=0), "positive"),
        (lambda server: server.fail(key=None), "strings"),
        (lambda server: server.delay(seconds=-1), "seconds"),
        (lambda server: server.disconnect(after_bytes=-1), "after_bytes"),
    ],
)
def test_an_invalid_fault_is_a_ValueError_and_is_not_added(server, s3, call, message):
    with pytest.raises(ValueError, match=message):
        call(server)
    assert error_of(s3.list_buckets) == ""


def test_servers_do_not_share_faults_and_can_have_other_extensions(server):
    server.fail(times=None)
    with testing.start(aws=False, extension="events", bucket="photos") as other:
        client = other.client(config=NO_RETRIES)
        client.put_object(**CAT)
        assert [event["eventName"] for event in other.events()] == ["ObjectCreated:Put"]
        assert (
            error_of(client.put_object, **CAT, ServerSideEncryption="aws:kms") == "NotImplemented"
        )
    with pytest.raises(ValueError, match="stopped"):
        other.fail()
