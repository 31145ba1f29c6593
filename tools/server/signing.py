"""The client's side of Signature Version 4, for requests to other servers."""

from collections.abc import Callable, Mapping

from zs3 import (
    ALGORITHM,
    UNSIGNED_PAYLOAD,
    Credential,
    canonical_request,
    signature,
    signing_key,
    string_to_sign,
    to_date,
    unix_time,
)


def sign_request(
    method: str,
    path: str,
    raw_query: str,
    headers: Mapping[str, str],
    credential: Credential,
    region: str,
    payload: str = UNSIGNED_PAYLOAD,
    *,
    amz_date: str = "",
    amend: Callable[[str], str] = str,
) -> dict[str, str]:
    """Sign a request as a client does, and return all the headers to send.

    `headers` must have lower-case names and include Host. `path` and `raw_query` are
    percent-encoded. `payload` is the body's SHA-256 in hex, if the signature should cover the body.
    `amend` changes the canonical request, for a server that computes it differently than S3.
    """
    amz_date = amz_date or f"{to_date(unix_time()):%Y%m%dT%H%M%SZ}"
    signed = {"x-amz-date": amz_date, "x-amz-content-sha256": payload, **headers}
    names = ";".join(sorted(signed))
    scope = f"{amz_date[:8]}/{region}/s3/aws4_request"
    canonical = amend(canonical_request(method, path, raw_query, signed, names, payload))
    text = string_to_sign(amz_date, scope, canonical)
    key = signing_key(credential.secret, amz_date[:8], region)
    proof = signature(key, text)
    access = credential.access.encode().decode("latin-1")  # a header's bytes are read as Latin-1
    fields = f"Credential={access}/{scope}, SignedHeaders={names}, Signature={proof}"
    return signed | {"authorization": f"{ALGORITHM} {fields}"}
