"""Restoring a fixture's data also handles events, existing buckets and the test's own settings."""

from support.plugin import assert_passes

SUITE = """
import boto3, pytest

s3 = boto3.client("s3")
assert s3.meta.endpoint_url.startswith("http://127.0.0.1:")

@pytest.fixture(scope="module")
def created():
    s3.create_bucket(Bucket="photos")

@pytest.fixture(scope="module")
def ensured():
    try:
        s3.head_bucket(Bucket="photos")
    except s3.exceptions.ClientError:
        s3.create_bucket(Bucket="photos")

@pytest.mark.parametrize("key", ["cat", "dog"])
def test_only_its_own_events(zs3_server, created, ensured, key):
    assert zs3_server.events() == []
    s3.put_object(Bucket="photos", Key=key)
    assert len(zs3_server.events()) == 1
    s3.put_object(Bucket="photos", Key="unread")

def test_a_bucket_that_the_fixture_only_found(ensured):
    s3.head_bucket(Bucket="photos")

def test_a_late_fixture_keeps_the_settings(request):
    s3.create_bucket(Bucket="photos")
    tags = [{"Key": "color", "Value": "black"}]
    s3.put_bucket_tagging(Bucket="photos", Tagging={"TagSet": tags})
    request.getfixturevalue("created")
    assert s3.get_bucket_tagging(Bucket="photos")["TagSet"] == tags
"""


def test_events_existing_buckets_and_own_settings(tmp_path):
    ini = "zs3_autostart = true\nzs3_options = extension=events"
    assert_passes(tmp_path, 4, ini=ini, test_suite=SUITE)
