"""Archive storage classes, RestoreObject and lifecycle transitions with the aws extension."""

from datetime import timedelta

import pytest

from support.boto import error_of

PHOTOS = {"Bucket": "photos"}
CAT = {"Bucket": "photos", "Key": "cat"}
COPY = {"Bucket": "photos", "Key": "copy", "CopySource": "photos/cat"}
LARGE = b"x" * 128 * 1024


def restore(s3, tier="Standard", days=2, **more):
    request = {"Days": days, "GlacierJobParameters": {"Tier": tier}}
    response = s3.restore_object(**CAT | more, RestoreRequest=request)
    return response["ResponseMetadata"]["HTTPStatusCode"]


def set_rules(s3, *rules, **more):
    rules = [{"Status": "Enabled", "Filter": {}, **rule} for rule in rules]
    s3.put_bucket_lifecycle_configuration(**PHOTOS, LifecycleConfiguration={"Rules": rules}, **more)


def moves(**days):
    return {"Transitions": [{"StorageClass": name, "Days": n} for name, n in days.items()]}


def classes(s3):
    return {item["Key"]: item["StorageClass"] for item in s3.list_objects_v2(**PHOTOS)["Contents"]}


def test_an_archived_object_cannot_be_read_or_copied(s3):
    s3.put_object(**CAT, Body=b"meow", StorageClass="GLACIER")
    upload = s3.create_multipart_upload(**PHOTOS, Key="copy")["UploadId"]
    assert error_of(s3.get_object, **CAT) == "InvalidObjectState"
    assert error_of(s3.copy_object, **COPY) == "InvalidObjectState"
    assert (
        error_of(s3.upload_part_copy, **COPY, UploadId=upload, PartNumber=1) == "InvalidObjectState"
    )
    assert "Restore" not in s3.head_object(**CAT)


@pytest.mark.parametrize("storage_class", ["STANDARD", "GLACIER_IR"])
def test_other_objects_are_readable_and_cannot_be_restored(s3, storage_class):
    s3.put_object(**CAT, StorageClass=storage_class)
    assert error_of(s3.get_object, **CAT) == ""
    assert error_of(restore, s3=s3) == "InvalidObjectState"


@pytest.mark.heavy_after_first
@pytest.mark.parametrize(
    ("storage_class", "tier", "minutes"),
    [
        ("GLACIER", "Expedited", 5),
        pytest.param("GLACIER", "Standard", 5 * 60, marks=pytest.mark.slow),
        pytest.param("GLACIER", "Bulk", 12 * 60, marks=pytest.mark.slow),
        pytest.param("DEEP_ARCHIVE", "Standard", 12 * 60, marks=pytest.mark.slow),
        pytest.param("DEEP_ARCHIVE", "Bulk", 48 * 60, marks=pytest.mark.slow),
    ],
)
def test_a_restore_takes_the_time_of_its_tier_and_expires(server, s3, storage_class, tier, minutes):
    s3.put_object(**CAT, Body=b"meow", StorageClass=storage_class)
    assert restore(s3, tier) == 202
    server.advance(minutes=minutes - 2)
    assert s3.head_object(**CAT)["Restore"] == 'ongoing-request="true"'
    assert error_of(s3.get_object, **CAT) == "InvalidObjectState"
    assert error_of(restore, s3=s3, tier=tier) == "RestoreAlreadyInProgress"
    server.advance(minutes=2)
    response = s3.get_object(**CAT)
    assert (response["Body"].read(), response["StorageClass"]) == (b"meow", storage_class)
    assert response["Restore"].startswith('ongoing-request="false", expiry-date="')
    s3.copy_object(**COPY)
    assert {"Restore", "StorageClass"}.isdisjoint(s3.head_object(**PHOTOS, Key="copy"))
    server.advance(days=3)
    assert error_of(s3.get_object, **CAT) == "InvalidObjectState"


def test_a_restore_can_be_sped_up_and_extended(server, s3):
    s3.put_object(**CAT, StorageClass="GLACIER")
    assert (restore(s3, "Bulk"), restore(s3, "Expedited")) == (202, 202)
    server.advance(minutes=5)
    assert restore(s3, days=10) == 200
    server.advance(days=9)
    assert error_of(s3.get_object, **CAT) == ""
    s3.put_object(**CAT, StorageClass="GLACIER")
    assert error_of(s3.get_object, **CAT) == "InvalidObjectState"


def test_an_invalid_restore_changes_nothing(s3):
    assert error_of(restore, s3=s3) == "NoSuchKey"
    s3.put_object(**CAT, StorageClass="DEEP_ARCHIVE")
    assert error_of(restore, s3=s3, tier="Expedited") == "InvalidArgument"
    assert error_of(restore, s3=s3, tier="Fast") == "MalformedXML"
    assert error_of(restore, s3=s3, days=0) == "InvalidArgument"
    assert error_of(s3.restore_object, **CAT, RestoreRequest={"Type": "SELECT"}) == "NotImplemented"
    assert "Restore" not in s3.head_object(**CAT)


def test_listings_show_the_restore_of_each_version_on_request(server, s3):
    s3.put_bucket_versioning(**PHOTOS, VersioningConfiguration={"Status": "Enabled"})
    odd = {"Key": "a b+<&>é"}
    old = s3.put_object(**PHOTOS, **odd, StorageClass="GLACIER")["VersionId"]
    s3.put_object(**PHOTOS, **odd, StorageClass="GLACIER")
    restore(s3, **odd, VersionId=old)
    wanted = PHOTOS | {"OptionalObjectAttributes": ["RestoreStatus"]}
    found = [item.get("RestoreStatus") for item in s3.list_object_versions(**wanted)["Versions"]]
    assert found == [None, {"IsRestoreInProgress": True}]
    restore(s3, **odd)
    now = server.advance(hours=5)
    status = s3.list_objects_v2(**wanted)["Contents"][0]["RestoreStatus"]
    assert not status["IsRestoreInProgress"] and status["RestoreExpiryDate"] > now
    assert "RestoreStatus" not in s3.list_objects_v2(**PHOTOS)["Contents"][0]


@pytest.mark.slow
def test_objects_move_through_the_classes_and_then_expire(server, s3):
    set_rules(s3, moves(STANDARD_IA=3, GLACIER=6) | {"Expiration": {"Days": 9}})
    s3.put_object(**CAT, Body=LARGE)
    written = s3.head_object(**CAT)
    for expected in ("STANDARD", "STANDARD_IA", "GLACIER"):
        server.advance(days=2.5)
        assert classes(s3) == {"cat": expected}
    assert error_of(s3.get_object, **CAT) == "InvalidObjectState"
    moved = s3.head_object(**CAT)
    assert all(moved[name] == written[name] for name in ("ETag", "LastModified"))
    server.advance(days=2.5)
    assert s3.list_objects_v2(**PHOTOS)["KeyCount"] == 0


@pytest.mark.parametrize(
    ("rule", "setting", "small"),
    [
        ({}, "all_storage_classes_128K", "STANDARD"),
        ({}, "varies_by_storage_class", "GLACIER"),
        ({"Filter": {"ObjectSizeGreaterThan": 0}}, "all_storage_classes_128K", "GLACIER"),
    ],
)
def test_objects_under_128_kib_move_only_on_request(server, s3, rule, setting, small):
    set_rules(s3, moves(GLACIER=0) | rule, TransitionDefaultMinimumObjectSize=setting)
    s3.put_object(**PHOTOS, Key="small", Body=LARGE[1:])
    s3.put_object(**PHOTOS, Key="large", Body=LARGE)
    server.advance(days=1)
    assert classes(s3) == {"large": "GLACIER", "small": small}


@pytest.mark.slow
def test_only_enabled_matching_rules_move_objects_and_never_to_a_warmer_class(server, s3):
    date = (server.advance() + timedelta(days=2)).replace(hour=0, minute=0, second=0)
    on_date = {"Transitions": [{"StorageClass": "GLACIER_IR", "Date": date}]}
    set_rules(s3, on_date | {"Filter": {"Prefix": "a"}}, moves(GLACIER=0) | {"Status": "Disabled"})
    before = {"a1": "STANDARD", "a2": "DEEP_ARCHIVE", "a3": "ONEZONE_IA", "b": "STANDARD"}
    for key, storage_class in before.items():
        s3.put_object(**PHOTOS, Key=key, Body=LARGE, StorageClass=storage_class)
    server.advance(days=2)
    assert classes(s3) == before | {"a1": "GLACIER_IR"}


def test_noncurrent_versions_move_except_the_newest(server, s3):
    s3.put_bucket_versioning(**PHOTOS, VersioningConfiguration={"Status": "Enabled"})
    action = {"NoncurrentDays": 1, "NewerNoncurrentVersions": 1, "StorageClass": "GLACIER"}
    set_rules(s3, {"NoncurrentVersionTransitions": [action]})
    for _ in range(4):
        s3.put_object(**CAT, Body=LARGE)
    server.advance(days=2)
    found = [item["StorageClass"] for item in s3.list_object_versions(**PHOTOS)["Versions"]]
    assert found == ["STANDARD", "STANDARD", "GLACIER", "GLACIER"]
