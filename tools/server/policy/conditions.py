"""The keys and operators of a policy's conditions, and how they compare values."""

import ipaddress
import re
from datetime import UTC
from typing import Literal, NamedTuple

from zs3 import ACL, ENCRYPTION, MAX_PAGE_ITEMS, STORAGE_CLASS, S3Error, bounded_cache

from ..dates import parse_iso_date
from .actions import PLAIN_ACTIONS
from .statements import matches

# A condition operator, optionally with IfExists. (IAM "Condition operators")
OPERATOR = re.compile(
    "Null|(Bool|(Not)?IpAddress|(String|Arn)(Not)?(Equals|Like)|String(Not)?EqualsIgnoreCase"
    "|(Numeric|Date)((Not)?Equals|(Less|Greater)Than(Equals)?))(IfExists)?"
)
SECURE = "aws:securetransport"
OWN_HOST = re.compile(r"(.*\.)?localhost|127\.[0-9.]+|\[::1\]")  # the names of this machine
LISTINGS = ("ListBucket", "ListBucketVersions")
TAGGED = (
    "GetObject", "GetObjectAttributes", "GetObjectAcl", "PutObjectAcl", "GetObjectTagging",
    "PutObjectTagging", "DeleteObjectTagging",
)  # fmt: skip
UPLOADING = ("PutObject",)
SETTING_ACLS = ("PutObject", "PutObjectAcl", "PutBucketAcl")
STORED_TAG = "s3:existingobjecttag/"
SENT_TAG = "s3:requestobjecttag/"
LOCKING = ("PutObject", "PutObjectRetention")
LOCK_MODE = "x-amz-object-lock-mode"


class ConditionKey(NamedTuple):
    """A condition key, and where PolicyContext.value finds its value."""

    key: str  # in AWS's spelling; a slash at the end is followed by the name of a tag
    source: Literal[
        "parameter", "header", "upload header", "stored tags", "sent tags", "retention", "derived"
    ]
    name: str = ""  # of the query parameter, the header or the part of the retention
    actions: tuple[str, ...] = ()  # only these actions and their VERSION_ACTIONS have the key

    def is_for(self, action: str) -> bool:
        """Return whether the requests for an action have this condition key."""
        return not self.actions or PLAIN_ACTIONS.get(action, action) in self.actions


# A condition key in lower case -> its row. (S3 "Condition keys for Amazon S3")
CONDITION_KEYS = {row.key.lower(): row for row in (
    ConditionKey("aws:CurrentTime", "derived"),
    ConditionKey("aws:EpochTime", "derived"),
    ConditionKey("aws:PrincipalArn", "derived"),
    ConditionKey("aws:Referer", "header", "referer"),
    ConditionKey("aws:SecureTransport", "derived"),
    ConditionKey("aws:SourceIp", "derived"),
    ConditionKey("aws:UserAgent", "header", "user-agent"),
    ConditionKey("aws:userid", "derived"),
    ConditionKey("aws:username", "derived"),
    ConditionKey("s3:delimiter", "parameter", "delimiter", LISTINGS),
    ConditionKey("s3:ExistingObjectTag/", "stored tags", actions=TAGGED),
    ConditionKey("s3:if-match", "header", "if-match", ("PutObject", "DeleteObject")),
    ConditionKey("s3:if-none-match", "header", "if-none-match", UPLOADING),
    ConditionKey("s3:max-keys", "parameter", "max-keys", LISTINGS),
    ConditionKey("s3:object-lock-mode", "retention", "mode", LOCKING),
    ConditionKey("s3:object-lock-remaining-retention-days", "retention", "days", LOCKING),
    ConditionKey("s3:object-lock-retain-until-date", "retention", "until", LOCKING),
    ConditionKey("s3:ObjectCreationOperation", "derived", actions=UPLOADING),
    ConditionKey("s3:prefix", "parameter", "prefix", LISTINGS),
    ConditionKey("s3:RequestObjectTag/", "sent tags", actions=("PutObject", "PutObjectTagging")),
    ConditionKey("s3:signatureAge", "derived"),
    ConditionKey("s3:x-amz-acl", "upload header", ACL, SETTING_ACLS),
    ConditionKey("s3:x-amz-copy-source", "derived", actions=UPLOADING),
    *(ConditionKey(f"s3:{name}", "upload header", name, UPLOADING) for name in (
        "x-amz-metadata-directive", STORAGE_CLASS, ENCRYPTION, f"{ENCRYPTION}-aws-kms-key-id",
        f"{ENCRYPTION}-customer-algorithm",
    )),
)}  # fmt: skip
# A family of operators that do not compare text -> the condition keys that it can compare.
TYPED_KEYS = {
    "Arn": ("aws:principalarn",),
    "Date": ("aws:currenttime", "aws:epochtime", "s3:object-lock-retain-until-date"),
    "IpAddress": ("aws:sourceip",),
    "Numeric": (
        "aws:epochtime",
        "s3:max-keys",
        "s3:object-lock-remaining-retention-days",
        "s3:signatureage",
    ),
}
# ${key} or ${key, 'default'}. (IAM "Policy variables") The key includes the spaces around it,
# because matching them with \s* would take cubic time.
VARIABLE = re.compile(r"\$\{([^{}]*?)(?:,\s*'([^']*)'\s*)?\}")
LITERAL_VARIABLES = ("*", "?", "$")  # ${*} stands for an asterisk that is not a wildcard


def condition_key(name: str) -> str:
    """Return the row of CONDITION_KEYS for a condition key, or "" if it is not supported."""
    kind, slash, tag = name.partition("/")
    row = kind.lower() + slash
    return row if row in CONDITION_KEYS and bool(tag) == bool(slash) else ""


def operator_family(operator: str) -> str:
    """Return the row of TYPED_KEYS for a condition operator, or "" if it compares text."""
    return next((family for family in TYPED_KEYS if family in operator), "")


def to_number(text: str) -> float:
    """Convert a Numeric value, or a complete date as seconds since the epoch. Raises ValueError."""
    if re.fullmatch(r"-?[0-9]+(\.[0-9]+)?", text):
        return float(text)
    return parse_iso_date(text, UTC) // 1


def complete_date(text: str) -> str:
    """Extend the W3C dates YYYY and YYYY-MM to a day. Raises ValueError for an ambiguous number."""
    if re.fullmatch("[0-9]{4}(-[0-9]{2})?", text):
        return f"{text}-01-01"[:10]
    if re.fullmatch("[0-9]{5,8}", text):
        raise ValueError(f"write {text} as YYYY-MM-DD")
    return text


@bounded_cache
def parse_network(text: str) -> ipaddress.IPv4Network | ipaddress.IPv6Network:
    """Parse an address or a CIDR range. Raises ValueError."""
    # ipaddress permanently remembers each spelling of a prefix length, such as /008.
    return ipaddress.ip_network(re.sub("/0+(?=[0-9])", "/", text), strict=False)


def compare(operator: str, found: str, wanted: str) -> bool:
    """Return whether a request's value matches a condition's value. Ignores the operator's Not."""
    family = operator_family(operator)
    if family == "IpAddress":
        return ipaddress.ip_address(found) in parse_network(wanted)
    if family in ("Date", "Numeric"):
        try:
            difference = to_number(found or str(MAX_PAGE_ITEMS)) - float(wanted)  # "": max-keys
        except ValueError:  # the operation would reject this value too
            raise S3Error("AccessDenied", "A value that the policy tests is no number.") from None
        relation = "Equals" if difference == 0 else "Less" if difference < 0 else "Greater"
        return relation in operator
    if "IgnoreCase" in operator:
        return matches(found.lower(), [wanted.lower()])
    return matches(found, [wanted])
