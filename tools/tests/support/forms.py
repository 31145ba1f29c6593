"""Build, sign and send the HTML forms of presigned POST uploads."""

import base64
import hmac
import json
from collections.abc import Mapping
from typing import Any

from support.client import Answer, Client
from support.signatures import ADMIN, Signer

DATE = "20330101T000000Z"
UNTIL = "2133-01-01T00:00:00Z"
BOUNDARY = "----WebKitFormBoundary7MA4YWxkTrZu0gW"


def sign(
    policy: str | bytes, credential: tuple[str, str, str] = ADMIN, v4: bool = False
) -> dict[str, str]:
    """Return the form fields that carry a policy and its signature."""
    text = base64.b64encode(policy.encode() if isinstance(policy, str) else policy).decode()
    if not v4:
        proof = hmac.digest(credential[2].encode(), text.encode(), "sha1")
        signature = base64.b64encode(proof).decode()
        return {"AWSAccessKeyId": credential[1], "policy": text, "signature": signature}
    return {"policy": text, "x-amz-signature": Signer(credential, DATE).sign(text)}


def signed_form(
    bucket: str, fields: Mapping[str, str], conditions: list[Any] | None = None, *,
    v4: bool = False, credential: tuple[str, str, str] = ADMIN, until: str = UNTIL,
) -> dict[str, str]:  # fmt: skip
    """Return all fields of a form. By default, the policy has a condition for each field."""
    if conditions is None:
        conditions = [
            ["starts-with", f"${name}", value.partition("${filename}")[0]]
            if "${filename}" in value else {name: value} for name, value in fields.items()
        ]  # fmt: skip
    scope = Signer(credential, DATE).scope
    auth = (
        {
            "x-amz-algorithm": "AWS4-HMAC-SHA256",
            "x-amz-credential": f"{credential[1]}/{scope}",
            "x-amz-date": DATE,
        }
        if v4
        else {}
    )
    conditions = [{"bucket": bucket}, *conditions, *({name: auth[name]} for name in auth)]
    policy = json.dumps({"expiration": until, "conditions": conditions})
    return {**fields, **auth, **sign(policy, credential, v4)}


def part(name: str, value: str | bytes, more: str = "") -> bytes:
    """Encode a form field as browsers do. `more` is appended to its Content-Disposition."""
    head = f'--{BOUNDARY}\r\nContent-Disposition: form-data; name="{name}"{more}\r\n\r\n'
    return head.encode() + (value.encode() if isinstance(value, str) else value) + b"\r\n"


def file_part(data: bytes = b"data", name: str = "cat.txt") -> bytes:
    return part("file", data, f'; filename="{name}"\r\nContent-Type: text/html')


def post(s3: Client, body: bytes, kind: str = "", **headers: str) -> Answer:
    kind = kind or f"multipart/form-data; boundary={BOUNDARY}"
    return s3.unsigned("POST", f"/{s3.bucket}", {"content-type": kind} | headers, body)


def post_form(s3: Client, fields: Mapping[str, str], file: bytes = b"", **headers: str) -> Answer:
    parts = [part(name, value) for name, value in fields.items()]
    body = b"".join([*parts, file or file_part()]) + f"--{BOUNDARY}--\r\n".encode()
    return post(s3, body, **headers)
