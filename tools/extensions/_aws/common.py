"""What the steps and wrappers of the aws extension share."""

import functools
import io
import re

from zs3 import MAX_DOCUMENT_BYTES, Body, Operation, Request, Response, Store, Traits

from ...server.api import Wrapper


def is_test_server(traits: Traits) -> bool:
    """Return whether the server was started by a test or by `zs3 run`."""
    return traits.settings.is_for_tests


def on_test_servers(wrapper: Wrapper) -> Wrapper:
    """Limit the wrapper of an operation to test servers."""

    @functools.wraps(wrapper)
    def limited(operation: Operation, store: Store, request: Request) -> Response:
        if request.settings.is_for_tests:
            return wrapper(operation, store, request)
        return operation(store, request)

    return limited


def peek_body(request: Request, limit: int = MAX_DOCUMENT_BYTES) -> bytes:
    """Read and verify a request's body, and leave it for the operation to read again."""
    body = request.body.read_all(limit)
    request.body = Body(io.BytesIO(body), len(body))
    return body


def edit_document(response: Response, pattern: str, replacement: str) -> Response:
    """Replace a pattern in the XML of a response. Users' text is escaped, so it matches no tag."""
    assert isinstance(response.body, bytes)
    response.body = re.sub(pattern, replacement, response.body.decode()).encode()
    return response
