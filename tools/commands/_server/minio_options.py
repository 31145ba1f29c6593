"""The options of MinIO that `zs3 server` accepts."""

import argparse
import sys
from pathlib import Path

import zs3

from .._command_line.arguments import new_parser

DEFAULT_CERTS_DIR = "~/.minio/certs"


def is_named_minio() -> bool:
    """Return whether a link named minio was run. The arguments then include `server`."""
    return Path(sys.argv[0]).name in ("minio", "minio.exe")


def make_parser(description: str | None = None) -> argparse.ArgumentParser:
    """Return the parser of MinIO's options. As in Go, each also works with a single hyphen."""
    command = "minio server" if is_named_minio() else "zs3 server"
    parser = new_parser(command, description, "%(prog)s [OPTION]... [DIRECTORY]")
    add = parser.add_argument
    add("--address", "-address", metavar="[HOST]:PORT", help="address to listen on (:9000)")
    add("--console-address", "-console-address", metavar="[HOST]:PORT", help="of the web console")
    add(
        "--certs-dir",
        "-certs-dir",
        "-S",
        metavar="PATH",
        help=f"directory with public.crt and private.key, for HTTPS ({DEFAULT_CERTS_DIR})",
    )
    add("--config-dir", "-config-dir", "-C", metavar="PATH", help="sets --certs-dir to PATH/certs")
    add("--quiet", "-quiet", action="store_true", help="do not log requests")
    add("--json", "-json", action="store_true", help="log requests as JSON")
    add("--anonymous", "-anonymous", action="store_true", help="the same as --quiet")
    # It asks for MD5 ETags, which zs3 always computes.
    add("--compat", "-compat", action="store_true", help=argparse.SUPPRESS)
    add("--version", "-v", action="version", version=f"zs3 {zs3.VERSION}")
    add("words", nargs="*", help=argparse.SUPPRESS)
    return parser
