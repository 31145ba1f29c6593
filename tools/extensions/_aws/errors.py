"""Amazon S3's messages and detail fields in the errors of a test server.

Tests compare messages, so a test server uses Amazon's words. zs3's own message often says more,
and moves to the additional field Hint.
"""

import contextlib
import re
from collections.abc import Callable
from xml.sax.saxutils import unescape

from zs3 import (
    BUCKET_RULE,
    COPY,
    ERRORS,
    STORAGE_CLASS,
    Request,
    Response,
    S3Error,
    Service,
    Store,
    Xml,
    document,
    escape,
    find_bucket,
    is_bucket_name,
    when,
)

from ...server.features.lifecycle_rules import MINIMUM_SIZE
from ...server.storage.versions import versions_in
from .common import is_test_server

MALFORMED_XML = (
    "The XML you provided was not well-formed or did not validate against our published schema"
)
LOCK_MODE = "x-amz-object-lock-mode"
LOCK_UNTIL = "x-amz-object-lock-retain-until-date"
type Fields = dict[str, str]  # the elements of an error, with their text escaped as in the document

# An error code, a pattern for the start of zs3's message, and Amazon's message, in which each {}
# is a group of the pattern.
MESSAGES = (
    ("AuthorizationQueryParametersError", "The Credential must be",
     "Error parsing the X-Amz-Credential parameter; the Credential is mal-formed; expecting"
     ' "<YOUR-AKID>/YYYYMMDD/REGION/SERVICE/aws4_request".'),
    ("BadDigest", r"The (?P<algorithm>\w+) you specified did not match what we received",
     "The {algorithm} you specified did not match the calculated checksum."),
    ("BucketAlreadyOwnedByYou", "",
     "Your previous request to create the named bucket succeeded and you already own it."),
    ("IllegalVersioningConfigurationException", "The Status element",
     "The Versioning element must be specified"),
    ("InvalidArgument", "Argument partNumber must be",
     "Part number must be an integer between 1 and 10000, inclusive"),
    ("InvalidPartOrder", "",
     "The list of parts was not in ascending order. Parts must be ordered by part number."),
    ("InvalidRequest", "There can be only one x-amz-checksum-",
     "Expecting a single x-amz-checksum- header. Multiple checksum Types are not allowed."),
    ("InvalidRequest", r"The upload was created using a (\w+) checksum. It was missing for (.*)",
     "The upload was created using a {} checksum. The complete request must include the checksum"
     " for each part. It was missing for {}"),
    ("InvalidRequest", r"\w+ is not a checksum type of the checksum algorithm none",
     "The x-amz-checksum-type header can only be used with the x-amz-checksum-algorithm header."),
    ("InvalidRequest", r"(\w+) is not a checksum type of the checksum algorithm (?P<algorithm>\w+)",
     "The {} checksum type cannot be used with the {algorithm} checksum algorithm."),
    ("InvalidRequest", r"The parts total (\d+) bytes",
     "The provided 'x-amz-mp-object-size' header value {size} does not match what was computed:"
     " {}"),
    ("InvalidStorageClass", "", "The storage class you specified is not valid"),
    ("MalformedPolicy", "Policies must be valid JSON",
     "Policies must be valid JSON and the first byte must be '{{'"),
    ("MalformedXML", "", MALFORMED_XML),
    ("NotImplemented", "On a write, If-None-Match|This condition is not supported on a write"
     "|Amazon S3 does not support If-Match",
     "A header you provided implies functionality that is not implemented"),
    ("RequestTimeTooSkewed", "",
     "The difference between the request time and the current time is too large."),
    ("SignatureDoesNotMatch", "Signed headers are missing", ERRORS["SignatureDoesNotMatch"][1]),
    ("XAmzContentSHA256Mismatch", "",
     "The provided 'x-amz-content-sha256' header does not match what was computed."),
)  # fmt: skip


def amazon_message(request: Request, fields: Fields) -> str | None:
    """Return Amazon's message for an error, or None if zs3's message has no row in MESSAGES."""
    for code, pattern, template in MESSAGES:
        if code == fields["Code"] and (found := re.match(pattern, unescape(fields["Message"]))):
            algorithm = found.groupdict().get("algorithm", "").lower()
            size = request.header("x-amz-mp-object-size")
            return template.format(*found.groups(), algorithm=algorithm, size=size)
    return None


# --- Errors that have another code ---


def is_delete_marker(store: Store, request: Request) -> bool:
    """Return whether the latest version of the requested key is a delete marker."""
    versions = versions_in(store, request.bucket)
    found = versions and versions.find(request.bucket, request.key, "")
    return bool(found and found.is_marker)


def amazon_error(store: Store, request: Request, fields: Fields) -> S3Error | None:
    """Return Amazon's error if it has another code than zs3's."""
    code = fields["Code"]
    message = fields["Message"]
    operation = request.operation
    needs_object = operation == "PutObjectAcl" or operation.endswith("ObjectTagging")
    if code == "NoSuchKey" and needs_object and is_delete_marker(store, request):
        return S3Error("MethodNotAllowed", Method=request.method, ResourceType="DeleteMarker")
    if code == "MissingRequestBodyError" and operation == "PutObjectLegalHold":
        return S3Error("MalformedXML", MALFORMED_XML)
    if "lifecycle" in request.query and message.startswith("Cannot provide multiple Tags"):
        return S3Error("InvalidRequest", "Duplicate Tag Keys are not allowed.")
    if fields.get("ArgumentName") == MINIMUM_SIZE:
        text = f"Invalid TransitionDefaultMinimumObjectSize found: {request.header(MINIMUM_SIZE)}"
        return S3Error("InvalidRequest", text)
    if "X-Amz-Signature" in request.query and message.endswith("header: x-amz-content-sha256"):
        return S3Error("SignatureDoesNotMatch", Hint=message)
    return None


# --- Detail fields ---
# Each function returns the fields to add to an error or to replace in it. None removes a field.

type Details = dict[str, str | None]


def argument_details(store: Store, request: Request, fields: Fields) -> Details:
    message = fields["Message"]
    name = fields.get("ArgumentName")
    if message.startswith(("The x-amz-copy-source-range", "Range specified is not valid")):
        return {"ArgumentName": f"{COPY}-range", "ArgumentValue": request.header(f"{COPY}-range")}
    if message.endswith("must both be supplied"):
        return {"ArgumentName": LOCK_UNTIL if request.header(LOCK_MODE) else LOCK_MODE}
    if message.startswith("'Date' must be"):
        return {"ArgumentName": "Date"}
    if name == LOCK_MODE:
        return {"ArgumentValue": request.header(LOCK_MODE)}
    if name == LOCK_UNTIL and "retention" in request.query:
        return {"ArgumentName": "RetainUntilDate"}
    if name == "x-amz-object-ownership":
        return {"Message": f"Invalid {name} header: {request.header(name)}", "ArgumentValue": None}
    return {}


def condition_details(store: Store, request: Request, fields: Fields) -> Details:
    """Name the conditional headers of a write that S3 does not implement."""
    names = [name for name in ("If-Match", "If-None-Match") if name.lower() in request.headers]
    if not (names and fields["Message"].startswith(("On a write", "This condition"))):
        return {}
    text = f"We don't accept the provided value of {names[0]} header for this API"
    if len(names) > 1:
        text = "Multiple conditional request headers present in the request"
    return {"Header": ",".join(names), "additionalMessage": text}


def cors_details(store: Store, request: Request, fields: Fields) -> Details:
    if "CORS is not enabled" not in fields["Message"]:
        return {}
    if is_bucket_name(request.bucket) and find_bucket(store, request.bucket):
        return {"ResourceType": "BUCKET"}
    return {"ResourceType": "BUCKET", "Message": "CORSResponse: Bucket not found"}


def digest_details(store: Store, request: Request, fields: Fields) -> Details:
    if "Content-MD5" not in fields["Message"]:
        return {}
    return {"ExpectedDigest": request.headers.get("content-md5")}


def key_details(store: Store, request: Request, fields: Fields) -> Details:
    if request.operation == "GetObjectTagging":
        return {"Key": f"{request.bucket}/{request.key}"}
    return {} if "Key" in fields else {"Key": request.key}


def storage_class_details(store: Store, request: Request, fields: Fields) -> Details:
    """Take the storage class from the message, because a presigned POST has no such header."""
    found = re.match(f"{STORAGE_CLASS}: (.*) is not supported", unescape(fields["Message"]))
    return {"StorageClassRequested": found[1]} if found else {}


def tag_details(store: Store, request: Request, fields: Fields) -> Details:
    if not fields.get("TagKey", "").startswith("aws:") or "TagValue" in fields:
        return {}
    if request.operation == "CreateBucket":
        return {
            "Message": 'User-defined tag keys can\'t start with "aws:". This prefix is reserved for'
            ' system tags. Remove "aws:" from your tag keys and try again.',
            "TagKey": None,
        }
    if request.key:
        return {"Message": "Your TagKey cannot be prefixed with aws:"}
    return {"Message": "System tags cannot be added/updated by requester"}


DETAILS: dict[str, Callable[[Store, Request, Fields], Details]] = {
    "AccessForbidden": cors_details,
    "BadDigest": digest_details,
    "ConditionalRequestConflict": lambda _, request, __: {
        "Condition": "If-Match" if "if-match" in request.headers else "If-None-Match"
    },
    "InvalidArgument": argument_details,
    "InvalidBucketName": lambda *_: {"Hint": f"A bucket name has {BUCKET_RULE}."},
    "InvalidDigest": lambda _, request, __: {"Content-MD5": request.header("content-md5")},
    "InvalidPartOrder": lambda _, request, __: {"UploadId": request.query.get("uploadId")},
    "InvalidStorageClass": storage_class_details,
    "InvalidTag": tag_details,
    "MethodNotAllowed": lambda _, request, fields: (
        {"Method": request.method} if fields.get("ResourceType") == "DeleteMarker" else {}
    ),
    "NoSuchKey": key_details,
    "NotImplemented": condition_details,
}

# --- The step ---


def fields_of(response: Response) -> Fields:
    """Return the fields of an S3 error, or nothing for another body, such as a website's page."""
    body = response.body if isinstance(response.body, bytes) else b""
    found = re.fullmatch(rb"<\?xml[^>]*>\s*<Error>(.*)</Error>", body, re.DOTALL)
    return dict(re.findall(r"<([\w-]+)>([^<]*)</\1>", found[1].decode())) if found else {}


@when(is_test_server)
def reword_error(service: Service, request: Request, response: Response) -> None:
    """Give an error Amazon's code, message and details."""
    if not (fields := fields_of(response) if response.error else {}):
        return
    changes: Details = {}
    with contextlib.suppress(S3Error, OSError):  # the response is already an error
        if error := amazon_error(service.store, request, fields):
            response.status = error.status
            response.error = error.code
            kept = {name: fields[name] for name in ("Resource", "RequestId", "HostId")}
            fields = {"Code": error.code, "Message": escape(error.message)} | kept
            changes = {name: str(value) for name, value in error.details.items()}
        elif find_details := DETAILS.get(fields["Code"]):
            changes = find_details(service.store, request, fields)
    if (message := amazon_message(request, fields)) and escape(message) != fields["Message"]:
        fields["Hint"] = fields["Message"]
        changes["Message"] = message
    shown = {name: Xml(text) for name, text in fields.items()}
    response.body = document("Error", **(shown | changes)).body
