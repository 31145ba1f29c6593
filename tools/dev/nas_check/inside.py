"""What the checks share inside the guest. boto3 would be too slow under emulation."""

from __future__ import annotations

import base64
import hashlib
import http.client
import re
import subprocess
from collections.abc import Mapping
from typing import NamedTuple

import zs3
from signing import sign_request

CREDENTIAL = ("minioadmin", "minioadmin")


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

    def __init__(self, data_dir: str) -> None:
        self.data_dir = data_dir
        self.server = zs3.start(data_dir=data_dir, fsync=True, extension="object-lock")

    def send(
        self,
        method: str,
        target: str,
        text: str = "",
        headers: Mapping[str, str] = {},
        is_signed: bool = True,
    ) -> Reply:
        """Send a request. `target` is percent-encoded."""
        host = self.server.url.removeprefix("http://")
        body = text.encode()
        md5 = base64.b64encode(hashlib.md5(body).digest()).decode()
        headers = {"host": host, "content-md5": md5, **headers}
        if is_signed:
            path, _, query = target.partition("?")
            headers = sign_request(method, path, query, headers, body, CREDENTIAL)
        connection = http.client.HTTPConnection(host)
        try:
            connection.request(method, target, body, dict(headers))
            response = connection.getresponse()
            found = {name.lower(): value for name, value in response.getheaders()}
            return Reply(response.status, found, response.read().decode())
        finally:
            connection.close()

    def request(
        self, method: str, target: str, text: str = "", headers: Mapping[str, str] = {}
    ) -> Reply:
        """Like send(), but raise RuntimeError unless the request succeeds."""
        reply = self.send(method, target, text, headers)
        if reply.status >= 300:
            raise RuntimeError(f"{method} {target}: {reply}")
        return reply
