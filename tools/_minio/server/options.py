"""Read the server's options that matter before it starts."""

from __future__ import annotations

import argparse
from typing import Any, NamedTuple

import zs3

from .probes import Address


class EarlyOptions(NamedTuple):
    """What an import needs to know about the server that follows it."""

    credentials: zs3.Credentials
    address: Address = Address()
    has_trusted_proxy: bool = False
    is_read_only: bool = False
    has_default_buckets: bool = False  # it is standalone, and --bucket does not replace them


def early_options(flags: list[str], credentials: zs3.Credentials) -> EarlyOptions:
    """Read options from zs3's flags, or else from their variables. Raises ValueError."""
    parser = argparse.ArgumentParser("zs3", add_help=False, allow_abbrev=False)
    for name in ("bucket", "certificate", "host", "port", "trusted-proxy"):
        parser.add_argument(f"--{name}", dest=name)
    given = vars(parser.parse_known_args(flags)[0])

    def option(name: str) -> Any:
        return zs3.read_option(name, given.get(name), warn=str)  # the server prints the warnings

    certificate = given["certificate"] or zs3.environment("ZS3_CERTIFICATE") or ""
    is_node = "--distributed" in flags or option("distributed")
    return EarlyOptions(
        credentials,
        Address(option("host"), option("port"), bool(zs3.well_known(credentials)), certificate),
        has_trusted_proxy=bool(option("trusted-proxy")),
        is_read_only="--read-only" in flags or option("read-only"),
        has_default_buckets=not (is_node or option("bucket")),
    )
