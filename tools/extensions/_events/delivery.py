"""Posting event notifications to webhooks, and to emulators of SQS, SNS and Lambda.

This is a library for events.py, not an extension."""

import base64
import contextlib
import encodings.idna  # noqa: F401 - connections need it, and would not name a missing module
import http.client
import os
import re
import ssl
import time
from collections.abc import Iterable
from typing import Any, NamedTuple
from urllib.parse import quote, unquote, unquote_plus, urljoin

from zs3 import json_text, warn_once

from ..._remote.remote_errors import hiding
from ..._remote.remote_responses import retry_after_seconds
from ..._remote.tls import client_context

TIMEOUT_SECONDS = 30.0
MAX_RESPONSE_BYTES = 64 * 2**10
MAX_REDIRECTS = 5
URL_PUNCTUATION = "%/?&=:;,+@!$'()*[]"
URL = re.compile(
    r"(?P<scheme>https?)://(?:(?P<user>[^/@\s]+)@)?"
    r"(?P<host>[\w.-]+(?::\d+)?|\[[\da-f:]+\](?::\d+)?)(?P<path>[/?][!-~]*)?",
    re.ASCII,
)


class ReceiverError(http.client.HTTPException):
    """A response with a status other than 2xx."""

    def __init__(self, status: int, text: str, retry_seconds: float = 0.0) -> None:
        super().__init__(f"{status} {text}")
        self.status = status
        self.retry_seconds = retry_seconds  # how long its Retry-After asks us to wait


class Post(NamedTuple):
    """The path, body and headers of a POST request."""

    path: str
    body: str
    headers: dict[str, str]


def service_post(arn: str, message: str) -> Post:
    """Return the request that gives a message to SQS, SNS or Lambda.

    Emulators find the service, region and account in the signature, which they do not check."""
    service, region, account, name = quote(arn, ":$").split(":", 5)[2:]
    scope = f"{account}/{time.strftime('%Y%m%d')}/{region}/{service}/aws4_request"
    headers = {
        "Authorization": f"AWS4-HMAC-SHA256 Credential={scope}, SignedHeaders=host, Signature=0",
        "Content-Type": "application/x-www-form-urlencoded",
    }
    text = quote(message, "")
    if service == "sqs":
        return Post(f"/{account}/{name}", f"Action=SendMessage&MessageBody={text}", headers)
    if service == "sns":
        topic = f"TopicArn={quote(arn, '')}&Subject=Amazon+S3+Notification"
        return Post("/", f"Action=Publish&{topic}&Message={text}", headers)
    headers["X-Amz-Invocation-Type"] = "Event"
    path = f"/2015-03-31/functions/{name.removeprefix('function:')}/invocations"
    return Post(path, message, headers)


def object_path(record: dict[str, Any]) -> str:
    """Return the bucket and key of an event record."""
    return unquote_plus(f"{record['s3']['bucket']['name']}/{record['s3']['object']['key']}")


def tls_context(trusted_paths: Iterable[str]) -> ssl.SSLContext:
    """Return a context that also trusts the CAs in some files or directories."""
    context = client_context()
    for top in trusted_paths:
        below = (f"{parent}/{name}" for parent, _, names in os.walk(top) for name in names)
        for path in filter(os.path.isfile, (top, *below)):
            try:
                context.load_verify_locations(path)
            except OSError:  # the other files still count
                warn_once(f"events: {path} is ignored: it is unreadable, or has no certificate")
    return context


class Receiver:
    """A connection to one URL of --events. Only its host may be shown: the rest can be a secret."""

    def __init__(self, url: str, is_emulator: bool, trusted_paths: Iterable[str] = ()) -> None:
        url, _, authorization = url.partition("#authorization=")  # a token from MinIO's variables
        found = URL.fullmatch(url)
        if not found:
            raise ValueError("the URL is invalid")
        self.host = found["host"]
        self.is_emulator = is_emulator
        self._origin = f"{found['scheme']}://{self.host}"
        self._path = "/" + (found["path"] or "").removeprefix("/")
        self._headers = {"Content-Type": "application/json"}
        words = re.split("[/?&=:]", f"{found['user'] or ''}/{self._path}")
        if found["user"]:
            token = base64.b64encode(unquote(found["user"]).encode()).decode()
            self._headers["Authorization"] = f"Basic {token}"
            words.append(token)
        elif header := unquote(authorization, "latin-1").split():
            self._headers["Authorization"] = " ".join(header)
            words.append(header[-1])
        self._secrets = {form for word in words for form in (word, unquote(word))}
        self._connection = http.client.HTTPConnection(self.host, timeout=TIMEOUT_SECONDS)
        if found["scheme"] == "https":
            self._connection = http.client.HTTPSConnection(
                self.host, timeout=TIMEOUT_SECONDS, context=tls_context(trusted_paths)
            )

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()

    def _webhook_post(self, message: dict[str, Any]) -> Post:
        """Return the request for a webhook, which gets MinIO's fields as well as S3's."""
        extra = {}
        for record in message.get("Records", []):
            extra = {"EventName": f"s3:{record['eventName']}", "Key": object_path(record)}
        return Post(self._path, json_text(message | extra), self._headers)

    def _send(self, post: Post) -> tuple[http.client.HTTPResponse, bytes]:
        """Send a request, and return its response and the beginning of the response's body."""
        self._connection.request("POST", post.path, post.body, post.headers)
        with hiding(self._secrets), contextlib.closing(self._connection.getresponse()) as response:
            body = response.read(MAX_RESPONSE_BYTES)
            if not response.isclosed() and response.read(1):
                self.close()  # the rest of the body is not worth reading
        return response, body

    def post(self, arn: str, message: dict[str, Any]) -> bool:
        """Post a message. Return False if an emulator lacks its destination, which drops it.

        Raises OSError or HTTPException if it should be sent again."""
        if self.is_emulator:
            post = service_post(arn, json_text(message))
        else:
            post = self._webhook_post(message)
        response, body = self._send(post)
        for _ in range(MAX_REDIRECTS):
            if response.status not in (307, 308):  # the other redirects turn a POST into a GET
                break
            location = urljoin(self._origin + post.path, response.getheader("location", ""))
            if not location.startswith(f"{self._origin}/"):
                text = "redirects to another host or scheme, so put the new URL in --events"
                raise ReceiverError(response.status, text)
            post = post._replace(path=quote(location.removeprefix(self._origin), URL_PUNCTUATION))
            response, body = self._send(post)
        if self.is_emulator and response.status in (400, 404):
            return False
        if not 200 <= response.status < 300:
            text = f"{response.reason}: {body.decode('utf-8', 'backslashreplace')}"
            headers = {name.lower(): value for name, value in response.getheaders()}
            seconds = retry_after_seconds(response.status, headers)
            with hiding(self._secrets):
                raise ReceiverError(response.status, text.rstrip().removesuffix(":"), seconds)
        return True
