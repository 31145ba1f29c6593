"""CORS: requests from web pages of other origins."""

from __future__ import annotations

import contextlib
import functools
import itertools
import re
from collections.abc import Iterable, Sequence
from typing import TypeAlias

from zs3 import (
    ERRORS,
    TOKEN,
    KiB,
    Request,
    Response,
    S3Error,
    Service,
    Store,
    document,
    is_bucket_name,
    is_cross_origin,
    may_reveal,
    parse_xml,
    when,
    xml,
)

from ..documents import document_cache, setting_of, strict_text

MAX_CORS_BYTES = 64 * KiB  # S3 PutBucketCors
MAX_CORS_RULES = 100  # S3 "Elements of a CORS configuration"
MAX_CORS_ID_CHARS = 255  # S3 "CORSRule"
ERRORS["AccessForbidden"] = (
    403,
    "CORSResponse: This CORS request is not allowed. This is usually because the evalution of"
    " Origin, request method / Access-Control-Request-Method or Access-Control-Request-Headers are"
    " not whitelisted by the resource's CORS spec.",
)

CORS_METHODS = ("GET", "PUT", "HEAD", "POST", "DELETE")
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
CorsRule: TypeAlias = dict[str, Sequence[str]]  # element name -> the texts of those elements


@functools.lru_cache(maxsize=256)
def combined_pattern(*patterns: str) -> re.Pattern[str]:
    """Compile patterns into one expression, since a preflight can name thousands of headers."""
    forms = [re.escape(pattern).replace(r"\*", ".*") for pattern in patterns]
    return re.compile("|".join(forms) if forms else "(?!)", re.DOTALL)


def allows(patterns: Iterable[str], text: str) -> bool:
    """Return whether any pattern matches `text`. A pattern may contain one * wildcard."""
    return combined_pattern(*patterns).fullmatch(text) is not None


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


def cors_rules(store: Store, request: Request) -> list[CorsRule]:
    """Return the CORS rules for a request: the rule of --cors-origin, then the bucket's rules."""
    rules: list[CorsRule] = []
    if origins := request.settings.cors_origins:
        rules.append(
            {
                "AllowedOrigin": origins,
                "AllowedMethod": CORS_METHODS,
                "AllowedHeader": "*",
                "ExposeHeader": "*",
                "MaxAgeSeconds": ["3600"],
            }
        )
    with contextlib.suppress(S3Error):  # the operation will raise the same error
        if is_bucket_name(request.bucket):
            rules += parse_cors(store.stat_bucket(request.bucket).settings.get("cors", NO_RULES))
    return rules


def is_allowed(request: Request, rule: CorsRule) -> bool:
    """Return whether a CORS rule allows a request.

    As in S3, Access-Control-Request-Method takes precedence over the request's own method.
    """
    method = request.header("access-control-request-method") or request.method
    names = request.header("access-control-request-headers").lower().replace(",", " ").split()
    headers = [pattern.lower() for pattern in rule["AllowedHeader"]]
    return (
        allows(rule["AllowedOrigin"], request.header("origin"))
        and method in rule["AllowedMethod"]
        and all(allows(headers, name) for name in names)
    )


@when(lambda t: t.method == "OPTIONS" or "origin" in t.headers)
def find_origin(service: Service, request: Request) -> Response | None:
    """Find the CORS rule that matches a request, and respond to a preflight (OPTIONS) request."""
    origin = request.header("origin")
    method = request.header("access-control-request-method")
    rules = cors_rules(service.store, request) if origin else []
    request.cors_rule = next((rule for rule in rules if is_allowed(request, rule)), None)
    request.add_early_headers = add_cors_headers
    if request.method != "OPTIONS":
        return None
    if not origin:
        raise S3Error("BadRequest", "Insufficient information. Origin request header needed.")
    names = {"Method": method or "OPTIONS", "ResourceType": "OBJECT" if request.key else "BUCKET"}
    if not rules and may_reveal(request, request.bucket):
        text = "CORSResponse: CORS is not enabled for this bucket."
        raise S3Error("AccessForbidden", text, **names)
    if method not in CORS_METHODS:
        raise S3Error("BadRequest", f"Invalid Access-Control-Request-Method: {method or 'null'}")
    if request.cors_rule is None:
        raise S3Error("AccessForbidden", **names)
    return Response(200)


@when(lambda t: "origin" in t.headers)
def explain_origin(service: Service, request: Request, response: Response) -> None:
    """Tell the log why a browser will hide a response, even with status 200, from a web page."""
    origin = request.header("origin")
    if request.cors_rule or not is_cross_origin(request):
        return
    response.reason = (
        f"{'' if request.method == 'OPTIONS' else response.reason} No CORS rule allows this method"
        f" and these headers from the origin {origin}. Allow the origin with --cors-origin"
        " (ZS3_CORS_ORIGIN), or in the bucket's CORS rules."
    ).lstrip()


def add_cors_headers(service: Service, request: Request, response: Response) -> None:
    """Add the response headers for the matching CORS rule.

    Unless the rule matched only through the origin *, the page may send credentials such as a
    proxy's cookies. Browsers then ignore * in the exposed headers, so every name is listed.
    """
    info = request.bucket_info
    # Vary keeps caches from reusing this for allowed origins.
    if (rule := request.cors_rule) is None:
        has_rules = request.settings.cors_origins or (info and "cors" in info.settings)
        if has_rules or "origin" in request.headers:
            response.headers = response.headers | {"Vary": "Origin"}
        return
    origin = request.header("origin")
    exposed = [*rule["ExposeHeader"]]
    is_public = not allows({*rule["AllowedOrigin"]} - {"*"}, origin)
    if "*" in exposed:
        exposed += "ETag", *response.headers, "Content-Length", "Date"
        exposed += "x-amz-request-id", "x-amz-id-2"
    headers = {
        "Access-Control-Allow-Origin": "*" if is_public else origin,
        "Access-Control-Allow-Credentials": "" if is_public else "true",
        "Access-Control-Allow-Methods": ", ".join(rule["AllowedMethod"]),
        "Access-Control-Allow-Headers": request.header("access-control-request-headers").lower(),
        "Access-Control-Expose-Headers": ", ".join(exposed),
        "Access-Control-Max-Age": "".join(rule["MaxAgeSeconds"]),
        "Vary": "Origin, Access-Control-Request-Headers, Access-Control-Request-Method",
    }
    response.headers = response.headers | {name: text for name, text in headers.items() if text}
