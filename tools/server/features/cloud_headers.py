"""With --cloud-headers, encryption and storage classes are accepted, but have no effect."""

import re

from zs3 import (
    ENCRYPTION,
    S3_NAMESPACE,
    Request,
    S3Error,
    Schema,
    Service,
    Store,
    Traits,
    parse_xml,
    when,
    xml,
)

from ..documents import setting_of
from .probes import AWS_HINT

STORAGE_CLASSES = (
    "DEEP_ARCHIVE",
    "GLACIER",
    "GLACIER_IR",
    "INTELLIGENT_TIERING",
    "ONEZONE_IA",
    "REDUCED_REDUNDANCY",
    "STANDARD",
    "STANDARD_IA",
)
# The elements and values that PutBucketEncryption accepts. zs3 rejects SSE-C in any case, so a
# request to block it is accepted.
ENCRYPTION_RULE = re.compile(
    "SSEAlgorithm=AES256|BucketKeyEnabled=(true|false)|EncryptionType=(SSE-C|NONE)"
)
ENCRYPTION_SCHEMA: Schema = {
    "ServerSideEncryptionConfiguration": "Rule",
    "Rule": "ApplyServerSideEncryptionByDefault? BucketKeyEnabled? BlockedEncryptionTypes?",
    "ApplyServerSideEncryptionByDefault": "SSEAlgorithm KMSMasterKeyID?",
    "BlockedEncryptionTypes": "EncryptionType?",
}


def lacks_encryption(traits: Traits) -> bool:
    """Return whether the server has no extension that takes care of the encryption headers."""
    return ENCRYPTION in traits.settings.api.refused_headers


def requested_encryption(store: Store, request: Request) -> str:
    """Validate a PutBucketEncryption request and return the configuration to store.

    It is accepted only with --cloud-headers, and only if it matches ENCRYPTION_RULE.
    """
    message = (
        "Server-side encryption is not supported. "
        f"With --cloud-headers, AES256 is accepted but has no effect.{AWS_HINT}"
    )
    if not request.settings.cloud_headers:
        raise S3Error("NotImplemented", message)
    root = "ServerSideEncryptionConfiguration"
    tree = parse_xml(request.body.read_all(), root, ENCRYPTION_SCHEMA)
    texts = {leaf.tag: leaf.text for leaf in tree.iter() if not len(leaf)}
    if not all(ENCRYPTION_RULE.fullmatch(f"{name}={text}") for name, text in texts.items()):
        raise S3Error("NotImplemented", message)
    rule = xml(
        ApplyServerSideEncryptionByDefault=xml(SSEAlgorithm="AES256"),
        BlockedEncryptionTypes=xml(EncryptionType=texts.get("EncryptionType")) or None,
        BucketKeyEnabled=texts.get("BucketKeyEnabled", "false"),
    )
    return f"<{tree.tag}{S3_NAMESPACE}>{xml(Rule=rule)}</{tree.tag}>"


change_encryption = setting_of("encryption", requested_encryption)


@when(lambda t: t.settings.cloud_headers and t.method in ("PUT", "POST") and lacks_encryption(t))
def use_default_encryption(service: Service, request: Request) -> None:
    """Give a new object its bucket's default encryption header, which has no effect either."""
    if request.key and "encryption" in service.store.stat_bucket(request.bucket).settings:
        request.headers.setdefault(ENCRYPTION, "AES256")
