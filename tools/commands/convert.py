"""Copy a stopped standalone server's data into the first node of a new cluster.

The copy keeps version IDs, dates, ETags, tags, ACLs, locks and each bucket's configuration, and the
command names whatever it cannot keep. It only reads OLD, so you can go back by starting the old
server. Run it as the server's user. After a failure or an interruption, repeat it.

Exit status: 0 if the copy is complete, verified and flushed, 2 if not."""

import argparse
import os

import zs3

from ..program.options import read_option
from ._command_line.arguments import new_parser, parse_options
from ._command_line.data_directory import find_data_directory
from ._copying.errors import exit_status
lazy from ._convert.conversion import Conversion  # it needs blake3, unlike --help


def make_parser() -> argparse.ArgumentParser:
    """Return the parser of the command's options."""
    parser = new_parser("zs3 convert", __doc__)
    parser.add_argument("old", metavar="OLD", help="the standalone server's data directory")
    parser.add_argument("new", metavar="NEW", help="a new or empty directory for the first node")
    parser.add_argument(
        "--replicas", metavar="N", help="number of nodes that store each block; must be odd (3)"
    )
    parser.add_argument(
        "--abandon-queues",
        action="store_true",
        help="convert although changes still wait for the mirror or a webhook",
    )
    return parser


def convert(options: argparse.Namespace) -> int:
    """Convert a directory, and return the exit status. Raises ValueError, OSError or WriteError."""
    if not (options.old and options.new):  # a script's variable is not set
        raise ValueError("OLD and NEW must not be empty. Name both directories")
    replicas = read_option("replicas", options.replicas)
    old = os.path.abspath(find_data_directory(options.old))
    new = os.path.abspath(zs3.parse_path(options.new))
    Conversion(old, new, replicas, options.abandon_queues).run()
    return 0


def main(arguments: list[str]) -> int:
    """Run `zs3 convert`, and return its exit status."""
    options = parse_options(make_parser(), arguments)
    without_linux = "Copy the data directory to a Linux machine, and convert it there"
    return exit_status("convert", lambda: convert(options), without_linux)
