"""Bucket configurations that the aws extension validates, stores and returns.

They have no other effect: no logs, replicas, inventory reports or metrics are produced.
"""

import json
import re
import secrets
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple
from xml.etree.ElementTree import Element

from zs3 import (
    BUCKET_CONFIGURATIONS,
    ENABLED,
    ERRORS,
    REGION,
    S3_NAMESPACE,
    VERSIONING,
    Request,
    Response,
    Route,
    S3Error,
    Schema,
    Store,
    Xml,
    bucket_region,
    decode_token,
    document,
    encode_token,
    find_bucket,
    invalid,
    is_bucket_name,
    parse_integer,
    parse_xml,
    when,
)

from ...server.documents import setting_of
from ...server.features.cloud_headers import STORAGE_CLASSES
from ...server.features.lifecycle_rules import render_element

ERRORS |= {
    "CrossLocationLoggingProhibitted": (403, "Cross S3 location logging not allowed. "),  # sic
    "IdMismatch": (400, "Document ID does not match the specified configuration ID."),
    "InvalidBucketState": (409, "The request is not valid for the current state of the bucket."),
    "InvalidS3DestinationBucket": (400, "Invalid bucket ARN."),
    "InvalidTargetBucketForLogging": (400, "The target bucket for logging does not exist"),
    "TooManyConfigurations": (400, "The bucket has reached the 1,000-configuration limit."),
}

MAX_CONFIGURATIONS = 1000  # of each kind, and rules of a replication configuration
PAGE_CONFIGURATIONS = 100  # per page of a listing
MAX_RULE_ID_CHARS = 255
CONFIGURATION_ID = re.compile(r"[\w.-]{1,64}", re.ASCII)
BUCKET_ARN = re.compile("arn:aws[a-z-]*:s3:::(.+)")
STATUS = ("Enabled", "Disabled")
FILTER: Schema = {"Filter": "Prefix? Tag? And?", "And": "Prefix? Tag*", "Tag": "Key Value"}


def content_of(tree: Element) -> str:
    """Render the children of a document's root."""
    return "".join(map(render_element, tree))


def check_filters(tree: Element) -> None:
    """Raise MalformedXML if a Filter has several conditions without And."""
    if any(len(node) > 1 for node in tree.iter("Filter")):
        raise S3Error("MalformedXML", "A Filter can have only one element. Use And for several.")


def bucket_of_arn(arn: str) -> str:
    """Return the name in a bucket's ARN, or "" if the ARN is invalid."""
    found = BUCKET_ARN.fullmatch(arn)
    return found[1] if found and is_bucket_name(found[1]) else ""


# --- Server access logging, Transfer Acceleration and Requester Pays ---

LOGGING: Schema = {
    "BucketLoggingStatus": "LoggingEnabled?",
    "LoggingEnabled": "TargetBucket TargetPrefix TargetGrants? TargetObjectKeyFormat?",
    "TargetGrants": "Grant*",
    "Grant": "Grantee Permission",
    "Grantee": "ID? DisplayName? URI? EmailAddress?",
    "Permission": ("FULL_CONTROL", "READ", "WRITE", "READ_ACP", "WRITE_ACP"),
    "TargetObjectKeyFormat": "SimplePrefix? PartitionedPrefix?",
    "SimplePrefix": "",
    "PartitionedPrefix": "PartitionDateSource?",
    "PartitionDateSource": ("EventTime", "DeliveryTime"),
}


def with_grantee_type(grantee: re.Match[str]) -> str:
    """Give a rendered Grantee element its xsi:type again, because parse_xml drops attributes."""
    content = grantee[1]
    kind = "Group" if "<URI>" in content else "CanonicalUser"
    if "<EmailAddress>" in content:
        kind = "AmazonCustomerByEmail"
    namespace = 'xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance"'
    return f'<Grantee {namespace} xsi:type="{kind}">{content}</Grantee>'


def put_logging(store: Store, request: Request) -> Response:
    """PUT ?logging. The target bucket must exist, in the same region."""
    source = store.stat_bucket(request.bucket)
    tree = parse_xml(request.body.read_all(), "BucketLoggingStatus", LOGGING)
    if len(tree):
        name = tree.findtext("LoggingEnabled/TargetBucket", "")
        target = find_bucket(store, name) if is_bucket_name(name) else None
        if target is None:
            raise S3Error("InvalidTargetBucketForLogging", TargetBucket=name)
        if bucket_region(target) != bucket_region(source):
            region = bucket_region(source)
            raise S3Error(
                "CrossLocationLoggingProhibitted",
                SourceBucketLocation=None if region == REGION else region,
                TargetBucketLocation=bucket_region(target),
            )
    text = re.sub("(?s)<Grantee>(.*?)</Grantee>", with_grantee_type, content_of(tree))
    store.change(request.bucket, "", "logging", text)
    return Response(200)


def put_accelerate(store: Store, request: Request) -> Response:
    """PUT ?accelerate. Raises InvalidRequest if the bucket's name has a period."""
    schema: Schema = {"AccelerateConfiguration": "Status", "Status": ("Enabled", "Suspended")}
    if "." in request.bucket:
        raise S3Error(
            "InvalidRequest",
            "S3 Transfer Acceleration is not supported for buckets with periods (.) in their names",
        )
    tree = parse_xml(request.body.read_all(), "AccelerateConfiguration", schema)
    store.change(request.bucket, "", "accelerate", content_of(tree))
    return Response(200)


def put_request_payment(store: Store, request: Request) -> Response:
    """PUT ?requestPayment. All clients own the bucket, so none has to agree to pay."""
    schema: Schema = {"RequestPaymentConfiguration": "Payer", "Payer": ("Requester", "BucketOwner")}
    tree = parse_xml(request.body.read_all(), "RequestPaymentConfiguration", schema)
    store.change(request.bucket, "", "requestPayment", content_of(tree))
    return Response(200)


# --- Replication ---

REPLICATION: Schema = {
    **FILTER,
    "ReplicationConfiguration": "Role Rule+",
    "Rule": "ID? Priority? Prefix? Filter? Status SourceSelectionCriteria?"
    " ExistingObjectReplication? Destination DeleteMarkerReplication?",
    "Filter": "Prefix? Tag? And? Not?",
    "And": "Prefix? Tag* Not?",
    "Not": "Prefix? Tag? Or?",
    "Or": "Prefix* Tag*",
    "Status": STATUS,
    "SourceSelectionCriteria": "SseKmsEncryptedObjects? ReplicaModifications?",
    "SseKmsEncryptedObjects": "Status",
    "ReplicaModifications": "Status",
    "ExistingObjectReplication": "Status",
    "DeleteMarkerReplication": "Status",
    "Destination": "Bucket Account? StorageClass? AccessControlTranslation?"
    " EncryptionConfiguration? ReplicationTime? Metrics?",
    "StorageClass": STORAGE_CLASSES,
    "AccessControlTranslation": "Owner",
    "Owner": ("Destination",),
    "EncryptionConfiguration": "ReplicaKmsKeyID? UseSourceMultiRegionKey?",
    "UseSourceMultiRegionKey": "Status",
    "ReplicationTime": "Status Time",
    "Time": "Minutes",
    "Metrics": "Status EventThreshold?",
    "EventThreshold": "Minutes",
    "Minutes": ("15",),
}


def check_replication_rule(store: Store, request: Request, rule: Element) -> None:
    """Check a rule of a replication configuration. Raises InvalidRequest or InvalidArgument."""
    arn = rule.findtext("Destination/Bucket", "")
    if not (name := bucket_of_arn(arn)):
        raise invalid("Bucket", arn, "Invalid ARN")
    if name == request.bucket:
        raise S3Error(
            "InvalidRequest", "Destination bucket cannot be the same as the source bucket."
        )
    target = find_bucket(store, name)
    if target is None or target.settings.get(VERSIONING) != ENABLED:
        raise S3Error("InvalidRequest", "Destination bucket must have versioning enabled.")
    parse_integer(rule.findtext("Priority", "0"), "Priority", 0, 2**31 - 1)
    markers = rule.findtext("DeleteMarkerReplication/Status")
    if rule.find("Filter") is not None and rule.find("Prefix") is not None:
        raise S3Error("MalformedXML", "A rule cannot have both a Prefix and a Filter.")
    if rule.find("Filter") is not None and markers is None:
        raise S3Error("InvalidRequest", "A rule with a Filter needs DeleteMarkerReplication.")
    if markers == ENABLED and rule.find("Filter//Tag") is not None:
        text = "Delete marker replication is not supported if any Tag filter is specified."
        raise S3Error("InvalidRequest", text)


def requested_replication(store: Store, request: Request) -> str:
    """Validate a PutBucketReplication request, and return the configuration to store."""
    if store.stat_bucket(request.bucket).settings.get(VERSIONING) != ENABLED:
        text = "Versioning must be 'Enabled' on the bucket to apply a replication configuration"
        raise S3Error("InvalidRequest", text)
    tree = parse_xml(request.body.read_all(), "ReplicationConfiguration", REPLICATION)
    check_filters(tree)
    rules = tree.findall("Rule")
    if len(rules) > MAX_CONFIGURATIONS:
        raise S3Error("InvalidRequest", f"There can be at most {MAX_CONFIGURATIONS} rules.")
    for rule in rules:
        check_replication_rule(store, request, rule)
        if rule.find("ID") is None:
            rule.insert(0, Element("ID"))
            rule[0].text = secrets.token_hex(16)
    names = {rule.findtext("ID", "") for rule in rules}
    if len(names) < len(rules) or max(map(len, names)) > MAX_RULE_ID_CHARS:
        text = f"Rule IDs must be unique and at most {MAX_RULE_ID_CHARS} characters long"
        raise S3Error("InvalidArgument", text)
    priorities = [node.text for node in tree.iter("Priority")]
    if len(set(priorities)) < len(priorities):
        raise S3Error("InvalidRequest", "Found duplicate priority. Priorities must be unique.")
    return f"<{tree.tag}{S3_NAMESPACE}>{content_of(tree)}</{tree.tag}>"


change_replication = setting_of("replication", requested_replication)


@when(lambda t: t.method == "PUT" and "versioning" in t.parameters)
def keep_versioning(request: Request, change: Callable[..., Any], *arguments: Any) -> Any:
    """Raise InvalidBucketState for suspending versioning in a bucket that is replicated."""
    settings = request.store.stat_bucket(request.bucket).settings
    state = arguments[-1](settings) if callable(arguments[-1]) else arguments[-1]
    if state != ENABLED and "replication" in settings:
        raise S3Error(
            "InvalidBucketState",
            "A replication configuration is present on this bucket, so you cannot change the"
            " versioning state.",
        )
    return change(*arguments)


# --- Configurations of which a bucket can have many ---

ANALYTICS: Schema = {
    **FILTER,
    "AnalyticsConfiguration": "Id Filter? StorageClassAnalysis",
    "StorageClassAnalysis": "DataExport?",
    "DataExport": "OutputSchemaVersion Destination",
    "OutputSchemaVersion": ("V_1",),
    "Destination": "S3BucketDestination",
    "S3BucketDestination": "Format BucketAccountId? Bucket Prefix?",
    "Format": ("CSV",),
}
INTELLIGENT_TIERING: Schema = {
    **FILTER,
    "IntelligentTieringConfiguration": "Id Filter? Status Tiering+",
    "Status": STATUS,
    "Tiering": "Days AccessTier",
    "AccessTier": ("ARCHIVE_ACCESS", "DEEP_ARCHIVE_ACCESS"),
}
TIERING_DAYS = {"ARCHIVE_ACCESS": (90, 730), "DEEP_ARCHIVE_ACCESS": (180, 730)}
INVENTORY: Schema = {
    "InventoryConfiguration": "Destination IsEnabled Filter? Id IncludedObjectVersions"
    " OptionalFields? Schedule",
    "Destination": "S3BucketDestination",
    "S3BucketDestination": "AccountId? Bucket Format Prefix? Encryption?",
    "Format": ("CSV", "ORC", "Parquet"),
    "Encryption": "SSE-S3? SSE-KMS?",
    "SSE-S3": "",
    "SSE-KMS": "KeyId",
    "IsEnabled": ("true", "false"),
    "Filter": "Prefix",
    "IncludedObjectVersions": ("All", "Current"),
    "OptionalFields": "Field*",
    "Field": (
        "Size", "LastModifiedDate", "StorageClass", "ETag", "IsMultipartUploaded",
        "ReplicationStatus", "EncryptionStatus", "ObjectLockRetainUntilDate", "ObjectLockMode",
        "ObjectLockLegalHoldStatus", "ObjectLockEventHoldStatus", "ObjectLockEventHoldDuration",
        "IntelligentTieringAccessTier", "BucketKeyStatus", "ChecksumAlgorithm",
        "ObjectAccessControlList", "ObjectOwner", "LifecycleExpirationDate",
        "IntelligentTieringReferenceDate",
    ),
    "Schedule": "Frequency",
    "Frequency": ("Daily", "Weekly"),
}  # fmt: skip
METRICS: Schema = {
    **FILTER,
    "MetricsConfiguration": "Id Filter?",
    "Filter": "Prefix? Tag? AccessPointArn? And?",
    "And": "Prefix? Tag* AccessPointArn?",
}


def requested_id(request: Request) -> str:
    """Return the parameter `id`. Raises InvalidArgument."""
    name = request.query.get("id", "")
    if not CONFIGURATION_ID.fullmatch(name):
        text = "The ID must have 1 to 64 letters, digits, periods, dashes or underscores."
        raise invalid("id", name, text)
    return name


class Collection(NamedTuple):
    """A kind of configuration that has IDs. A bucket stores them as JSON: ID -> XML content."""

    subresource: str
    root: str
    schema: Schema
    mismatch_code: str = "IdMismatch"  # the error if the document has another ID than the URL

    @property
    def setting(self) -> str:
        """The name of the bucket setting."""
        return f"zs3-{self.subresource}"

    def routes(self) -> list[Route]:
        """Return the routes. The parameter `id` selects between getting and listing."""
        root = self.root
        target = f"/bucket?{self.subresource}"
        return [
            Route.of(f"ListBucket{root}s", f"GET {target}", self.get, f"Get{root}"),
            Route.of(f"PutBucket{root}", f"PUT {target}", self.put, f"Put{root}"),
            Route.of(f"DeleteBucket{root}", f"DELETE {target}", self.delete, f"Put{root}"),
        ]

    def stored(self, settings: Mapping[str, str]) -> dict[str, str]:
        """Return a bucket's configurations, by ID."""
        return dict(json.loads(settings.get(self.setting, "{}")))

    def get(self, store: Store, request: Request) -> Response:
        """GET: return a configuration, or a page of all. Raises NoSuchConfiguration."""
        stored = self.stored(store.stat_bucket(request.bucket).settings)
        if "id" in request.query:
            if request.query["id"] not in stored:
                raise S3Error("NoSuchConfiguration")
            return document(self.root, Xml(stored[request.query["id"]]))
        token = request.query.get("continuation-token") or None
        start = decode_token(token) if token else ""
        names = sorted(name for name in stored if name >= start)
        following = names[PAGE_CONFIGURATIONS:]
        return document(
            BUCKET_CONFIGURATIONS[self.subresource][0],
            IsTruncated=bool(following),
            ContinuationToken=token,
            NextContinuationToken=encode_token(following[0]) if following else None,
            **{self.root: [Xml(stored[name]) for name in names[:PAGE_CONFIGURATIONS]]},
        )

    def put(self, store: Store, request: Request) -> Response:
        """PUT: add or replace a configuration. Raises TooManyConfigurations."""
        name = requested_id(request)
        tree = parse_xml(request.body.read_all(), self.root, self.schema)
        check_filters(tree)
        if tree.findtext("Id") != name:
            raise S3Error(self.mismatch_code)
        if not all(bucket_of_arn(node.text or "") for node in tree.iter("Bucket")):
            raise S3Error("InvalidS3DestinationBucket")
        for tiering in tree.iter("Tiering"):
            limits = TIERING_DAYS[tiering.findtext("AccessTier", "")]
            parse_integer(tiering.findtext("Days", ""), "Days", *limits)

        def added(settings: Mapping[str, str]) -> str:
            stored = self.stored(settings) | {name: content_of(tree)}
            if len(stored) > MAX_CONFIGURATIONS:
                raise S3Error("TooManyConfigurations")
            return json.dumps(stored)

        store.change(request.bucket, "", self.setting, added)
        return Response(204)

    def delete(self, store: Store, request: Request) -> Response:
        """DELETE: remove a configuration. Raises NoSuchConfiguration."""
        name = requested_id(request)

        def removed(settings: Mapping[str, str]) -> str:
            stored = self.stored(settings)
            if stored.pop(name, None) is None:
                raise S3Error("NoSuchConfiguration")
            return json.dumps(stored) if stored else ""

        store.change(request.bucket, "", self.setting, removed)
        return Response(204)


COLLECTIONS = (
    Collection("analytics", "AnalyticsConfiguration", ANALYTICS, "MalformedXML"),
    Collection(
        "intelligent-tiering",
        "IntelligentTieringConfiguration",
        INTELLIGENT_TIERING,
        "MalformedXML",
    ),
    Collection("inventory", "InventoryConfiguration", INVENTORY),
    Collection("metrics", "MetricsConfiguration", METRICS),
)
