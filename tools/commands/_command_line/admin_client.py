"""Ask a running zs3 server about its state, and manage its users."""

import argparse
import contextlib
import encodings.idna  # noqa: F401 - connections need it, and would not name a missing module
import http.client
import json
import ssl
from collections.abc import Iterator
from typing import Any
from urllib.parse import quote, urlencode

import zs3

from ..._remote.tls import client_context
from ...program.option_values import read_lines
from ...program.options import minio_credentials, read_option
from ...server.signing import sign_request

TIMEOUT_SECONDS = 30.0
COUNT_SECONDS = 600.0  # a count is silent while it sorts a huge directory
MAX_RESPONSE_BYTES = 64 * 2**20
LOCAL_ADDRESSES = {"": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}  # for wildcard addresses
USERS_PATH = "/_zs3/users"
REMOVAL_PATH = "/_zs3/removal"
QUOTA_PATH = "/_zs3/quota"
# For each path, the errors whose messages explain themselves.
OWN_MESSAGES = {
    USERS_PATH: ("InvalidArgument", "InvalidRequest", "UnreadableUsers"),
    REMOVAL_PATH: ("InvalidArgument", "InvalidRequest", "SlowDown"),
    QUOTA_PATH: ("AccessDenied", "InvalidArgument", "InvalidRequest", "NoSuchBucket"),
}

CREDENTIAL_CODES = ("InvalidAccessKeyId", "SignatureDoesNotMatch")
CREDENTIAL_ADVICE = (
    "Pass an admin's credentials as you do for the server: with ZS3_ACL_FILE, ZS3_ACL, --acl, or"
    " MINIO_ROOT_USER and MINIO_ROOT_PASSWORD. If you have just changed the credentials, the server"
    " may still use the previous credentials: its log says why."
)


class ServerError(Exception):
    """A request has failed. The message says why, and what to do."""


class Rejected(ServerError):
    """The server has rejected a request, so the request has had no effect."""


def add_server_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that select a server. They have the same names as the server's options."""
    parser.add_argument("--host", metavar="ADDRESS", help="the server's address (localhost)")
    parser.add_argument("--port", metavar="PORT", help=f"the server's port ({zs3.PORT})")
    parser.add_argument(
        "--acl",
        metavar="ROLE:ACCESS:SECRET,...",
        help="credentials, of which the first admin is used (admin:minioadmin:minioadmin)",
    )
    parser.add_argument("--https", action="store_true", help="connect with HTTPS")


def readable_credentials() -> zs3.Credentials:
    """Return the valid entries of ZS3_ACL_FILE. A running server ignores an edit with a typo."""
    credentials: zs3.Credentials = {}
    with contextlib.suppress(OSError, ValueError):  # the caller reports why the file is unusable
        for line in read_lines(zs3.variable_file("ZS3_ACL")):
            with contextlib.suppress(ValueError):  # this is the line with the typo
                credentials |= zs3.parse_acl(zs3.credentials_text({1: line}))
    return credentials


def find_admin(acl: str | None) -> zs3.Credential:
    """Return the first admin of a server with this --acl and environment. Raises ValueError."""
    try:
        credentials = read_option("acl", acl) or minio_credentials()
    except ValueError:
        credentials = readable_credentials() if acl is None else {}
        if not any(credential.is_root() for credential in credentials.values()):
            raise
    admin: zs3.Credential
    for admin in credentials.values():
        if admin.is_root():
            if not admin.access.isprintable():
                raise ValueError("the admin's access key contains a control character")
            return admin
    raise ValueError("--acl has no admin who may use all buckets")


def is_before_version_3(report: dict[str, Any]) -> bool:
    """Return whether a status report is from a server that lacks `zs3 nodes` and `zs3 quota`."""
    return int(report["version"].partition(".")[0]) < 3


def require_extension(report: dict[str, Any], name: str) -> None:
    """Raise ServerError, with advice, unless a server's status report lists an extension."""
    if name not in report["extensions"]:
        raise ServerError(
            f"The server was started without the extension {name}. Restart it with"
            f" --extension={name}, or add {name} to ZS3_EXTENSION, and run this command again."
        )


class AdminClient:
    """A client for the JSON endpoints under /_zs3/. It never uses a proxy."""

    def __init__(self, options: argparse.Namespace) -> None:
        """Take the options of add_server_options(). Raises ValueError."""
        host = read_option("host", options.host)
        self.host: str = LOCAL_ADDRESSES.get(host, host)
        self.port: int = read_option("port", options.port)
        if "/" in host or host.count(":") == 1 or not host.isprintable() or " " in host:
            raise ValueError("--host must be a host name or an IP address; use --port for the port")
        self.address = f"[{self.host}]:{self.port}" if ":" in host else f"{self.host}:{self.port}"
        self.url = f"{'https' if options.https else 'http'}://{self.address}"
        self._uses_https: bool = options.https
        self._admin = find_admin(options.acl)
        self._kept: http.client.HTTPConnection | None = None  # see keeping_alive

    def status(self) -> dict[str, Any]:
        """Return the server's status report. Raises ServerError."""
        report = self._call("GET", "/_zs3/status")
        if not {"version", "ready", "problems"} <= report.keys():
            raise self._other_server()
        if report.get("cluster"):
            # The report came from the node's memory. A ping makes the node contact the others.
            with contextlib.suppress(ServerError):  # the first report is still true for its age
                self._call("GET", "/_zs3/ping")
                report = self._call("GET", "/_zs3/status")
        return report

    def lost_objects(self) -> dict[str, Any]:
        """Return a cluster's list of the objects that have lost blocks. Raises ServerError."""
        return self._call("GET", "/_zs3/lost")

    def request_block_check(self) -> None:
        """Ask all nodes to look for missing blocks now. Raises ServerError."""
        self._call("GET", "/_zs3/lost?check=true")

    def block(self, name: str) -> bytes | None:
        """Return a cluster's block, or None if the node cannot get it. Raises ServerError."""
        target = f"/_zs3/blocks/{name}"
        status, body = self._send("GET", target, b"")
        if status not in (200, 503):
            raise self._explain(target, status, body)
        return body if status == 200 else None

    def key_fingerprint(self) -> str:
        """Return a salted fingerprint of a node's cluster key. Raises ServerError."""
        return str(self._call("GET", "/_zs3/key-fingerprint")["fingerprint"])

    def removal(self, method: str, **query: str) -> dict[str, Any]:
        """Begin, follow or cancel the removal of a node. Raises ServerError."""
        return self._call(method, f"{REMOVAL_PATH}?{urlencode(query, quote_via=quote)}")

    @contextlib.contextmanager
    def keeping_alive(self) -> Iterator[None]:
        """Share one connection among the GET requests of a `with` block, which may be millions."""
        self._kept = connection = self._connection()
        try:
            yield
        finally:
            self._kept = None
            connection.close()

    def users(self, method: str, fields: object = None, **query: str) -> dict[str, Any]:
        """Send a request to the extension users, and return its result. Raises ServerError."""
        target = f"{USERS_PATH}?{urlencode(query, quote_via=quote)}" if query else USERS_PATH
        return self._call(method, target, json.dumps(fields).encode() if fields else b"")

    def usage(self, bucket: str, prefix: str) -> Iterator[dict[str, Any]]:
        """Have the server count a folder, and yield its messages. Raises ServerError."""
        query = urlencode({"zs3-usage": "", "prefix": prefix, "forecast": "true"}, quote_via=quote)
        target = f"/{bucket}?{query}"
        with self._explained(COUNT_SECONDS), contextlib.closing(self._connection()) as server:
            server.timeout = COUNT_SECONDS
            response = self._request(server, "GET", target, b"")
            if response.status != 200:
                body = response.read(MAX_RESPONSE_BYTES)
                if b"<Code>NoSuchBucket</Code>" in body:
                    raise Rejected(f"{self.url} has no bucket {bucket}.")
                if response.status == 501 and b"zs3-usage" in body:
                    raise Rejected(f"{self.url} can't count. It needs the full server of zs3 3.0.")
                raise self._explain(target, response.status, body)
            while line := response.readline(MAX_RESPONSE_BYTES):
                yield self._parse(line)

    def quota(self, method: str, **query: str) -> dict[str, Any]:
        """Read or change a bucket's quota, and return it. Raises ServerError."""
        return self._call(method, f"{QUOTA_PATH}?{urlencode(query, quote_via=quote)}")

    def _call(self, method: str, target: str, content: bytes = b"") -> dict[str, Any]:
        status, body = self._send(method, target, content)
        if status != 200:
            error = self._explain(target, status, body)
            raise Rejected(*error.args) if 400 <= status < 500 else error
        return self._parse(body)

    def _parse(self, body: bytes) -> dict[str, Any]:
        with contextlib.suppress(ValueError, RecursionError):  # not JSON
            document = json.loads(body)
            if isinstance(document, dict):
                return document
        raise self._other_server()

    def _send(self, method: str, target: str, content: bytes) -> tuple[int, bytes]:
        """Send a signed request, and return the response's status and body."""
        with self._explained(TIMEOUT_SECONDS):
            if self._kept:
                with contextlib.suppress(ConnectionError, ssl.SSLEOFError):  # it was idle too long
                    return self._exchange(self._kept, method, target, content)
                self._kept.close()  # its next request connects again
            with contextlib.closing(self._connection()) as server:
                return self._exchange(server, method, target, content)

    @contextlib.contextmanager
    def _explained(self, timeout: float) -> Iterator[None]:
        """Turn the failure of a connection into a ServerError."""
        try:
            yield
        except ssl.SSLCertVerificationError as error:
            raise ServerError(
                f"The certificate of {self.url} is not trusted: {error.verify_message}. Renew the"
                " certificate, use one of its names as --host, or set SSL_CERT_FILE to your CA."
            ) from None
        except TimeoutError:
            raise ServerError(
                f"{self.url} did not respond within {timeout:.0f} seconds. Check the"
                " network, the server's log, and whether its disk hangs."
            ) from None
        except (OSError, http.client.HTTPException, UnicodeError) as error:
            reason = getattr(error, "strerror", None) or type(error).__name__
            raise ServerError(
                f"No response from {self.url}: {reason}. Start the server, or check --host, --port"
                " and --https."
            ) from None

    def _connection(self) -> http.client.HTTPConnection:
        if self._uses_https:
            return http.client.HTTPSConnection(
                self.host, self.port, timeout=TIMEOUT_SECONDS, context=client_context()
            )
        return http.client.HTTPConnection(self.host, self.port, timeout=TIMEOUT_SECONDS)

    def _exchange(
        self, server: http.client.HTTPConnection, method: str, target: str, content: bytes
    ) -> tuple[int, bytes]:
        response = self._request(server, method, target, content)
        return response.status, response.read(MAX_RESPONSE_BYTES)

    def _request(
        self, server: http.client.HTTPConnection, method: str, target: str, content: bytes
    ) -> http.client.HTTPResponse:
        """Send a request on a connection, with a Signature Version 4."""
        path, _, query = target.partition("?")
        headers = {"host": self.address.encode("idna").decode()}
        signed = sign_request(
            method, path, query, headers, self._admin, zs3.REGION, zs3.sha256_hex(content)
        )
        server.request(method, target, content or None, signed)
        return server.getresponse()

    def _explain(self, target: str, status: int, body: bytes) -> ServerError:
        """Return the error for a response that is not 200."""
        try:
            fields = zs3.child_texts(zs3.parse_xml(body, "Error"))
        except zs3.S3Error:
            fields = {}
        code = fields.get("Code", "")
        message = fields.get("Message", "")[:300].rstrip(".")
        if code in CREDENTIAL_CODES:
            return ServerError(
                f"{self.url} rejected the credentials of {self._admin.access} ({code})."
                f" {CREDENTIAL_ADVICE}"
            )
        if ("HTTPS" in message or "requires https://" in message) and not self._uses_https:
            return ServerError(f"{self.url} requires HTTPS. Add --https.")
        if code in OWN_MESSAGES.get(target.partition("?")[0], ()):
            return ServerError(fields.get("Message", code))
        if code == "AccessDenied":
            return ServerError(f"{self.url} denied access: {message}. {CREDENTIAL_ADVICE}")
        if status in (400, 404) and code in ("", "NoSuchKey", "NoSuchBucket", "InvalidBucketName"):
            return self._other_server()
        reason = f"{status} {code}: {message}" if code else status
        return ServerError(f"{self.url} returned {reason}. Check the server's log.")

    def _other_server(self) -> ServerError:
        return ServerError(f"{self.url} is not a zs3 server. Check --host and --port.")
