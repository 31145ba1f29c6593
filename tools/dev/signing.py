"""Sign and send requests, for the scripts of this directory and for benchmark.py."""

import base64
import hashlib
import http.client
import sys
from collections.abc import Mapping
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

import zs3
from zs3_tools.server.signing import sign_request as sign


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
    signed: dict[str, str] = sign(
        method, path, raw_query, headers, keys, region, payload, amz_date=amz_date
    )
    return signed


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


class Connection:
    """One connection to a port of this machine. It never repeats a request."""

    def __init__(self, port: int, credential: tuple[str, str], timeout_seconds: float = 60) -> None:
        self._host = f"127.0.0.1:{port}"
        self._credential = credential
        self._connection = http.client.HTTPConnection(self._host, timeout=timeout_seconds)

    def send(self, method: str, target: str, body: bytes = b"") -> tuple[int, bytes]:
        """Sign and send a request, and return the status and the body of its response.

        `target` is percent-encoded. Raises OSError or HTTPException if there is no response.
        """
        path, _, query = target.partition("?")
        headers = sign_request(method, path, query, {"host": self._host}, body, self._credential)
        self._connection.request(method, target, body or None, headers)
        response = self._connection.getresponse()
        return response.status, response.read()

    def request(self, method: str, target: str, body: bytes = b"") -> bytes:
        """Like send(), but return only the body. Raises RuntimeError unless the status is 200."""
        status, content = self.send(method, target, body)
        if status != 200:
            raise RuntimeError(f"{method} {target} returned {status}: {content[:500]!r}")
        return content

    def close(self) -> None:
        self._connection.close()

    def __enter__(self) -> Connection:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
