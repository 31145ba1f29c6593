"""The stored configurations and ExpectedBucketOwner of the aws extension."""

import pytest

import zs3
from support.boto import error_of

PHOTOS = {"Bucket": "photos"}
CAT = {"Bucket": "photos", "Key": "cat"}
TAG = {"Key": "a", "Value": "<b>"}
TARGET = "arn:aws:s3:::target"
EXPORT = {"S3BucketDestination": {"Bucket": TARGET, "Format": "CSV"}}
# The name in boto3's methods -> a configuration without its Id.
COLLECTIONS = {
    "analytics": {
        "Filter": {"And": {"Prefix": "a/", "Tags": [TAG]}},
        "StorageClassAnalysis": {
            "DataExport": {"OutputSchemaVersion": "V_1", "Destination": EXPORT}
        },
    },
    "intelligent_tiering": {
        "Status": "Enabled",
        "Tierings": [{"Days": 90, "AccessTier": "ARCHIVE_ACCESS"}],
    },
    "inventory": {
        "Destination": EXPORT,
        "IsEnabled": True,
        "IncludedObjectVersions": "All",
        "OptionalFields": ["Size", "ETag"],
        "Schedule": {"Frequency": "Daily"},
    },
    "metrics": {"Filter": {"Tag": TAG}},
}
RULE = {
    "ID": "all",
    "Priority": 1,
    "Status": "Enabled",
    "Filter": {"Prefix": ""},
    "DeleteMarkerReplication": {"Status": "Enabled"},
    "Destination": {"Bucket": TARGET, "StorageClass": "GLACIER"},
}


def element_of(kind):
    return f"{kind.title().replace('_', '')}Configuration"


def put(s3, kind, name, **changes):
    configuration = {element_of(kind): {"Id": name, **COLLECTIONS[kind], **changes}}
    getattr(s3, f"put_bucket_{kind}_configuration")(**PHOTOS, Id=name, **configuration)


def set_versioning(s3, bucket, status="Enabled"):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": status})


def replicate(s3, rules):
    configuration = {"Role": "arn:aws:iam::123456789012:role/copy", "Rules": rules}
    s3.put_bucket_replication(**PHOTOS, ReplicationConfiguration=configuration)
    return configuration


@pytest.fixture
def versioned(s3):
    s3.create_bucket(Bucket="target")
    for bucket in ("photos", "target"):
        set_versioning(s3, bucket)


@pytest.mark.parametrize("kind", COLLECTIONS)
def test_a_configuration_with_an_id_is_returned_listed_and_deleted(s3, kind):
    get, delete = (getattr(s3, f"{verb}_bucket_{kind}_configuration") for verb in ("get", "delete"))
    for name in "ba":
        put(s3, kind, name)
    assert get(**PHOTOS, Id="a")[element_of(kind)] == {"Id": "a", **COLLECTIONS[kind]}
    listed = getattr(s3, f"list_bucket_{kind}_configurations")(**PHOTOS)
    assert [item["Id"] for item in listed[f"{element_of(kind)}List"]] == ["a", "b"]
    delete(**PHOTOS, Id="a")
    for call in (get, delete):
        assert error_of(call, **PHOTOS, Id="a") == "NoSuchConfiguration"
    assert error_of(get, **PHOTOS, Id="b") == ""


@pytest.mark.parametrize(
    ("kind", "changes", "code"),
    [
        ("metrics", {"Id": "other"}, "IdMismatch"),
        ("metrics", {"Filter": {"Prefix": "a", "Tag": TAG}}, "MalformedXML"),
        ("inventory", {"Schedule": {"Frequency": "Hourly"}}, "MalformedXML"),
        (
            "inventory",
            {"Destination": {"S3BucketDestination": {"Bucket": "target", "Format": "CSV"}}},
            "InvalidS3DestinationBucket",
        ),
        (
            "intelligent_tiering",
            {"Tierings": [{"Days": 89, "AccessTier": "ARCHIVE_ACCESS"}]},
            "InvalidArgument",
        ),
    ],
)
def test_an_invalid_configuration_is_rejected(s3, kind, changes, code):
    assert error_of(put, s3=s3, kind=kind, name="a", **changes) == code


@pytest.mark.heavy
def test_a_bucket_has_up_to_1000_configurations_in_pages_of_100(s3):
    for number in range(1000):
        put(s3, "metrics", f"{number:04}")
    assert error_of(put, s3=s3, kind="metrics", name="more") == "TooManyConfigurations"
    first = s3.list_bucket_metrics_configurations(**PHOTOS)
    assert first["IsTruncated"] and len(first["MetricsConfigurationList"]) == 100
    token = first["NextContinuationToken"]
    second = s3.list_bucket_metrics_configurations(**PHOTOS, ContinuationToken=token)
    assert second["MetricsConfigurationList"][0]["Id"] == "0100"


def test_logging_needs_a_target_in_the_same_region(s3):
    grantee = {"Type": "Group", "URI": "http://acs.amazonaws.com/groups/s3/LogDelivery"}
    grants = [{"Grantee": grantee, "Permission": "WRITE"}]
    enabled = {"TargetBucket": "logs", "TargetPrefix": "", "TargetGrants": grants}
    request = PHOTOS | {"BucketLoggingStatus": {"LoggingEnabled": enabled}}
    assert error_of(s3.put_bucket_logging, **request) == "InvalidTargetBucketForLogging"
    s3.create_bucket(Bucket="logs", CreateBucketConfiguration={"LocationConstraint": "eu-west-1"})
    assert error_of(s3.put_bucket_logging, **request) == "CrossLocationLoggingProhibitted"
    enabled["TargetBucket"] = "photos"
    s3.put_bucket_logging(**request)
    assert s3.get_bucket_logging(**PHOTOS)["LoggingEnabled"] == enabled
    s3.put_bucket_logging(**PHOTOS, BucketLoggingStatus={})
    assert "LoggingEnabled" not in s3.get_bucket_logging(**PHOTOS)


def test_acceleration_and_requester_pays_are_returned(s3):
    s3.put_bucket_accelerate_configuration(**PHOTOS, AccelerateConfiguration={"Status": "Enabled"})
    s3.put_bucket_request_payment(**PHOTOS, RequestPaymentConfiguration={"Payer": "Requester"})
    assert s3.get_bucket_accelerate_configuration(**PHOTOS)["Status"] == "Enabled"
    assert s3.get_bucket_request_payment(**PHOTOS)["Payer"] == "Requester"


def test_replication_needs_versioning_in_both_buckets(s3):
    s3.create_bucket(Bucket="target")
    for bucket in ("photos", "target"):
        assert error_of(replicate, s3=s3, rules=[RULE]) == "InvalidRequest"
        set_versioning(s3, bucket)
    stored = replicate(s3, [RULE])
    assert s3.get_bucket_replication(**PHOTOS)["ReplicationConfiguration"] == stored
    suspend = {"s3": s3, "bucket": "photos", "status": "Suspended"}
    assert error_of(set_versioning, **suspend) == "InvalidBucketState"
    s3.delete_bucket_replication(**PHOTOS)
    assert error_of(s3.get_bucket_replication, **PHOTOS) == "ReplicationConfigurationNotFoundError"
    assert error_of(set_versioning, **suspend) == ""


@pytest.mark.parametrize(
    ("rules", "code"),
    [
        ([RULE | {"Destination": {"Bucket": "target"}}], "InvalidArgument"),
        ([RULE | {"Destination": {"Bucket": "arn:aws:s3:::photos"}}], "InvalidRequest"),
        ([RULE | {"Filter": {"Tag": TAG}}], "InvalidRequest"),
        ([{name: RULE[name] for name in ("Status", "Filter", "Destination")}], "InvalidRequest"),
        ([RULE | {"Prefix": "a"}], "MalformedXML"),
        ([RULE, RULE | {"Priority": 2}], "InvalidArgument"),
        ([RULE, RULE | {"ID": "other"}], "InvalidRequest"),
        ([], "MalformedXML"),
    ],
)
def test_an_invalid_replication_rule_is_rejected(s3, versioned, rules, code):
    assert error_of(replicate, s3=s3, rules=rules) == code


@pytest.mark.parametrize(
    ("account", "code"),
    [
        ("123456789012", ""),
        ("111111111111", "AccessDenied"),
        ("me", "InvalidBucketOwnerAWSAccountID"),
    ],
)
def test_the_expected_owner_must_be_the_account(s3, account, code):
    s3.put_object(**CAT)
    assert error_of(s3.list_objects_v2, **PHOTOS, ExpectedBucketOwner=account) == code
    assert error_of(s3.put_object, **PHOTOS, Key="new", ExpectedBucketOwner=account) == code
    copy = PHOTOS | {"Key": "copy", "CopySource": "photos/cat"}
    assert error_of(s3.copy_object, **copy, ExpectedSourceBucketOwner=account) == code
    assert s3.list_objects_v2(**PHOTOS)["KeyCount"] == (1 if code else 3)


def test_the_account_is_an_option():
    with zs3.start(extension="aws", bucket="photos", aws_account="111111111111") as server:
        head = server.client().head_bucket
        assert error_of(head, **PHOTOS, ExpectedBucketOwner="111111111111") == ""
        assert error_of(head, **PHOTOS, ExpectedBucketOwner="123456789012") == "403"
    with pytest.raises(ValueError, match="12 digits"):
        zs3.start(extension="aws", aws_account="1")
