"""The server that the tests of one process share, and what points their clients at it.

Applications often keep a client for as long as the process runs. The shared server therefore keeps
its URL: it is reset between tests, and restarted on the same port if a test needs other options.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import os
import re
import sys
from collections.abc import Iterator, Mapping
from typing import Any
from urllib.parse import urlsplit

from .server import S3Server, start

# Amazon's S3 endpoints, with or without a bucket: global, regional, dual-stack, FIPS and others.
# S3 Control is a separate service, and so is a host such as s3.execute-api.REGION.amazonaws.com.
AMAZON_S3_HOST = re.compile(
    r"(.+\.)?s3(-(?!control)[a-z0-9-]+)?(\.dualstack)?(\.[a-z]+(-[a-z]+)+-\d+)?\.amazonaws\.com(\.cn)?"
)


class WrongEndpointError(AssertionError):
    """A test that uses zs3 was about to send a request to Amazon S3."""


@contextlib.contextmanager
def environment_with(variables: Mapping[str, str]) -> Iterator[None]:
    """Set environment variables within a `with` block. Other variables are left alone."""
    before = {name: os.environ.get(name) for name in variables}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value


@contextlib.contextmanager
def amazon_s3_blocked() -> Iterator[None]:
    """Make botocore raise WrongEndpointError instead of sending a request to Amazon S3.

    This catches the clients that the environment variables do not reach.
    """
    try:
        session_class = importlib.import_module("botocore.httpsession").URLLib3Session
    except ImportError:  # the tests use another client library
        yield
        return
    send = session_class.send

    @functools.wraps(send)
    def checked_send(session: Any, request: Any) -> Any:
        host = urlsplit(request.url).hostname or ""
        if AMAZON_S3_HOST.fullmatch(host):
            raise WrongEndpointError(
                f"blocked a request to {host}. If the client was created before the test began, set"
                " zs3_autostart = true in pytest's configuration. Otherwise, remove its"
                " endpoint_url, or upgrade to boto3 1.28 or later."
            )
        return send(session, request)

    session_class.send = checked_send
    try:
        yield
    finally:
        session_class.send = send


class SharedServer:
    """Starts a server when a test first needs it, and keeps it for the following tests."""

    def __init__(self) -> None:
        self.server: S3Server | None = None
        self.users = 0  # how many `using` blocks are open
        self._options: Mapping[str, Any] = {}

    def _running_with(self, options: Mapping[str, Any]) -> S3Server:
        """Return a server with these options, starting it if necessary. Raises ValueError."""
        if "data_dir" in options:
            raise ValueError("data_dir is not supported, because each test empties the server")
        old = self.server
        if old and not old.is_stopped and options == self._options:
            return old
        self.stop()
        port: dict[str, Any] = {"port": urlsplit(old.url).port} if old else {}
        self.server = start(**{**port, **options})
        self._options = dict(options)
        boto3: Any = sys.modules.get("boto3")
        if boto3 and old and old.environment != self.server.environment:
            boto3.DEFAULT_SESSION = None  # it keeps the credentials that it first found
        return self.server

    @contextlib.contextmanager
    def using(self, options: Mapping[str, Any], reset: bool = True) -> Iterator[S3Server]:
        """Point S3 clients at a server with these options within a `with` block.

        The server has no faults or recorded requests at first, and with `reset` no data either.
        """
        server = self._running_with(options)
        if reset:
            server.reset()
        server.clear_requests()
        self.users += 1
        try:
            with environment_with(server.environment), amazon_s3_blocked():
                yield server
        finally:
            self.users -= 1
            if not server.is_stopped:
                server.clear_faults()

    def stop(self) -> None:
        """Stop the server. zs3 also does that when the process exits."""
        if self.server:
            self.server.stop()


SHARED = SharedServer()


def current_server() -> S3Server:
    """Return the server of the running test. Raises RuntimeError if the test does not use zs3."""
    if not (SHARED.users and SHARED.server):
        raise RuntimeError("no zs3 server is in use: add @use_zs3 or the fixture zs3_server")
    return SHARED.server
