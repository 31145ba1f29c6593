"""What the configurations of buckets share: decoding, caching and storing their documents."""

import contextlib
import itertools
import re
from collections.abc import Callable, Mapping
from typing import Any

from zs3 import MiB, Operation, Request, Response, S3Error, Seen, Store, bounded_cache, make_change

JSON_TEXT = bytes(set(range(256)).difference(b'"[]{}'))  # all but quotes and brackets
JSON_NESTING = dict.fromkeys(b"[{", 1) | dict.fromkeys(b"]}", -1)
MAX_JSON_DEPTH = 100


def shallow(text: str) -> str:
    """Return a client's JSON text unchanged, after checking how deeply it is nested.

    Raises ValueError for more than MAX_JSON_DEPTH levels, which the code that walks or copies the
    value could not handle without a RecursionError. Brackets in strings are only text.
    """
    # Remove the escapes, then everything but quotes and brackets, and then the strings.
    data = text.encode("ascii", "replace").replace(b"\\\\", b"").replace(b'\\"', b"")
    brackets = re.sub(b'"[^"]*"?', b"", data.translate(None, JSON_TEXT).replace(b'""', b""))
    depths = itertools.accumulate(map(JSON_NESTING.__getitem__, brackets))
    if max(depths, default=0) > MAX_JSON_DEPTH:
        raise ValueError(f"the JSON text is nested more than {MAX_JSON_DEPTH} levels deep")
    return text


def strict_text(body: bytes, code: str) -> str:
    """Decode a document. Raises the error `code` unless it is UTF-8."""
    with contextlib.suppress(UnicodeDecodeError):  # reported below
        if b"\0" not in body:  # UTF-16 without a byte order mark would pass as UTF-8
            return body.decode("utf-8-sig")
    raise S3Error(code, "The document is not valid UTF-8. Save the file as UTF-8.")


def as_list(value: Any) -> list[Any]:
    """Return the values of a policy's element, which can be one value or a list."""
    return value if isinstance(value, list) else [value]


def document_cache(parse: Callable[..., Seen]) -> Callable[..., Seen]:
    """Cache the parser of a bucket configuration, with room for the documents of many buckets."""
    return bounded_cache(parse, max_bytes=MiB)


class ObservedText(str):
    """A NewValue that CHANGING steps can read as text, but that the store calls under its lock."""

    compute: Callable[[Mapping[str, str]], str]

    def __call__(self, headers: Mapping[str, str]) -> str:
        return self.compute(headers)


def setting_of(name: str, read: Callable[[Store, Request], str]) -> Operation:
    """Return the operation for PUT and DELETE of a bucket configuration.

    `read` validates a PUT request and returns the text to store.
    """

    def change(store: Store, request: Request) -> Response:
        text = read(store, request) if request.method == "PUT" else ""
        make_change(request, store.change, name, text)
        return Response(200 if text and name != "policy" else 204)

    return change
