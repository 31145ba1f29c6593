"""Sign requests with AWS Signature Version 4, for the other tools: uses the functions of zs3.py."""

from __future__ import annotations

import hashlib
import sys
import time
from collections.abc import Mapping
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

import zs3


def sign_headers(
    method: str,
    path: str,
    raw_query: str,
    headers: Mapping[str, str],
    payload: str,
    credential: tuple[str, str],
    amz_date: str,
    region: str = "us-east-1",
) -> dict[str, str]:
    """`headers` and those that a signature adds.

    The names in `headers` are in lower case and include `host`. `path` is percent-encoded,
    `payload` is the value of x-amz-content-sha256, and `credential` is (access key, secret).
    """
    access, secret = credential
    signed = {**headers, "x-amz-date": amz_date, "x-amz-content-sha256": payload}
    signed_headers = ";".join(sorted(signed))
    scope = f"{amz_date[:8]}/{region}/s3/aws4_request"
    canonical = zs3.canonical_request(method, path, raw_query, signed, signed_headers, payload)
    string_to_sign = zs3.string_to_sign(amz_date, scope, canonical)
    signature = zs3.signature(zs3.signing_key(secret, amz_date[:8], region), string_to_sign)
    authorization = (
        f"{zs3.ALGORITHM} Credential={access}/{scope}, SignedHeaders={signed_headers}, "
        f"Signature={signature}"
    )
    return signed | {"authorization": authorization}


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
    amz_date = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    return sign_headers(method, path, raw_query, headers, digest, credential, amz_date)
