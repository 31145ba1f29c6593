"""Calls of S3 operations, and the requests that botocore's model of the API makes of them."""

import dataclasses
import urllib.parse
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import botocore.serialize
import botocore.session
from botocore.model import Shape

import zs3
from support.checksums import checksum, md5_base64
from support.client import Answer, Client
from support.forms import post_form, signed_form
from support.signatures import ADMIN, READER, WRITER, presign, query_string

MODEL = botocore.session.get_session().get_service_model("s3")
SERIALIZER = botocore.serialize.create_serializer("rest-xml", include_validation=False)
ROUTED = sorted({route.name for route in zs3.lone_api().routes.values()} & {*MODEL.operation_names})
UNROUTED = sorted({*MODEL.operation_names} - {*ROUTED})
ORIGIN = "https://app.example"


def members(shape: Shape, path: str = "") -> Iterator[tuple[str, Shape]]:
    """Yield the members of an input at any depth, with paths such as Delete.Objects.Key."""
    if shape.type_name == "list":
        yield from members(shape.member, path)
    elif shape.type_name == "structure":
        for name, member in shape.members.items():
            yield from members(member, f"{path}.{name}".lstrip("."))
    else:
        yield path, shape


def input_of(operation: str) -> Shape:
    return MODEL.operation_model(operation).input_shape


def nested(shape: Shape, path: str, values: Mapping[str, Any]) -> Any:
    """Convert values by path to boto3's arguments. A tuple has a value for each item of a list."""
    if shape.type_name == "list":
        inside = {name: value for name, value in values.items() if is_within(name, path)}
        columns = {name: v if isinstance(v, tuple) else (v,) for name, v in inside.items()}
        rows = [
            {name: column[index] for name, column in columns.items() if index < len(column)}
            for index in range(max(map(len, columns.values())))
        ]
        return [nested(shape.member, path, row) for row in rows]
    if shape.type_name != "structure":
        return values[path]
    paths = {name: f"{path}.{name}".lstrip(".") for name in shape.members}
    return {
        name: nested(shape.members[name], inner, values)
        for name, inner in paths.items()
        if any(is_within(given, inner) for given in values)
    }


def is_within(path: str, outer: str) -> bool:
    return f"{path}.".startswith(f"{outer}.")


class Message(NamedTuple):
    """A request before it is signed."""

    method: str
    path: str
    query: dict[str, str]
    headers: dict[str, str]
    body: bytes

    @property
    def target(self) -> str:
        return f"{self.path}?{query_string(self.query)}".removesuffix("?")


@dataclasses.dataclass(frozen=True)
class Call:
    """An operation with values for its members, by path, and the way in which it is sent."""

    operation: str
    values: Mapping[str, Any]
    way: str = "signed"  # a key of WAYS
    headers: Mapping[str, str] = dataclasses.field(default_factory=dict)  # besides the members

    def message(self, upload_ids: Mapping[str, str]) -> Message:
        """Return the request for a server that has these IDs for the uploads' common names."""
        values = {
            path: upload_ids.get(value, value) if "UploadId" in path else value
            for path, value in self.values.items()
        }
        model = MODEL.operation_model(self.operation)
        made = SERIALIZER.serialize_to_request(nested(model.input_shape, "", values), model)
        path, _, fixed = made["url_path"].partition("?")
        query = dict(urllib.parse.parse_qsl(fixed, keep_blank_values=True))
        query |= {name: str(value) for name, value in made["query_string"].items()}
        headers = {name.lower(): str(value) for name, value in made["headers"].items()}
        if model.http_checksum.get("requestChecksumRequired"):
            headers["content-md5"] = md5_base64(made["body"])
        return Message(made["method"], path, query, headers | dict(self.headers), made["body"])

    def __str__(self) -> str:
        method, _, _, headers, body = message = self.message({})
        return f"{self.operation}, {self.way}: {method} {message.target} {headers} {body!r}"


# --- The ways in which clients send a request ---

type Way = Callable[[Client, Message], Answer]


def signed_by(credential: tuple[str, str, str]) -> Way:
    def send(s3: Client, message: Message) -> Answer:
        method, path, query, headers, body = message
        s3.credential = credential
        return s3.request(method, path, query, body, headers)

    return send


def anonymous(s3: Client, message: Message) -> Answer:
    return s3.unsigned(message.method, message.target, message.headers, message.body)


def presigned(s3: Client, message: Message) -> Answer:
    method, path, query, headers, body = message
    return s3.unsigned(
        method, presign(method, s3.host, path, query, headers=headers), headers, body
    )


def hoisted(s3: Client, message: Message) -> Answer:
    """Presign as the SDK for JavaScript does, with the x-amz-* headers in the query."""
    moved = {name: text for name, text in message.headers.items() if name.startswith("x-amz-")}
    rest = {name: text for name, text in message.headers.items() if name not in moved}
    return presigned(s3, message._replace(query=message.query | moved, headers=rest))


def streamed(s3: Client, message: Message) -> Answer:
    """Send a body as boto3 does over HTTPS: in chunks, with a checksum in a trailer."""
    if message.method != "PUT" or not message.body:
        return WAYS["signed"](s3, message)
    size = len(message.body)
    trailer = f"x-amz-checksum-crc32:{checksum('CRC32', message.body)}".encode()
    body = b"%x\r\n%b\r\n0\r\n%b\r\n\r\n" % (size, message.body, trailer)
    encodings = message.headers.get("content-encoding"), "aws-chunked"
    headers = message.headers | {
        "content-encoding": ",".join(filter(None, encodings)),
        "content-length": str(len(body)),
        "x-amz-content-sha256": "STREAMING-UNSIGNED-PAYLOAD-TRAILER",
        "x-amz-decoded-content-length": str(size),
        "x-amz-trailer": "x-amz-checksum-crc32",
    }
    return WAYS["signed"](s3, message._replace(headers=headers, body=body))


def from_a_page(s3: Client, message: Message) -> Answer:
    return presigned(s3, message._replace(headers=message.headers | {"origin": ORIGIN}))


def preflight(s3: Client, message: Message) -> Answer:
    """Ask, as a browser does, whether a page may send the request to its presigned URL."""
    method, path, query, headers, _ = message
    asked = {"origin": ORIGIN, "access-control-request-method": method}
    if headers:
        asked["access-control-request-headers"] = ",".join(sorted(headers))
    return s3.unsigned("OPTIONS", presign(method, s3.host, path, query, headers=headers), asked)


def form(s3: Client, message: Message) -> Answer:
    """Send a PutObject as a presigned POST."""
    s3.bucket, _, key = urllib.parse.unquote(message.path[1:]).partition("/")
    return post_form(s3, signed_form(s3.bucket, {"key": key} | message.headers, v4=True))


WAYS: dict[str, Way] = {
    "signed": signed_by(ADMIN),
    "writer": signed_by(WRITER),
    "reader": signed_by(READER),
    "stranger": signed_by(("admin", ADMIN[1], "a wrong secret")),
    "anonymous": anonymous,
    "presigned": presigned,
    "hoisted": hoisted,
    "streamed": streamed,
    "page": from_a_page,
    "preflight": preflight,
    "form": form,
}


def ways_of(operation: str) -> list[str]:
    return [way for way in WAYS if way != "form" or operation == "PutObject"]
