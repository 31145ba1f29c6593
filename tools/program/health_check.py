"""--check: asks a running server whether it is healthy."""

import argparse
import contextlib
import http.client
import importlib
import sys
from collections.abc import Sequence

from zs3 import SMALL_BYTES

from ..server.assembly import API
from .arguments import read_flags
from .extensions import early_flags, load_extensions
from .options import read_option


def check_arguments(argv: Sequence[str]) -> argparse.Namespace | None:
    """Return --host and --port if this is --check, or else None. Raises ValueError.

    No other value is read. A running server keeps working if one of its files gets a typo, and so
    must its health check.
    """
    flags, others = early_flags(argv)
    if not read_option("check", flags.check):
        return None
    if others:  # a mistyped --port must not make this check another server
        try:
            read_flags(API, argv)
        except ValueError:
            load_extensions(API, argv)  # they add options
            read_flags(API, argv)
    host = read_option("host", flags.host)
    return argparse.Namespace(host=host, port=read_option("port", flags.port))


CHECK_SECONDS = 25.0  # --check waits in line with the clients. By default, Docker allows it 30 s.


def check_health(args: argparse.Namespace) -> int:
    """Run --check: return 0 if the server at --host and --port is healthy, otherwise 1."""
    host = {"": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}.get(args.host, args.host)
    importlib.import_module("encodings.idna")  # the connection would not name a missing module
    with contextlib.closing(http.client.HTTPConnection(host, args.port, timeout=5)) as connection:
        try:
            connection.request("GET", "/_zs3/health")
            connection.sock.settimeout(CHECK_SECONDS)
            answer = connection.getresponse()
            if answer.status == 200:
                return 0
            text = answer.read1(SMALL_BYTES).decode(errors="replace")
            print(f"zs3: {host}:{args.port} returned {answer.status}: {text}", file=sys.stderr)
        except (OSError, http.client.HTTPException) as error:
            print(f"zs3: no response from {host}:{args.port}: {error}", file=sys.stderr)
        return 1
