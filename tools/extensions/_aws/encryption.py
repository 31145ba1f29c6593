"""Server-side encryption, for the aws extension. Nothing is encrypted.

An object's encryption is only a set of stored headers. For SSE-C these include the MD5 of the key,
which S3 returns too, and a read must present a key with the same MD5. The key is never stored.
"""

import base64
import hashlib
import hmac
from collections.abc import Mapping
from xml.etree.ElementTree import Element

from zs3 import (
    ANYONE,
    ENCRYPTION,
    ERRORS,
    S3_NAMESPACE,
    BucketInfo,
    ObjectInfo,
    Operation,
    Request,
    Response,
    S3Error,
    Schema,
    Service,
    Store,
    authorize,
    bucket_region,
    existing,
    invalid,
    open_copy_source,
    parse_xml,
    requested_upload,
    when,
)

from ...server.documents import setting_of
from ...server.features.amazon_in_tests import OBJECT_WRITES, PART_WRITES
from ...server.features.cloud_headers import ENCRYPTION_SCHEMA
from ...server.features.lifecycle_rules import render_element

ERRORS["InvalidEncryptionAlgorithmError"] = (
    400,
    "The Encryption request you specified is not valid. Supported value: AES256.",
)

KMS_KEY = f"{ENCRYPTION}-aws-kms-key-id"
KMS_CONTEXT = f"{ENCRYPTION}-context"
BUCKET_KEY = f"{ENCRYPTION}-bucket-key-enabled"
CUSTOMER = f"{ENCRYPTION}-customer-"  # the prefix of the SSE-C headers
SOURCE_CUSTOMER = "x-amz-copy-source-server-side-encryption-customer-"
CUSTOMER_ALGORITHM = f"{CUSTOMER}algorithm"
CUSTOMER_MD5 = f"{CUSTOMER}key-md5"
STORED = (ENCRYPTION, KMS_KEY, KMS_CONTEXT, BUCKET_KEY, CUSTOMER_ALGORITHM, CUSTOMER_MD5)

KMS_ALGORITHMS = ("aws:kms", "aws:kms:dsse")
ALGORITHMS = ("AES256", *KMS_ALGORITHMS)
CUSTOMER_KEY_BYTES = 32
MAX_ALGORITHM_CHARS = 12  # shown in an error; a longer value may be a key in the wrong header
MANAGED_KEY_ID = "00000000-0000-4000-8000-000000000000"  # stands for the AWS managed key aws/s3
SSE_C = "Requests specifying Server Side Encryption with Customer provided keys must provide"

ROOT = "ServerSideEncryptionConfiguration"
SCHEMA: Schema = {
    **ENCRYPTION_SCHEMA,
    "SSEAlgorithm": ALGORITHMS,
    "BucketKeyEnabled": ("true", "false"),
    "EncryptionType": ("NONE", "SSE-C"),
}

# --- A bucket's default encryption ---


def requested_default(store: Store, request: Request) -> str:
    """Validate a PutBucketEncryption request, and return the configuration to store."""
    store.stat_bucket(request.bucket)  # S3 reports a missing bucket first
    rule = parse_xml(request.body.read_all(), ROOT, SCHEMA)[0]
    if rule.find("ApplyServerSideEncryptionByDefault") is None:
        rule.insert(0, Element("ApplyServerSideEncryptionByDefault"))
        rule[0].append(Element("SSEAlgorithm"))
        rule[0][0].text = "AES256"
    if rule.find("BucketKeyEnabled") is None:
        rule.append(Element("BucketKeyEnabled"))
        rule[-1].text = "false"
    if rule.findtext("*/KMSMasterKeyID") and rule.findtext("*/SSEAlgorithm") == "AES256":
        raise invalid(
            "ApplyServerSideEncryptionByDefault",
            None,
            "a KMSMasterKeyID is not applicable if the default sse algorithm is not aws:kms or"
            " aws:kms:dsse",
        )
    return f"<{ROOT}{S3_NAMESPACE}>{render_element(rule)}</{ROOT}>"


change_default = setting_of("encryption", requested_default)


def default_encryption(bucket: BucketInfo) -> dict[str, str]:
    """Return the texts in a bucket's encryption configuration, by element name."""
    text = bucket.settings.get("encryption")
    tree = parse_xml(text.encode(), ROOT) if text else Element(ROOT)
    return {node.tag: node.text for node in tree.iter() if node.text}


# --- Keys ---


def decoded(text: str) -> bytes:
    """Decode base64. Return b"" if the text is invalid."""
    try:
        return base64.b64decode(text, validate=True)
    except ValueError:
        return b""


def customer_key_md5(
    headers: Mapping[str, str], prefix: str = CUSTOMER, is_read: bool = False
) -> str:
    """Validate a request's SSE-C headers, and return the key's MD5, or "" if there are none.

    Raises InvalidArgument or InvalidEncryptionAlgorithmError. No message contains the key.
    """
    algorithm, key, md5 = (headers.get(prefix + name) for name in ("algorithm", "key", "key-md5"))
    if algorithm is None and key is None and md5 is None:
        return ""
    if not algorithm:
        raise invalid(ENCRYPTION, None, f"{SSE_C} a valid encryption algorithm.")
    if not key:
        raise invalid(ENCRYPTION, None, f"{SSE_C} an appropriate secret key.")
    if algorithm != "AES256":
        raise S3Error(
            "InvalidEncryptionAlgorithmError",
            ArgumentName=ENCRYPTION,
            ArgumentValue=algorithm[:MAX_ALGORITHM_CHARS],
        )
    if len(decoded(key)) != CUSTOMER_KEY_BYTES and not is_read:  # then it is just the wrong key
        raise invalid(ENCRYPTION, None, "The secret key was invalid for the specified algorithm.")
    if not md5:
        raise invalid(ENCRYPTION, None, f"{SSE_C} the client calculated MD5 of the secret key.")
    digest = hashlib.md5(decoded(key), usedforsecurity=False).digest()
    if decoded(md5) != digest:
        text = "The calculated MD5 hash of the key did not match the hash that was provided."
        raise invalid(ENCRYPTION, None, text)
    return base64.b64encode(digest).decode()


def kms_key_name(request: Request, bucket: BucketInfo, key: str) -> str:
    """Return the ARN that S3 reports for a KMS key ID. There is no KMS, so any key exists.

    A name that is neither an alias nor a key ID, such as `test-key`, is returned as it is.
    """
    accounts = request.settings.options["aws_account"]
    arn = f"arn:aws:kms:{bucket_region(bucket)}:{accounts[0] if accounts else ''}"
    if key.startswith("alias/"):
        return f"{arn}:{key}"
    is_id = key.startswith("mrk-") or [*map(len, key.split("-"))] == [8, 4, 4, 4, 12]
    return f"{arn}:key/{key}" if is_id else key


def require_version_4(request: Request) -> None:
    """Raise InvalidArgument unless a request for an SSE-KMS object has Signature Version 4."""
    has_signed_form = "x-amz-credential" in (request.form or {})
    if request.credential is ANYONE or not (request.auth or has_signed_form):
        raise invalid(
            "Authorization",
            None,
            "Requests specifying Server Side Encryption with AWS KMS managed keys require AWS"
            " Signature Version 4.",
        )


# --- Writes ---


def check_choice(headers: Mapping[str, str]) -> None:
    """Raise InvalidArgument if the encryption headers of a write are invalid or contradictory."""
    algorithm = headers.get(ENCRYPTION)
    if algorithm and any(name.startswith(CUSTOMER) for name in headers):
        raise invalid(
            ENCRYPTION,
            algorithm,
            "Server Side Encryption with Customer provided key is incompatible with the encryption"
            " method specified",
        )
    if algorithm not in (None, *ALGORITHMS):
        raise invalid(ENCRYPTION, algorithm, "The encryption method specified is not supported")
    if (KMS_KEY in headers or KMS_CONTEXT in headers) and algorithm not in KMS_ALGORITHMS:
        raise invalid(
            ENCRYPTION,
            algorithm,
            "Server Side Encryption with AWS KMS managed key requires HTTP header"
            f" {ENCRYPTION} : aws:kms",
        )
    if KMS_CONTEXT in headers and not decoded(headers[KMS_CONTEXT]).lstrip().startswith(b"{"):
        raise invalid(
            KMS_CONTEXT, None, f"The header '{KMS_CONTEXT}' shall be Base64-encoded JSON."
        )
    if headers.get(BUCKET_KEY, "true").lower() not in ("true", "false"):
        raise invalid(BUCKET_KEY, headers[BUCKET_KEY], f"{BUCKET_KEY} must be true or false.")


def chosen_headers(request: Request, bucket: BucketInfo) -> dict[str, str]:
    """Return the encryption headers of a new object, from the request or the bucket's default."""
    headers = request.headers
    default = default_encryption(bucket)
    if md5 := customer_key_md5(headers):
        if default.get("EncryptionType") == "SSE-C":
            raise S3Error("AccessDenied", "This bucket has blocked uploads that use SSE-C.")
        return {CUSTOMER_ALGORITHM: "AES256", CUSTOMER_MD5: md5}
    algorithm = headers.get(ENCRYPTION) or default.get("SSEAlgorithm", "")
    if algorithm not in KMS_ALGORITHMS:
        return {ENCRYPTION: algorithm}
    require_version_4(request)
    # A request that asks for SSE-KMS without naming a key gets the AWS managed key.
    key = headers.get(KMS_KEY) if ENCRYPTION in headers else default.get("KMSMasterKeyID")
    bucket_key = headers.get(BUCKET_KEY, default.get("BucketKeyEnabled", "")).lower()
    return {
        ENCRYPTION: algorithm,
        KMS_KEY: kms_key_name(request, bucket, key or MANAGED_KEY_ID),
        KMS_CONTEXT: headers.get(KMS_CONTEXT, ""),
        BUCKET_KEY: "true" if (algorithm, bucket_key) == ("aws:kms", "true") else "",
    }


@when(lambda t: t.method in ("PUT", "POST"))
def choose_encryption(service: Service, request: Request) -> None:
    """Replace the encryption headers of a write with the headers to store."""
    if request.operation not in OBJECT_WRITES:
        return
    check_choice(request.headers)
    chosen = chosen_headers(request, service.store.stat_bucket(request.bucket))
    if not all(value.isascii() and value.isprintable() for value in chosen.values()):
        raise invalid(KMS_KEY, None, "The KMS key ID is not valid.")
    for name in STORED:
        request.headers.pop(name, None)
    request.headers |= {name: value for name, value in chosen.items() if value}


@when(lambda t: "uploadId" in t.parameters and t.method != "DELETE")
def check_part(service: Service, request: Request) -> None:
    """Raise InvalidRequest unless a request has the SSE-C key with which its upload began.

    CompleteMultipartUpload and ListParts need the key only if the upload has a checksum.
    """
    given = customer_key_md5(request.headers)
    upload = existing(requested_upload, service.store, request)
    if upload is None:
        return  # the operation reports that, or recognizes a repeated CompleteMultipartUpload
    expected = upload.headers.get(CUSTOMER_MD5, "")
    if not given and request.operation not in PART_WRITES and not upload.algorithm:
        return
    if bool(given) != bool(expected):
        raise S3Error(
            "InvalidRequest",
            "The multipart upload initiate requested encryption. Subsequent part requests must"
            " include the appropriate encryption parameters.",
        )
    if not hmac.compare_digest(given, expected):
        text = "The provided encryption parameters did not match the ones used originally."
        raise S3Error("InvalidRequest", text)


# --- Reads ---


def check_key(request: Request, info: ObjectInfo, prefix: str = CUSTOMER) -> None:
    """Raise InvalidRequest or AccessDenied unless a read has the object's SSE-C key, if any."""
    given = customer_key_md5(request.headers, prefix, is_read=True)
    expected = info.headers.get(CUSTOMER_MD5, "")
    if given and not expected:
        text = "The encryption parameters are not applicable to this object."
        raise S3Error("InvalidRequest", text)
    if expected and not given:
        raise S3Error(
            "InvalidRequest",
            "The object was stored using a form of Server Side Encryption. The correct parameters"
            " must be provided to retrieve the object.",
        )
    if not hmac.compare_digest(given, expected):
        raise S3Error("AccessDenied", f"{SSE_C} the correct secret key.")


def check_read(request: Request, info: ObjectInfo, headers: dict[str, str]) -> None:
    """Check the key of GetObject and HeadObject. Only writes return the encryption context."""
    check_key(request, info)
    if info.headers.get(ENCRYPTION) in KMS_ALGORITHMS:
        require_version_4(request)
    headers.pop(KMS_CONTEXT, None)


def check_attributes(operation: Operation, store: Store, request: Request) -> Response:
    """Wrap GetObjectAttributes to check the key."""
    authorize(store, request, "GetObject")
    check_key(request, store.stat_object(request.bucket, request.key))
    return operation(store, request)


def check_source(operation: Operation, store: Store, request: Request) -> Response:
    """Wrap a copy to check the key of its source."""
    with open_copy_source(store, request) as (source, _):
        check_key(request, source, SOURCE_CUSTOMER)
    if source.headers.get(ENCRYPTION) in KMS_ALGORITHMS and CUSTOMER_MD5 not in request.headers:
        request.headers.setdefault(ENCRYPTION, "AES256")  # a change, so it can replace its source
    return operation(store, request)
