"""Call zs3.sign_request with a pair of keys, from scripts that cannot import zs3 themselves."""

from __future__ import annotations

import base64
import hashlib
import sys
from collections.abc import Mapping
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

import zs3


def checksum_header(algorithm: str, body: bytes | memoryview) -> dict[str, str]:
    """The header that declares a body's checksum."""
    digest = zs3.new_digest(algorithm)
    digest.update(body)
    return {zs3.checksum_header(algorithm): base64.b64encode(digest.digest()).decode()}


def sign_headers(
    method: str,
    path: str,
    raw_query: str,
    headers: Mapping[str, str],
    payload: str,
    credential: tuple[str, str],
    amz_date: str = "",
    region: str = "us-east-1",
) -> dict[str, str]:
    """`headers` and those that a signature adds.

    The names in `headers` are in lower case and include `host`. `path` is percent-encoded,
    `payload` is the value of x-amz-content-sha256, and `credential` is (access key, secret).
    """
    keys = zs3.Credential("", *credential)
    return zs3.sign_request(
        method, path, raw_query, headers, keys, region, payload, amz_date=amz_date
    )


def sign_request(
    method: str,
    path: str,
    raw_query: str,
    headers: Mapping[str, str],
    body: bytes | memoryview,
    credential: tuple[str, str],
) -> dict[str, str]:
    """The result of sign_headers() for this body and the present time."""
    digest = hashlib.sha256(body).hexdigest()

    return sign_headers(method, path, raw_query, headers, digest, credential)
