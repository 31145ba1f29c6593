"""Show, set or remove a bucket's quota while the server runs.

    zs3 quota photos          show the quota, and what uses it
    zs3 quota photos 10G      set it
    zs3 quota photos none     remove it

The quota is stored with the bucket, and takes the place of any quota from the server's --quota.
The server must be running with --extension=usage. Its address and its admin's credentials come
from the same options and environment variables as the server's, as for `zs3 status`.

Exit status: 0 on success, 1 if the server rejects the request or is unreachable, 2 for invalid
arguments."""

import argparse
import contextlib
from collections.abc import Iterator
from typing import Any

import zs3

from ..program.sizes import parse_size
from ..server.formatting import format_bytes
from ..server.usage.figures import Figures
from ._command_line.admin_client import (
    AdminClient,
    ServerError,
    add_server_options,
    is_before_version_3,
    require_extension,
)
from ._command_line.arguments import new_parser, parse_options
from ._command_line.output import print_result, tell

type Json = dict[str, Any]

REMOVAL = "none"


def run(client: AdminClient, bucket: str, size: str | None) -> Json:
    """Make the change, if any, and return the bucket's quota and usage. Raises ServerError."""
    report = client.status()
    if is_before_version_3(report):
        raise ServerError(f"zs3 {report['version']} has only the option --quota. Upgrade it.")
    require_extension(report, "usage")
    if size is None:
        result = client.quota("GET", bucket=bucket)
    elif size == REMOVAL:
        result = client.quota("DELETE", bucket=bucket)
    else:
        result = client.quota("PUT", bucket=bucket, size=size)
        with contextlib.suppress(ServerError):  # the quota is set, and the first report will do
            report = client.status()  # a new quota makes the server count the bucket
    row = report.get("usage", {}).get("buckets", {}).get(bucket, {})
    return result | {"usage": Figures.from_json(row).as_json() if row.get("counted") else None}


def describe(result: Json) -> Iterator[str]:
    """Yield the sentences for the result of run()."""
    bucket, quota, option = (result[name] for name in ("bucket", "quota", "option"))
    if quota is None:
        yield f"The bucket {bucket} has no quota."
    elif result["stored"] is None:
        yield f"The bucket {bucket} has a quota of {format_bytes(quota)}, from the option --quota."
    else:
        instead = "" if option is None else f", in place of {format_bytes(option)} from --quota"
        yield f"The bucket {bucket} has a quota of {format_bytes(quota)}{instead}."
    if result["usage"] is None:
        yield "Its size has not been counted yet."
        return
    used = Figures.from_json(result["usage"])
    yield f"It uses {format_bytes(used.size)}: {used.describe()}." if used.items else "It is empty."
    if quota is not None and used.size >= quota:
        yield f"It is full, so uploads are rejected. To free space, see `zs3 usage {bucket}`."


def make_parser() -> argparse.ArgumentParser:
    """Return the parser of the command."""
    parser = new_parser("zs3 quota", __doc__)
    parser.add_argument("bucket", metavar="BUCKET")
    parser.add_argument(
        "size", metavar="SIZE", nargs="?", help=f"such as 500M, 10G or 1.5T, or {REMOVAL}"
    )
    add_server_options(parser)
    parser.add_argument("--json", action="store_true", help="print the result as JSON")
    return parser


def main(arguments: list[str]) -> int:
    """Run `zs3 quota`, and return its exit status."""
    parser = make_parser()
    options = parse_options(parser, arguments)
    if not zs3.is_bucket_name(options.bucket):
        parser.error(f"BUCKET must be the name of a bucket, which has {zs3.BUCKET_RULE}")
    if options.size not in (None, REMOVAL) and not parse_size(options.size):
        parser.error(f"SIZE must be more than 0, such as 10G. To remove a quota, use {REMOVAL}")
    try:
        client = AdminClient(options)
    except ValueError as error:
        parser.error(str(error))
    try:
        result = run(client, options.bucket, options.size)
    except ServerError as error:
        tell(f"zs3 quota: {error}")
        return 1
    print_result(result, describe(result), options.json)
    return 0
