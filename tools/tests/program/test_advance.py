"""RunningServer.advance(): time passes for lifecycle rules, retention and presigned URLs."""

import subprocess
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

import zs3
from support.client import post_presigned
from support.servers import program

pytest.importorskip("boto3", reason="boto3, which start() returns a client of, is missing")
from botocore.config import Config

PHOTOS = {"Bucket": "photos"}


@pytest.fixture(params=["threads", "own process"])
def server(request):
    with zs3.start(bucket="photos", own_process=request.param != "threads") as started:
        yield started


def set_rule(s3, **actions):
    rules = [{"ID": "a", "Status": "Enabled", "Filter": {}, **actions}]
    s3.put_bucket_lifecycle_configuration(**PHOTOS, LifecycleConfiguration={"Rules": rules})


def keys(s3):
    return [each["Key"] for each in s3.list_objects_v2(**PHOTOS).get("Contents", [])]


def status(link):
    try:
        with urllib.request.urlopen(link) as answer:
            return answer.status
    except urllib.error.HTTPError as error:
        with error:
            return error.code


def link(s3, seconds):
    return s3.generate_presigned_url("get_object", PHOTOS | {"Key": "k"}, seconds)


@pytest.mark.slow
def test_objects_expire_by_their_own_age(server):
    s3 = server.client()
    set_rule(s3, Expiration={"Days": 30})
    s3.put_object(**PHOTOS, Key="old")
    Path(server.data_dir, "photos/copied").touch()
    now = server.advance(days=29)
    s3.put_object(**PHOTOS, Key="young")
    assert keys(s3) == ["copied", "old", "young"]
    assert abs(now - datetime.now(UTC) - timedelta(days=29)) < timedelta(minutes=1)
    assert now <= s3.head_object(**PHOTOS, Key="young")["LastModified"] < now + timedelta(minutes=1)
    server.advance(days=2)
    assert keys(s3) == ["young"]


@pytest.mark.slow
def test_one_advance_applies_lifecycle_actions_that_follow_from_each_other(server):
    """The object becomes noncurrent after at most 11 days, and is deleted at most 6 days later."""
    s3 = server.client()
    s3.put_bucket_versioning(**PHOTOS, VersioningConfiguration={"Status": "Enabled"})
    set_rule(s3, Expiration={"Days": 10}, NoncurrentVersionExpiration={"NoncurrentDays": 5})
    s3.put_object(**PHOTOS, Key="k")
    server.advance(days=14)
    assert keys(s3) == [] and len(s3.list_object_versions(**PHOTOS)["Versions"]) == 1
    s3.put_object(**PHOTOS, Key="other")
    server.advance(days=30)
    assert not s3.list_object_versions(**PHOTOS).keys() & {"Versions", "DeleteMarkers"}


@pytest.mark.slow
@pytest.mark.parametrize(("options", "left"), [({}, 1), ({"upload_expiry": "7d"}, 0)])
def test_uploads_are_aborted_by_lifecycle_rules_and_by_upload_expiry(options, left):
    with zs3.start(bucket="photos", **options) as server:
        s3 = server.client()
        set_rule(s3, AbortIncompleteMultipartUpload={"DaysAfterInitiation": 10})
        s3.create_multipart_upload(**PHOTOS, Key="k")
        server.advance(days=9)
        assert len(s3.list_multipart_uploads(**PHOTOS).get("Uploads", [])) == left
        server.advance(days=2)
        assert "Uploads" not in s3.list_multipart_uploads(**PHOTOS)


@pytest.mark.slow
@pytest.mark.parametrize("version", [None, "s3v4"])
@pytest.mark.heavy_after_first
def test_presigned_urls_expire_and_new_urls_work(server, version):
    s3 = server.client(config=Config(signature_version=version))
    s3.put_object(**PHOTOS, Key="k")
    hour, day = link(s3, 3600), link(s3, 86400)
    server.advance(hours=2)
    new = link(s3, 3600)
    assert [*map(status, (hour, day, new))] == [403, 200, 200]
    server.advance(minutes=61)
    assert [*map(status, (day, new))] == [200, 403]


def test_presigned_posts_expire_and_new_posts_work():
    with zs3.start(bucket="photos") as server:
        s3 = server.client()
        form = s3.generate_presigned_post("photos", "k")
        assert post_presigned(form)[0] == 204
        server.advance(days=1)
        new = s3.generate_presigned_post("photos", "k")
        assert [post_presigned(each)[0] for each in (form, new)] == [403, 204]


def test_each_server_has_its_own_time_until_reset(server):
    with zs3.start(bucket="photos") as other:
        for each in (server, other):
            each.client().put_object(**PHOTOS, Key="k")
        ours, theirs = (link(each.client(), 3600) for each in (server, other))
        server.advance(days=400)
        assert (status(ours), status(theirs)) == (403, 200)
    server.reset()
    s3 = server.client()
    s3.put_object(**PHOTOS, Key="k")
    assert status(ours) == 200
    assert s3.head_object(**PHOTOS, Key="k")["LastModified"].timestamp() <= time.time()


def test_date_conditions_use_the_advanced_time(server):
    s3 = server.client()
    s3.put_object(**PHOTOS, Key="k")
    now = server.advance(days=2)
    with pytest.raises(s3.exceptions.ClientError, match="304"):
        s3.get_object(**PHOTOS, Key="k", IfModifiedSince=now)
    with pytest.raises(s3.exceptions.ClientError, match="PreconditionFailed"):
        s3.copy_object(**PHOTOS, Key="copy", CopySource="photos/k", CopySourceIfModifiedSince=now)


@pytest.mark.slow
@pytest.mark.heavy_after_first
def test_advances_from_several_threads_add_up(server):
    with ThreadPoolExecutor(3) as threads:
        last = max(threads.map(server.advance, [10, 10, 10]))
    assert abs(last - datetime.now(UTC) - timedelta(days=30)) < timedelta(minutes=1)


def test_advancing_a_stopped_server_is_a_ValueError(server):
    server.stop()
    with pytest.raises(ValueError, match="needs a running"):
        server.advance(days=1)
    assert not Path(server.data_dir).exists()


@pytest.mark.heavy
def test_a_test_with_a_frozen_clock_does_not_extend_retention_in_the_next_test():
    """In a process of its own, since the extension changes zs3."""
    pytest.importorskip("freezegun")
    subprocess.run(
        program("""if True:
        import datetime, freezegun, pytest, zs3
        def lock_a_day():
            s3, place = server.client(), {"Bucket": "backups", "Key": "k"}
            s3.create_bucket(Bucket="backups", ObjectLockEnabledForBucket=True)
            until = datetime.datetime.now(datetime.timezone.utc) + datetime.timedelta(days=1)
            place["VersionId"] = s3.put_object(
                **place, ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=until)["VersionId"]
            with pytest.raises(s3.exceptions.ClientError, match="AccessDenied"):
                s3.delete_object(**place)
            return lambda: s3.delete_object(**place)
        with zs3.start(extension="object-lock") as server:
            with freezegun.freeze_time("2020-01-01") as clock:
                delete = lock_a_day()
                clock.tick(2 * 86400)
                delete()
            server.reset()
            delete = lock_a_day()
            server.advance(days=2)
            delete()
        """),
        check=True,
        timeout=100,
    )


def test_advancing_by_a_negative_time_is_a_ValueError(server):
    with pytest.raises(ValueError, match="backward"):
        server.advance(seconds=-1)
    assert server.advance().timestamp() <= time.time()


def test_advancing_a_cluster_node_is_a_ValueError():
    pytest.importorskip("zs3_dist")
    with zs3.start(distributed=True) as node, pytest.raises(ValueError, match="standalone"):
        node.advance(days=1)
