"""Serve pages that Prometheus can scrape.

Prometheus cannot sign requests as S3 clients do, so these pages accept basic authentication, and
the bearer tokens that `mc admin prometheus generate` creates.
"""

import base64
import contextlib
import hmac
import json
import time
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from zs3 import (
    POLICY_ROLE,
    Credential,
    Request,
    Response,
    S3Error,
    Service,
    check_host,
    find_user,
    key_allows,
)

from ...server.documents import shallow
from ...server.features.access_decisions import policies_allow

LABEL_ESCAPES = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})
PUBLIC_READER = Credential("reader", "", "")  # what anonymous clients may see on a public page

# --- The text format ---

type Sample = tuple[Mapping[str, str], float | None]  # labels, and a value or None if it is unknown


class Family(NamedTuple):
    """All series that have the same metric name."""

    name: str
    help: str
    samples: list[Sample]
    type: str = ""  # omitted for MinIO's names, whose suffixes contradict their types


def single(name: str, text: str, value: float | None) -> Family:
    """Return a family with one series, which has no labels of its own."""
    return Family(name, text, [({}, value)])


def format_families(families: Iterable[Family], common_labels: Mapping[str, str]) -> str:
    """Return a page in Prometheus's text exposition format, without the unknown values."""
    lines = []
    for family in families:
        samples = [(labels, value) for labels, value in family.samples if value is not None]
        if samples:
            lines.append(f"# HELP {family.name} {family.help}")
        if samples and family.type:
            lines.append(f"# TYPE {family.name} {family.type}")
        for labels, value in samples:
            pairs = {**labels, **common_labels}.items()
            text = ",".join(f'{name}="{label.translate(LABEL_ESCAPES)}"' for name, label in pairs)
            number = int(value) if value == int(value) else round(value, 3)
            lines.append(f"{family.name}{{{text}}} {number}")
    return "".join(f"{line}\n" for line in lines)


# --- Authentication ---


def decode_segment(text: str) -> bytes:
    """Decode a segment of a JSON Web Token. Raises ValueError."""
    return base64.b64decode(text, b"-_", padded=False, ignorechars=b"=")


def known_user(request: Request, access: str) -> Credential | None:
    """Return an access key's credential, unless a test made it up and it has no secret key."""
    credential = find_user(request, access)
    return credential if credential and credential.secret else None


def token_credential(request: Request, token: str) -> Credential | None:
    """Return the credential that signed an unexpired JSON Web Token (RFC 7519) with HS512.

    Raises ValueError if the token is malformed.
    """
    header, payload, proof = token.split(".")
    claims = json.loads(shallow(decode_segment(payload).decode()))
    if not isinstance(claims, dict) or not isinstance(claims.get("exp"), int | float):
        raise ValueError("the token has no expiration time")
    credential = known_user(request, str(claims.get("sub")))
    if credential and claims["exp"] > time.time():
        expected = hmac.digest(credential.secret.encode(), f"{header}.{payload}".encode(), "sha512")
        if hmac.compare_digest(expected, decode_segment(proof)):
            return credential
    return None


def basic_credential(request: Request, encoded: str) -> Credential | None:
    """Return the credential for basic authentication. Raises ValueError if it is malformed."""
    access, _, secret = base64.b64decode(encoded, validate=True).decode().partition(":")
    credential = known_user(request, access)
    if credential and hmac.compare_digest(credential.secret.encode(), secret.encode()):
        return credential
    return None


def find_scraper(request: Request) -> Credential:
    """Return the request's credentials. Raises Unauthorized if they are missing or wrong."""
    scheme, _, value = request.header("authorization").partition(" ")
    check = {"basic": basic_credential, "bearer": token_credential}.get(scheme.lower())
    with contextlib.suppress(ValueError):  # malformed credentials are wrong
        if check and (credential := check(request, value)):
            return credential
    raise S3Error("Unauthorized")


def admit_scraper(service: Service, request: Request, is_public: bool = False) -> None:
    """Admit reads by users who may list buckets, and set request.credential. See Api.own_routes."""
    request.cors_rule = None  # browsers remember passwords, so no other origin may read the page
    if request.method not in ("GET", "HEAD"):
        raise S3Error("NoSuchKey", Key=request.path)
    check_host(service, request)
    request.credential = PUBLIC_READER if is_public else find_scraper(request)
    if request.credential.role == POLICY_ROLE:
        if not policies_allow(service.store, request, "admin:Prometheus"):
            raise S3Error("AccessDenied", "This page requires the action admin:Prometheus.")
        request.credential = PUBLIC_READER  # as in MinIO, that action covers all buckets
    if not key_allows(request.credential.role, "", "ListAllMyBuckets"):
        raise S3Error("AccessDenied", "This page requires the role reader, writer or admin.")


def page_response(request: Request, text: str) -> Response:
    """Return a page. Scrapes are frequent, so they are not logged."""
    request.is_logged = False
    headers = {"Content-Type": "text/plain; charset=utf-8"}
    return Response(200, headers, text.encode(errors="replace"))
