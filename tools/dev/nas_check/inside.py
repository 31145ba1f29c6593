"""What the checks share inside the guest. boto3 would be too slow under emulation."""

from __future__ import annotations

import base64
import contextlib
import hashlib
import http.client
import re
import subprocess
from collections.abc import Iterator, Mapping
from typing import NamedTuple

import zs3
from signing import sign_request

CREDENTIAL = ("minioadmin", "minioadmin")
VERSIONING = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
LOCKING = (
    "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled>"
    "</ObjectLockConfiguration>"
)


def shell(command: str) -> str:
    """Run shell commands, and return their output. Raises RuntimeError if any fails."""
    done = subprocess.run(["sh", "-ec", command], check=False, capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"{command}: {done.stdout}{done.stderr}")
    return done.stdout + done.stderr


class Reply(NamedTuple):
    """A server's response."""

    status: int
    headers: dict[str, str]
    text: str

    def all(self, tag: str) -> list[str]:
        """Return the texts of the XML elements with this name."""
        return re.findall(f"<{tag}>(.*?)</{tag}>", self.text)


class Site:
    """A server in this process, which flushes as the command does, and its client."""

    def __init__(
        self, data_dir: str, extension: str = "object-lock", min_part_size: int = zs3.MIN_PART_BYTES
    ) -> None:
        self.data_dir = data_dir
        self.server = zs3.start(
            data_dir=data_dir, fsync=True, extension=extension, min_part_size=min_part_size
        )
        self._host = self.server.url.removeprefix("http://")
        self._connection = http.client.HTTPConnection(self._host)
        self._stays_connected = False

    @contextlib.contextmanager
    def one_connection(self) -> Iterator[None]:
        """Reuse the connection. That is faster, but the server closes it after a long pause."""
        self._stays_connected = True
        with contextlib.closing(self._connection):
            yield
        self._stays_connected = False

    def send(
        self,
        method: str,
        target: str,
        content: str | bytes = "",
        headers: Mapping[str, str] = {},
        credential: tuple[str, str] | None = CREDENTIAL,
    ) -> Reply:
        """Send a request. `target` is percent-encoded."""
        body = content.encode() if isinstance(content, str) else content
        md5 = base64.b64encode(hashlib.md5(body).digest()).decode()
        headers = {"host": self._host, "content-md5": md5, **headers}
        if credential:
            path, _, query = target.partition("?")
            headers = sign_request(method, path, query, headers, body, credential)
        try:
            self._connection.request(method, target, body, dict(headers))
            response = self._connection.getresponse()
            found = {name.lower(): value for name, value in response.getheaders()}
            return Reply(response.status, found, response.read().decode())
        finally:
            if not self._stays_connected:
                self._connection.close()

    def request(
        self, method: str, target: str, content: str | bytes = "", headers: Mapping[str, str] = {}
    ) -> Reply:
        """Like send(), but raise RuntimeError unless the request succeeds."""
        reply = self.send(method, target, content, headers)
        if reply.status >= 300:
            raise RuntimeError(f"{method} {target}: {reply}")
        return reply
