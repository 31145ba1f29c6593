"""Turn examples into the bytes of requests.

Most changes are made before the request is signed, so that they reach the parsers behind the
signature check. The others are made afterwards, to the signature or to the bytes on the wire."""

import base64
import contextlib
import hmac
import json
import re
import time
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple
from urllib.parse import parse_qsl, quote

import zs3
from fuzz import examples
from fuzz.examples import Example
from fuzz.mutations import (
    mutate_bytes,
    mutate_fields,
    mutate_json,
    mutate_text,
    mutate_xml,
    to_bytes,
)
from support import forms
from support.checksums import checksum, md5_base64, sha256_hex
from support.client import http_chunked
from support.signatures import ADMIN, READER, Signer, amz_date, basic_authorization
from support.users import admin_body
lazy import zs3_dist  # it needs a Unix system

Credential = tuple[str, str, str]  # a role or a session token, an access key and a secret key


class Message(NamedTuple):
    data: bytes
    is_framed: bool = True  # the bytes are exactly one HTTP request


@dataclass
class Scene:
    """What exists on the server, for the examples to refer to."""

    names: dict[str, str]  # by placeholder, such as BUCKET
    session: Credential | None = None

    def fill(self, text: str) -> str:
        return re.sub("BUCKET|UPLOAD|VERSION|ETAG", lambda found: self.names[found[0]], text)

    def fill_all(self, fields: dict[str, str]) -> dict[str, str]:
        return {name: self.fill(text) for name, text in fields.items()}


def latin1(text: str) -> str:
    """Return a text as the server sees it in a request head."""
    return to_bytes(text).decode("latin-1")


def encode_query(fields: dict[str, str]) -> str:
    return "&".join(
        quote(to_bytes(name), "") + (f"={quote(to_bytes(text), '')}" if text else "")
        for name, text in fields.items()
    )


@dataclass
class Call:
    """A request whose parts can still be changed."""

    method: str
    path: str
    query: dict[str, str] = field(default_factory=dict)
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes = b""

    def __post_init__(self) -> None:
        self.headers = {"host": "localhost"} | self.headers

    @classmethod
    def of(cls, example: Example, scene: Scene) -> Call:
        method, target = scene.fill(example.line).split(" ")
        path, _, query = target.partition("?")
        parameters = dict(parse_qsl(query, keep_blank_values=True))
        body = scene.fill(example.body).encode()
        return cls(method, path, parameters, scene.fill_all(example.headers), body)

    @property
    def encoded_path(self) -> str:
        return quote(to_bytes(self.path))

    def to_message(self) -> Message:
        headers = self.headers
        if "transfer-encoding" not in headers:
            headers = {"content-length": str(len(self.body))} | headers
        target = f"{self.encoded_path}?{encode_query(self.query)}".removesuffix("?")
        lines = [f"{self.method} {target} HTTP/1.1", *map(": ".join, headers.items())]
        is_framed = not any("\n" in line for line in lines)
        return Message(to_bytes("\r\n".join(lines)) + b"\r\n\r\n" + self.body, is_framed)


# --- Signatures ---


def signature_v4(call: Call, secret: str, date: str, scope: str, payload: str) -> str:
    """Sign with the server's own functions, which accept whatever the server accepts."""
    headers = {
        latin1(name).lower(): latin1(text).strip(" \t") for name, text in call.headers.items()
    }
    key = b"AWS4" + secret.encode()
    for part in scope.split("/"):
        key = hmac.digest(key, part.encode(), "sha256")
    with contextlib.suppress(zs3.S3Error, UnicodeError):  # the server will reject the request
        query = encode_query(call.query)
        canonical = zs3.canonical_request(
            call.method, call.encoded_path, query, headers, signed_headers(call), payload
        )
        return zs3.signature(key, zs3.string_to_sign(date, scope, canonical))
    return "0" * 64


def signed_headers(call: Call) -> str:
    return ";".join(sorted(name.lower() for name in call.headers))


def sign(call: Call, credential: Credential = ADMIN, payload: str = "", service: str = "s3") -> str:
    """Add an Authorization header, and return the signature."""
    token, access, secret = credential
    date = amz_date()
    scope = f"{date[:8]}/us-east-1/{service}/aws4_request"
    payload = payload or sha256_hex(call.body)
    call.headers |= {"x-amz-date": date, "x-amz-content-sha256": payload}
    if access.startswith("ASIA"):
        call.headers["x-amz-security-token"] = token
    signature = signature_v4(call, secret, date, scope, payload)
    call.headers["authorization"] = (
        f"{zs3.ALGORITHM} Credential={access}/{scope}, SignedHeaders={signed_headers(call)},"
        f" Signature={signature}"
    )
    return signature


def presign(call: Call, credential: Credential = ADMIN) -> None:
    token, access, secret = credential
    if access.startswith("ASIA"):
        call.query["X-Amz-Security-Token"] = token
    date = amz_date()
    scope = f"{date[:8]}/us-east-1/s3/aws4_request"
    call.query |= {
        "X-Amz-Algorithm": zs3.ALGORITHM,
        "X-Amz-Credential": f"{access}/{scope}",
        "X-Amz-Date": date,
        "X-Amz-Expires": "900",
        "X-Amz-SignedHeaders": signed_headers(call),
    }
    call.query["X-Amz-Signature"] = signature_v4(call, secret, date, scope, "UNSIGNED-PAYLOAD")


def sign_v2(call: Call, in_query: bool, credential: Credential = ADMIN) -> None:
    """Sign with Signature Version 2, in the query or in the Authorization header."""
    token, access, secret = credential
    if access.startswith("ASIA"):
        call.headers["x-amz-security-token"] = token
    date = "4000000000" if in_query else zs3.http_date(int(time.time()))
    headers = {name: latin1(text) for name, text in call.headers.items()}
    request = zs3.Request(
        call.method, call.path, "", headers, zs3.Settings({}, zs3.API), query=call.query
    )
    text = ""
    with contextlib.suppress(zs3.S3Error):  # the server will reject the request
        text = zs3.string_to_sign_v2(request, call.encoded_path, encode_query(call.query), date)
    signature = base64.b64encode(hmac.digest(secret.encode(), to_bytes(text), "sha1")).decode()
    if in_query:
        call.query |= {"AWSAccessKeyId": access, "Expires": date, "Signature": signature}
    else:
        call.headers |= {"date": date, "authorization": f"AWS {access}:{signature}"}


def sign_in_chunks(rng: Random, call: Call) -> None:
    """Send the body as aws-chunked with a trailer, with or without signatures."""
    data = call.body
    is_signed = rng.random() < 0.5
    kind = "AWS4-HMAC-SHA256-PAYLOAD" if is_signed else "UNSIGNED-PAYLOAD"
    trailer = f"x-amz-checksum-crc32:{checksum('CRC32', data)}"
    call.headers.pop("x-amz-checksum-crc32", None)
    call.headers = {
        "content-encoding": "aws-chunked",
        "x-amz-decoded-content-length": str(len(data)),
        "x-amz-trailer": "x-amz-checksum-crc32",
    } | call.headers
    seed = sign(call, payload=f"STREAMING-{kind}-TRAILER")
    signer = Signer(ADMIN, call.headers["x-amz-date"])
    signer.seed = seed
    call.body = b""
    for chunk in [data, b""] if data else [b""]:
        extension = f";chunk-signature={signer.chunk(chunk)}" if is_signed else ""
        call.body += f"{len(chunk):x}{extension}\r\n".encode() + (chunk and chunk + b"\r\n")
    if is_signed:
        trailer += "\r\nx-amz-trailer-signature:" + signer.trailer(f"{trailer}\n")
    call.body += f"{trailer}\r\n\r\n".encode()
    if rng.random() < 0.5:
        call.body = mutate_bytes(rng, call.body)


def authenticate(rng: Random, call: Call, scene: Scene) -> None:
    """Sign a request in one of the ways that the server knows, or leave it anonymous."""
    choice = rng.randrange(20)
    if choice < 7:
        sign(call)
    elif choice < 9:
        sign(call, examples.USER)
    elif choice < 11:
        sign(call, scene.session or READER)
    elif choice == 11:
        presign(call)
    elif choice == 12:
        sign_v2(call, in_query=rng.random() < 0.5)
    elif choice < 15 and call.method in ("PUT", "POST"):
        sign_in_chunks(rng, call)


# --- Changes ---


def mutate_call(rng: Random, call: Call, scene: Scene) -> None:
    """Change the method, the path, a parameter or a header."""
    choice = rng.randrange(20)
    if choice == 0:
        call.method = rng.choice(["GET", "HEAD", "PUT", "POST", "DELETE", "OPTIONS", "PATCH"])
    elif choice < 4:
        directory, _, name = call.path.rpartition("/")
        call.path = f"{directory}/{mutate_text(rng, name)}"
    elif choice < 9:
        mutate_fields(rng, call.query, scene.fill_all(examples.PARAMETERS))
    else:
        mutate_fields(rng, call.headers, scene.fill_all(examples.HEADERS))


def mutate_document(rng: Random, text: str) -> bytes:
    if text.startswith("<"):
        return mutate_xml(rng, text, examples.DOCUMENTS)
    if text.startswith("{"):
        return mutate_json(rng, text).encode(errors="surrogatepass")
    return to_bytes(mutate_text(rng, text))


def finish(rng: Random, call: Call, scene: Scene) -> Message:
    """Return the bytes of a signed request, now and then with a change that breaks it."""
    choice = rng.randrange(25)
    if choice == 0:
        mutate_call(rng, call, scene)
    elif choice == 1 and "authorization" in call.headers:
        call.headers["authorization"] = mutate_text(rng, call.headers["authorization"])
    elif choice == 2:
        call.headers["transfer-encoding"] = "chunked"
        call.body = http_chunked(call.body, max(len(call.body) // 3, 1))
        if rng.random() < 0.7:
            call.body = mutate_bytes(rng, call.body)
    elif choice == 3:
        call.headers["content-length"] = mutate_text(rng, str(len(call.body)))
    elif choice == 4:
        head, end, body = call.to_message().data.partition(b"\r\n\r\n")
        lines = head.split(b"\r\n")
        number = rng.choice([0, rng.randrange(len(lines))])
        lines[number] = mutate_bytes(rng, lines[number])
        return Message(b"\r\n".join(lines) + end + body, is_framed=False)
    message = call.to_message()
    return message._replace(is_framed=False) if choice in (2, 3) else message


# --- The kinds of requests ---


def s3_message(rng: Random, scene: Scene, example: Example) -> Message:
    call = Call.of(example, scene)
    is_document = example.body.startswith(("<", "{"))
    if rng.random() < (0.8 if is_document else 0.1):
        call.body = mutate_document(rng, call.body.decode())
    else:
        for _ in range(rng.choice([0, 1, 1, 1, 2])):
            mutate_call(rng, call, scene)
    if is_document:
        call.headers.setdefault("content-md5", md5_base64(call.body))
    authenticate(rng, call, scene)
    return finish(rng, call, scene)


def form_message(rng: Random, scene: Scene) -> Message:
    """Return a presigned POST, or an anonymous form upload."""
    fields = dict(examples.FORM_FIELDS)
    choice = rng.randrange(6)
    if choice < 2:
        mutate_fields(rng, fields, scene.fill_all(examples.HEADERS))
    elif choice == 2:
        fields["tagging"] = mutate_document(rng, fields["tagging"]).decode(errors="surrogateescape")
    conditions = [["starts-with", f"${name}", ""] for name in fields]
    conditions.append(["content-length-range", 1, 1e6])
    is_v4 = rng.random() < 0.5
    fields = forms.signed_form(scene.names["BUCKET"], fields, conditions, v4=is_v4)
    if choice in (3, 4):
        policy = base64.b64decode(fields["policy"]).decode()
        fields |= forms.sign(mutate_document(rng, policy), v4=is_v4)
    if rng.random() < 0.3:
        kept = [*examples.FORM_FIELDS, *rng.choice([["policy"], []])]
        fields = {name: text for name, text in fields.items() if name in kept}
    elif rng.random() < 0.2:
        mutate_fields(rng, fields, examples.FORM_FIELDS)
    parts = [forms.part(latin1(name), to_bytes(text)) for name, text in fields.items()]
    parts += forms.file_part(), f"--{forms.BOUNDARY}--\r\n".encode()
    if choice == 5:
        number = rng.randrange(len(parts))
        parts[number] = mutate_bytes(rng, parts[number])
    headers = {"content-type": f'multipart/form-data; boundary="{forms.BOUNDARY}"'}
    call = Call("POST", scene.fill("/BUCKET"), headers=headers, body=b"".join(parts))
    return finish(rng, call, scene)


def sts_call(fields: dict[str, str], credential: Credential | None) -> Call:
    headers = {"content-type": "application/x-www-form-urlencoded"}
    call = Call("POST", "/", headers=headers, body=encode_query(fields).encode())
    if credential:
        sign(call, credential, service="sts")
    return call


def sts_message(rng: Random, scene: Scene) -> Message:
    fields = scene.fill_all(examples.STS_FIELDS)
    fields["Action"] = rng.choice([*["AssumeRole"] * 3, "GetSessionToken", "GetCallerIdentity"])
    if rng.random() < 0.6:
        fields["Policy"] = mutate_document(rng, fields["Policy"]).decode(errors="surrogateescape")
    else:
        mutate_fields(rng, fields, {"PolicyArns.member.1.arn": "arn"})
    credential = rng.choice([ADMIN, READER, READER, scene.session, None])
    return finish(rng, sts_call(fields, credential), scene)


def signed_by_admin(call: Call) -> Call:
    call.body = admin_body(call.path, call.body, ADMIN[2])
    sign(call)
    return call


def admin_message(rng: Random, scene: Scene) -> Message:
    """Return a request of `mc admin`, which is changed before or after its body is encrypted."""
    call = Call.of(rng.choice(examples.ADMIN_SETUP * 3 + examples.ADMIN_REQUESTS), scene)
    if call.body and rng.random() < 0.8:
        call.body = mutate_document(rng, call.body.decode())
    elif call.query and rng.random() < 0.7:
        mutate_fields(rng, call.query, {"accessKey": "job"})
    signed_by_admin(call)
    if rng.random() < 0.15:
        del call.headers["authorization"]
        call.body = call.body and mutate_bytes(rng, call.body)
        authenticate(rng, call, scene)
    return finish(rng, call, scene)


def bearer_token(rng: Random) -> str:
    """Return a JSON Web Token with a valid signature and changed claims."""
    claims = mutate_document(rng, json.dumps({"exp": 4_000_000_000, "sub": READER[1]}))
    signed = b"e30." + base64.urlsafe_b64encode(claims).rstrip(b"=")
    signature = hmac.digest(READER[2].encode(), signed, "sha512")
    return f"{signed.decode()}.{base64.urlsafe_b64encode(signature).decode()}"


def own_path_message(rng: Random, scene: Scene) -> Message:
    """Return a request for metrics, a status, a health check or the web console."""
    if rng.random() < 0.5:
        return s3_message(rng, scene, Example(f"GET {rng.choice(examples.OWN_PATHS)}"))
    basic = mutate_text(rng, basic_authorization(READER)["authorization"])
    proof = rng.choice([basic, f"Bearer {bearer_token(rng)}", f"Bearer {bearer_token(rng)}"])
    call = Call("GET", rng.choice(examples.METRICS_PATHS), headers={"authorization": proof})
    return finish(rng, call, scene)


def peer_message(rng: Random, seal) -> Message:
    """Return a message from a node that knows the cluster's secret. `seal` is its zs3_dist.Seal."""
    path, fields = rng.choice([*examples.PEER_MESSAGES.items()])
    body = mutate_json(rng, json.dumps([["", 0, 0], fields])).encode(errors="surrogatepass")
    whichever_node = zs3_dist.Contact(0, "")
    head, _ = seal.request(zs3_dist.Question(whichever_node, path, body))
    if rng.random() < 0.2:
        # The length stays, because a node does not respond to a peer that stops in mid-message.
        start, name, length = head.partition(b"\r\ncontent-length")
        return Message(mutate_bytes(rng, start) + name + length + body, is_framed=False)
    return Message(head + body)
