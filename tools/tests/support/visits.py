"""Unsigned requests with exactly the headers that a test gives."""

import contextlib
import http.client
from urllib.parse import urlsplit


def visit(server, path: str, method: str = "GET", headers=None, body: bytes = b""):
    """Send a request to `server.url`. Return the response, with its content as `body`."""
    address = urlsplit(server.url).netloc
    with contextlib.closing(http.client.HTTPConnection(address, timeout=60)) as connection:
        connection.request(method, path, None if method == "GET" else body, headers or {})
        response = connection.getresponse()
        response.body = response.read()
        return response
