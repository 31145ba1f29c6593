"""The CORS rules of buckets. zs3.py applies them, together with --cors-origin."""

import contextlib
import itertools
import re

from zs3 import (
    CORS_METHODS,
    TOKEN,
    CorsRule,
    KiB,
    Request,
    Response,
    S3Error,
    Store,
    cors_rules,
    document,
    is_bucket_name,
    parse_xml,
    xml,
)

from ..documents import document_cache, setting_of, strict_text

MAX_CORS_BYTES = 64 * KiB  # S3 PutBucketCors
MAX_CORS_RULES = 100  # S3 "Elements of a CORS configuration"
MAX_CORS_ID_CHARS = 255  # S3 "CORSRule"

CORS_ELEMENTS = (
    "AllowedOrigin",
    "AllowedMethod",
    "AllowedHeader",
    "ExposeHeader",
    "MaxAgeSeconds",
    "ID",
)
CORS_SCHEMA = {
    "CORSConfiguration": "CORSRule+",
    "CORSRule": "AllowedOrigin+ AllowedMethod+ AllowedHeader* ExposeHeader* MaxAgeSeconds? ID?",
}
NO_RULES = "<CORSConfiguration/>"
ONE_WILDCARD = r"[^*]*(\*[^*]*)?"
# An element, the pattern that its text must match, and the error message if it does not.
CORS_FORMS = (
    (
        "ID",
        f"(?s:.{{0,{MAX_CORS_ID_CHARS}}})",
        f"The ID of a CORS rule cannot be longer than {MAX_CORS_ID_CHARS} characters.",
    ),
    (
        "AllowedMethod",
        "|".join(CORS_METHODS),
        "Found unsupported HTTP method in CORS config. Unsupported method is {}",
    ),
    ("AllowedOrigin", ONE_WILDCARD, 'AllowedOrigin "{}" can not have more than one wildcard.'),
    ("AllowedHeader", ONE_WILDCARD, 'AllowedHeader "{}" can not have more than one wildcard.'),
    (
        "ExposeHeader",
        r"[^*]*",
        'ExposeHeader "{}" contains wildcard.'
        " We currently do not support wildcard for ExposeHeader.",
    ),
    ("ExposeHeader", f"({TOKEN.pattern})?", 'ExposeHeader "{}" contains invalid character.'),
)


@document_cache
def parse_cors(document: str) -> list[CorsRule]:
    """Parse a CORSConfiguration. Raises MalformedXML."""
    rules: list[CorsRule] = [
        {name: [child.text or "" for child in node.findall(name)] for name in CORS_ELEMENTS}
        for node in parse_xml(document.encode(), "CORSConfiguration")
    ]
    for rule in rules:
        is_age = re.fullmatch("(-?[0-9]{1,10})?", "".join(rule["MaxAgeSeconds"]))
        if not (rule["AllowedOrigin"] and rule["AllowedMethod"] and is_age):
            raise S3Error("MalformedXML")
    return rules


def requested_cors(store: Store, request: Request) -> str:
    """Validate the CORS configuration in a request and return its text.

    These checks are not in parse_cors, because earlier releases stored rules that fail them. Raises
    MalformedXML or InvalidRequest.
    """
    configuration = strict_text(request.body.read_all(MAX_CORS_BYTES), "MalformedXML")
    parse_xml(configuration.encode(), "CORSConfiguration", CORS_SCHEMA)
    rules = parse_cors(configuration)
    if len(rules) > MAX_CORS_RULES:
        raise S3Error(
            "InvalidRequest",
            f"The number of CORS rules should not exceed allowed limit of {MAX_CORS_RULES} rules.",
        )
    for rule, (name, form, message) in itertools.product(rules, CORS_FORMS):
        for text in rule[name]:
            if not re.fullmatch(form, text):
                raise S3Error("InvalidRequest", message.format(text))
    return configuration


change_cors = setting_of("cors", requested_cors)


def get_bucket_cors(store: Store, request: Request) -> Response:
    """GET /bucket?cors: return a bucket's CORS rules.

    The rules are rendered anew, because a browser could run scripts in any other elements of the
    stored document.
    """
    rules = parse_cors(store.stat_bucket(request.bucket).settings.get("cors", NO_RULES))
    # The web console also shows --cors-origin.
    if "x-zs3-permissions" in request.headers and "authorization" in request.headers:
        rules = [{name: list(rule[name]) for name in rule} for rule in cors_rules(store, request)]
    if not rules:
        raise S3Error("NoSuchCORSConfiguration", BucketName=request.bucket)
    return document("CORSConfiguration", CORSRule=[xml(**rule) for rule in rules])


def bucket_cors_rules(store: Store, request: Request) -> list[CorsRule]:
    """Return the CORS rules of a request's bucket. A missing bucket has none."""
    with contextlib.suppress(S3Error):  # the operation will raise the same error
        if is_bucket_name(request.bucket):
            return parse_cors(store.stat_bucket(request.bucket).settings.get("cors", NO_RULES))
    return []
