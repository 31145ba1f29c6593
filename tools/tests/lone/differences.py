"""The one table of the ways in which the lone file may respond differently from the full server.

In all but CONFLICT, the lone file refuses the request, names the feature, and changes nothing. Any
other difference is a fault, and gets no row."""

import re
from typing import NamedTuple

from tools.tests.lone.calls import Call
from tools.tests.lone.generated_calls import usual_call


class Missing(NamedTuple):
    """A feature that only the full server has."""

    feature: str  # as the comparison in docs/guides/appliances.md calls it
    request: str  # a pattern for the calls that ask for the feature, in the form of str(Call)
    message: str  # a pattern for the words with which a refusal names the feature
    example: Call  # which the full server accepts


OTHER_SETTINGS = (
    "accelerate|analytics|intelligent-tiering|inventory|logging|metrics|notification|replication"
    "|requestPayment"
)
MISSING = [
    Missing("versioning",
            r"^PutBucketVersioning|^ListObjectVersions|(versionId=|<VersionId>)(?!null)",
            "version", usual_call("ListObjectVersions")),
    Missing("lifecycle rules",
            r"^(Put|Delete)BucketLifecycle",
            "lifecycle", usual_call("DeleteBucketLifecycle")),
    Missing("Object Lock",
            r"^PutObjectLockConfiguration|\?(legal-hold|retention)=|'x-amz-(bucket-)?object-lock-",
            "lock|legal-hold|retention",
            usual_call("CreateBucket", ObjectLockEnabledForBucket=True)),
    Missing("tags",
            r"^(Put|Delete)\w+Tagging|'x-amz-tagging'|<Tags>",
            "tag", usual_call("PutObject", Tagging="color=red")),
    Missing("bucket policies",
            r"^(Put|Delete)BucketPolicy|^GetBucketPolicyStatus",
            "policy", usual_call("DeleteBucketPolicy")),
    Missing("ACLs",
            r"^Put\w+Acl|'x-amz-grant-|'x-amz-acl': '(?!private|bucket-owner-full-control)",
            "acl|grant", usual_call("PutObject", ACL="public-read")),
    Missing("Block Public Access",
            r"^\w+PublicAccessBlock",
            "publicAccessBlock", usual_call("DeletePublicAccessBlock")),
    Missing("Object Ownership",
            r"^\w+OwnershipControls|'x-amz-object-ownership': '(?!BucketOwnerEnforced)",
            "ownership", usual_call("CreateBucket", ObjectOwnership="ObjectWriter")),
    Missing("CORS rules",
            r"^(Put|Delete)BucketCors|^\w+, preflight:",
            "CORS", usual_call("DeleteBucketCors")),
    Missing("presigned POST",
            r"^PutObject, form:",
            r"presigned POST|\bform", usual_call("PutObject", "form")),
    Missing("websites",
            r"^\w+BucketWebsite|'x-amz-website-",
            "website", usual_call("DeleteBucketWebsite")),
    Missing("GetObjectAttributes",
            r"^GetObjectAttributes",
            "attributes", usual_call("GetObjectAttributes")),
    Missing("encryption settings",
            r"^(Put|Delete)BucketEncryption|'x-amz-server-side-encryption'",
            "encryption", usual_call("DeleteBucketEncryption")),
    Missing("other bucket settings",
            rf"\?({OTHER_SETTINGS})=",
            OTHER_SETTINGS, usual_call("GetBucketLogging")),
]  # fmt: skip
# The lone file completes a conditional upload if its condition holds at that moment. As Amazon S3
# does, the full server also rejects the upload if the object has changed and then changed back.
CONFLICT = "ConditionalRequestConflict"


def find_missing(call: Call, message: str | None) -> Missing | None:
    """Return the row that permits a refusal. Only the response to HEAD has no message."""
    for row in MISSING:
        is_named = message is None or re.search(row.message, message, re.IGNORECASE)
        if is_named and re.search(row.request, str(call)):
            return row
    return None
