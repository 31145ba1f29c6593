"""The errors of requests to another S3 server, what they mean, and how to log them."""

import contextlib
import http.client
import re
import ssl
from collections.abc import Iterable, Iterator

from zs3 import S3Error

MAX_MESSAGE_CHARS = 300
MIN_SECRET_CHARS = 4  # a shorter text would also be found in error codes

TEMPORARY_STATUSES = {408, 429, 500, 502, 503, 504}
TEMPORARY_CODES = {"InternalError", "OperationAborted", "RequestTimeout", "SlowDown"}
CREDENTIAL_CODES = {
    "AuthorizationHeaderMalformed",
    "ExpiredToken",
    "InvalidAccessKeyId",
    "InvalidToken",
    "RequestTimeTooSkewed",
    "SignatureDoesNotMatch",
    "Unauthorized",
}
UNSUPPORTED = (405, 501, "NotImplemented", "NotSupported")
ARCHIVED = "InvalidObjectState"
NOT_FROM_S3 = "something other than an S3 server responds, such as a login page or a proxy"
GARAGE_CREDENTIAL_MESSAGE = re.compile("Invalid signature|No such key:")  # its code is AccessDenied


class RemoteError(http.client.HTTPException):
    """An error response, with the server's own error code and message."""

    def __init__(self, status: int, code: str, message: str = "", version_id: str = "") -> None:
        super().__init__(status, code)
        self.status = status
        self.code = code
        self.message = message
        self.version_id = version_id  # of the delete marker that has caused a 404

    def __str__(self) -> str:
        return f"{self.status} {self.code}" + (f": {self.message}" if self.message else "")

    @property
    def is_temporary(self) -> bool:
        """Whether the same request may succeed a moment later."""
        if self.code == "ObjectCorrupted":  # zs3 reports it with the status 500
            return False
        return self.status in TEMPORARY_STATUSES or self.code in TEMPORARY_CODES

    @property
    def is_unsupported(self) -> bool:
        """Whether the server says that it lacks the requested feature."""
        return self.status in UNSUPPORTED or self.code in UNSUPPORTED

    @property
    def is_about_credentials(self) -> bool:
        """Whether the server would reject any request with these credentials."""
        if self.status == 403 and GARAGE_CREDENTIAL_MESSAGE.search(self.message):
            return True
        return self.code in CREDENTIAL_CODES


class RetryNowError(http.client.HTTPException):
    """An attempt failed for a reason that the next attempt won't have."""


class RedirectError(RetryNowError):
    """The server wants a request to go to another host and path."""

    def __init__(self, text: str, location: tuple[str, str]) -> None:
        super().__init__(text)
        self.location = location


class ConnectTimeoutError(TimeoutError):
    """A host has not even accepted the connection, so no request to it would get further."""


class UnprovenError(http.client.HTTPException):
    """Nothing shows that an S3 server has sent a response. This counts as an outage."""

    def __init__(self, status: int, reason: str) -> None:
        super().__init__(f"{NOT_FROM_S3} ({status} {reason})")
        self.status = status


# Network errors, error responses, responses that make no sense, and errors of the local store.
FAILURES = (OSError, http.client.HTTPException, ValueError, S3Error)


def may_pass(error: BaseException) -> bool:
    """Return whether a request may succeed if it is just sent again."""
    if isinstance(error, RemoteError):
        return error.is_temporary
    is_network_error = isinstance(error, OSError | http.client.HTTPException)
    return is_network_error and not isinstance(error, ssl.SSLCertVerificationError)


def is_timeout(error: BaseException) -> bool:
    """Return whether an attempt has timed out, on a new or an idle connection."""
    return isinstance(error.__cause__ if isinstance(error, RetryNowError) else error, TimeoutError)


@contextlib.contextmanager
def tolerating(*expected: int | str) -> Iterator[None]:
    """Skip the rest of a block after an error with one of these statuses or codes, or else any.

    An outage and wrong credentials are never tolerated."""
    try:
        yield
    except RemoteError as error:
        is_expected = not expected or error.status in expected or error.code in expected
        if error.is_temporary or error.is_about_credentials or not is_expected:
            raise


class ObjectChangedError(ValueError):
    """An object has been replaced since its ETag was read."""


class AdviceError(ValueError):
    """An error whose message must not be shortened, because it can contain a command to run."""


def printable(text: str, max_chars: int | None = MAX_MESSAGE_CHARS) -> str:
    """Return text from another server as one short line that is safe to log."""
    return "".join(char if char.isprintable() else " " for char in text[:max_chars]).strip()


@contextlib.contextmanager
def hiding(secrets: Iterable[str]) -> Iterator[None]:
    """Make the error of an exchange with another server safe to log.

    The server can quote our request in its status line, its reason phrase or its error page."""

    def redacted(text: str) -> str:
        for secret in sorted(secrets, key=len, reverse=True):
            if len(secret) >= MIN_SECRET_CHARS:
                text = text.replace(secret, "[hidden]")
        return printable(text)  # last, because a secret that is cut short would not be found

    try:
        yield
    except (OSError, http.client.HTTPException) as error:
        error.args = tuple(redacted(each) if isinstance(each, str) else each for each in error.args)
        if isinstance(error, RemoteError):
            error.code = redacted(error.code)
            error.message = redacted(error.message)
        raise


def describe_error(error: BaseException) -> str:
    """Return an error as one line for the log."""
    max_chars = None if isinstance(error, AdviceError) else MAX_MESSAGE_CHARS
    return printable(str(error), max_chars) or type(error).__name__
