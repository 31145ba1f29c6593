"""What the configurations of buckets share: decoding, caching and storing their documents."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping
from typing import Any

from zs3 import MiB, Operation, Request, Response, S3Error, Seen, Store, bounded_cache, make_change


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
