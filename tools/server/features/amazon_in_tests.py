"""Amazon S3's restrictions and defaults that only test servers have.

Code that passes its tests should also work on AWS. Other servers accept these requests, because
clients that were written for MinIO send them.
"""

import io
import itertools
import re
from collections.abc import Callable
from typing import Any
from xml.etree.ElementTree import Element

from zs3 import (
    CHECKSUMS,
    DECODED_LENGTH,
    ENCRYPTION,
    ERRORS,
    OWN_DIGESTS,
    REGION,
    Body,
    KiB,
    Request,
    Response,
    S3Error,
    Service,
    Store,
    Traits,
    document,
    invalid,
    parse_integer,
    parse_xml,
    require_digest,
    when,
    xml,
)

from .cloud_headers import lacks_encryption
from .lifecycle_rules import SIZES, TRANSITIONS, parse_expiry_rule, parse_midnight

ERRORS["IllegalLocationConstraintException"] = (400, "The location constraint is incompatible.")

OBJECT_WRITES = ("PutObject", "PostObject", "CopyObject", "CreateMultipartUpload")
PART_WRITES = ("UploadPart", "UploadPartCopy")
# The headers that describe a whole object, so that they belong to CreateMultipartUpload.
OBJECT_HEADER = re.compile(
    "x-amz-(meta-.*|acl|grant-.*|storage-class|tagging|(metadata|tagging)-directive"
    "|object-lock-.*|website-redirect-location)"
)
# The headers that choose an encryption. Only OBJECT_WRITES take them, unlike an SSE-C key.
ENCRYPTION_HEADER = re.compile(f"{ENCRYPTION}(-aws-kms-key-id|-context)?")
PUT_HEADER_BYTES = 8 * KiB  # the most that S3 accepts; S3 "Working with object metadata"
# The configurations that S3 accepts only with Content-MD5 or x-amz-checksum-*.
CHECKED_CONFIGURATIONS = {
    "cors", "legal-hold", "lifecycle", "object-lock", "replication", "retention", "tagging",
}  # fmt: skip
AWS_REGION = re.compile("[a-z]{2,4}(-[a-z]+){1,2}-[0-9]+")
# The storage classes that a lifecycle rule can move objects to, in the only possible order (S3
# "Transitioning objects using Amazon S3 Lifecycle").
TRANSITION_CLASSES = (
    "STANDARD_IA", "INTELLIGENT_TIERING", "ONEZONE_IA", "GLACIER_IR", "GLACIER", "DEEP_ARCHIVE",
)  # fmt: skip
NEWER_VERSIONS = 100  # the most that S3 accepts; S3 "NoncurrentVersionExpiration"

# --- Headers ---


@when(lambda t: t.settings.is_for_tests)
def refuse_misplaced_headers(service: Service, request: Request) -> None:
    """Raise InvalidArgument for an object's headers on a part, or an encryption on a read."""
    is_write = request.operation in OBJECT_WRITES
    for name, value in request.headers.items():
        if request.operation in PART_WRITES and OBJECT_HEADER.fullmatch(name):
            text = f"{name} cannot be specified for a part. Send it with CreateMultipartUpload."
            raise invalid(name, value, text)
        if request.key and not is_write and ENCRYPTION_HEADER.fullmatch(name):
            raise invalid(name, value, f"{name} header is not supported for this operation.")


@when(lambda t: t.settings.is_for_tests and t.method == "PUT")
def check_upload_as_s3(service: Service, request: Request) -> None:
    """Reject an upload of unknown length, and headers that total more than PUT_HEADER_BYTES."""
    headers = request.headers
    is_upload = request.operation in ("PutObject", "UploadPart")
    if is_upload and "transfer-encoding" in headers and DECODED_LENGTH not in headers:
        raise S3Error("NotImplemented", Header="Transfer-Encoding")
    if sum(len(name) + len(value) for name, value in headers.items()) > PUT_HEADER_BYTES:
        error = S3Error("RequestHeaderSectionTooLarge", MaxSizeAllowed=PUT_HEADER_BYTES)
        error.status = 400  # as in S3
        raise error


@when(lambda t: t.settings.is_for_tests and t.method in ("DELETE", "POST"))
def refuse_version_condition(store: Store, request: Request, action: str) -> bool:
    """Raise NotImplemented if a deletion, also in a batch, has both If-Match and a version ID."""
    is_console = "x-zs3-match-version" in request.headers  # it must work on a test server too
    has_both = "versionId" in request.query and request.header("if-match")
    if action == "DeleteObject" and has_both and not is_console:
        text = "Amazon S3 does not support If-Match together with a version ID."
        raise S3Error("NotImplemented", text, Header="If-Match")
    return True


@when(lambda t: t.settings.is_for_tests and t.method == "PUT")
def check_integrity_as_s3(service: Service, request: Request) -> None:
    """Raise InvalidRequest if S3 requires a checksum, and give an object S3's default checksum."""
    if request.body.wanted - OWN_DIGESTS.keys():
        return
    is_object = request.operation == "PutObject"
    is_locked = is_object and "x-amz-object-lock-mode" in request.headers
    is_checked = request.query.keys() & CHECKED_CONFIGURATIONS
    if is_locked or (is_checked and request.operation != "PutObjectTagging"):
        require_digest(request)
    if is_object and "CRC64NVME" in CHECKSUMS:
        request.body.wanted.add("CRC64NVME")


# --- Regions ---


@when(lambda t: t.settings.is_for_tests and t.method == "PUT")
def check_location(service: Service, request: Request) -> None:
    """Reject a CreateBucket whose LocationConstraint does not suit the client's AWS region.

    The signature names the region, and with it the AWS endpoint that the client would have used.
    The endpoint of us-east-1 creates buckets in all regions.
    """
    region = request.auth.region if request.auth else ""
    if request.operation != "CreateBucket" or not AWS_REGION.fullmatch(region):
        return
    body = request.body.read_all().strip()
    request.body = Body(io.BytesIO(body), len(body))  # for the operation
    tree = parse_xml(body, "CreateBucketConfiguration") if body else Element("")
    location = tree.findtext("LocationConstraint", "").strip()
    asked = "eu-west-1" if location == "EU" else location
    if region not in (REGION, asked):
        raise S3Error(
            "IllegalLocationConstraintException",
            f"The {location or 'unspecified'} location constraint is incompatible for the region"
            " specific endpoint this request was sent to.",
        )
    if asked == REGION or (asked and not AWS_REGION.fullmatch(asked)):
        raise S3Error("InvalidLocationConstraint", LocationConstraint=location)


@when(lambda t: t.settings.is_for_tests and {*t.parameters} <= {"x-id"})
def hide_regions(service: Service, request: Request, response: Response) -> None:
    """Remove the regions from ListBuckets. S3 returns them only if the request has a parameter."""
    if request.operation == "ListBuckets" and isinstance(response.body, bytes):
        response.body = re.sub(b"<BucketRegion>[^<]*</BucketRegion>", b"", response.body)


# --- Default encryption ---
# S3 encrypts every object with AES256 unless it is told otherwise. zs3 only reports the same.


def reports_encryption(traits: Traits) -> bool:
    """Return whether the server reports S3's default encryption."""
    settings = traits.settings
    return (settings.is_for_tests and settings.cloud_headers) or not lacks_encryption(traits)


@when(lambda t: reports_encryption(t) and t.method == "GET" and "encryption" in t.parameters)
def get_default_encryption(service: Service, request: Request) -> Response | None:
    """Respond to GetBucketEncryption if the bucket has no encryption configuration of its own."""
    if "encryption" in service.store.stat_bucket(request.bucket).settings:
        return None
    rule = xml(
        ApplyServerSideEncryptionByDefault=xml(SSEAlgorithm="AES256"), BucketKeyEnabled=False
    )
    return document("ServerSideEncryptionConfiguration", Rule=rule)


@when(reports_encryption)
def show_default_encryption(service: Service, request: Request, response: Response) -> None:
    """Add the encryption header to a response about an object that has no other encryption."""
    others = ("CompleteMultipartUpload", "GetObject", "HeadObject")
    is_about_object = request.operation in (*OBJECT_WRITES, *PART_WRITES, *others)
    has_own_key = f"{ENCRYPTION}-customer-algorithm" in response.headers
    if is_about_object and not response.error and not has_own_key:
        response.headers.setdefault(ENCRYPTION, "AES256")


# --- Lifecycle rules ---


def action_time(action: Element) -> float:
    """Return the number of days of a transition or expiration, or its Date as a Unix time."""
    times = [child for child in action if child.tag in ("Days", "NoncurrentDays", "Date")]
    if len(times) != 1:
        raise S3Error("MalformedXML", f"{action.tag} needs either a number of days or a Date.")
    text = times[0].text or ""
    if times[0].tag == "Date":
        return parse_midnight(text)
    return parse_integer(text, times[0].tag, 0, 2**31 - 1)


def check_action_order(transitions: list[Element], expiration: Element | None) -> None:
    """Check that a rule moves objects to ever colder storage classes, and expires them last.

    Since July 2026, S3 no longer requires 30 days before STANDARD_IA and ONEZONE_IA.
    """
    by_class = {action.findtext("StorageClass", ""): action for action in transitions}
    if not by_class.keys() <= {*TRANSITION_CLASSES}:
        names = ", ".join(TRANSITION_CLASSES)
        raise S3Error("MalformedXML", f"The StorageClass of a transition must be one of {names}.")
    if len(by_class) < len(transitions):
        raise S3Error("InvalidRequest", "'StorageClass' must be different for each transition")
    actions = {name: by_class[name] for name in TRANSITION_CLASSES if name in by_class}
    if expiration is not None and any("ExpiredObject" not in child.tag for child in expiration):
        actions[expiration.tag] = expiration
    times = {name: action_time(action) for name, action in actions.items()}
    if len({action.find("Date") is None for action in actions.values()}) > 1:
        text = "Found mixed 'Date' and 'Days' based Expiration and Transition actions in a rule"
        raise S3Error("InvalidRequest", text)
    for earlier, later in itertools.pairwise(times):
        if times[later] <= times[earlier]:
            text = f"The time of {later} must be greater than the time of the {earlier} transition"
            raise S3Error("InvalidArgument", text)


def check_rule_as_s3(rule: Element) -> None:
    """Check a lifecycle rule that parse_expiry_rule has accepted against S3's other constraints."""
    expirations = "Expiration", "NoncurrentVersionExpiration"
    for transition, expiration in zip(TRANSITIONS, expirations, strict=True):
        check_action_order(rule.findall(transition), rule.find(expiration))
    for node in rule.iter("NewerNoncurrentVersions"):
        parse_integer(node.text or "", node.tag, 1, NEWER_VERSIONS)
        if rule.find("Filter") is None:
            raise S3Error("InvalidRequest", f"{node.tag} can only be used in a rule with a Filter.")
    if any(len(node) < 2 for node in rule.iter("And")):
        raise S3Error("MalformedXML", "And needs at least two conditions.")
    parsed = parse_expiry_rule(rule)
    if parsed.above >= parsed.below:
        raise S3Error("InvalidRequest", f"{SIZES[0]} must be less than {SIZES[1]}.")


@when(lambda t: t.settings.is_for_tests and t.method == "PUT" and "lifecycle" in t.parameters)
def check_lifecycle_as_s3(request: Request, change: Callable[..., Any], *arguments: Any) -> Any:
    """Store a lifecycle configuration only if it also meets S3's other constraints."""
    tree = parse_xml(arguments[-1].encode(), "LifecycleConfiguration")
    for rule in tree:
        check_rule_as_s3(rule)
    if tree.find("Rule/Prefix") is not None and tree.find("Rule/Filter") is not None:
        text = "Base level prefix cannot be used in Lifecycle V2. Give every rule a Filter."
        raise S3Error("InvalidRequest", text)
    return change(*arguments)
