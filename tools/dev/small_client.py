"""A small S3 client for the labs. boto3 would take more time than the servers."""

import base64
import contextlib
import hashlib
import http.client
import re
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from signing import sign_request

CREDENTIAL = ("minioadmin", "minioadmin")
NO_RESPONSE = (OSError, http.client.HTTPException)


class Reply(NamedTuple):
    """A server's response."""

    status: int
    headers: dict[str, str]
    text: str

    def all(self, tag: str) -> list[str]:
        """Return the texts of the XML elements with this name."""
        return re.findall(f"<{tag}>(.*?)</{tag}>", self.text)

    def rows(self, *tags: str) -> list[dict[str, str]]:
        """Return the children's texts for each XML element with one of these names."""
        elements = re.findall(rf"<({'|'.join(tags)})>(.*?)</\1>", self.text)
        return [dict(re.findall(r"<(\w+)>([^<]*)</", content)) for _, content in elements]

    @property
    def has_succeeded(self) -> bool:
        """A slow request gets its status early, and may still end with an error."""
        return self.status < 300 and not re.match(r"(<\?[^>]*>)?\s*<Error>", self.text)


class RequestFailed(RuntimeError):
    def __init__(self, request: str, reply: Reply) -> None:
        super().__init__(f"{request}: {reply.status} {reply.text[-400:]}")
        self.reply = reply


class Client:
    """A client for one thread. Its methods raise one of NO_RESPONSE, and never repeat a request."""

    def __init__(self, host: str, timeout_seconds: float | None = None) -> None:
        self._host = host
        self._connection = http.client.HTTPConnection(host, timeout=timeout_seconds)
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
        except NO_RESPONSE:
            self._connection.close()
            raise
        finally:
            if not self._stays_connected:
                self._connection.close()

    def request(
        self, method: str, target: str, content: str | bytes = "", headers: Mapping[str, str] = {}
    ) -> Reply:
        """Like send(), but raise RequestFailed unless the request succeeds."""
        reply = self.send(method, target, content, headers)
        if not reply.has_succeeded:
            raise RequestFailed(f"{method} {target}", reply)
        return reply
