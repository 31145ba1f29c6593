"""Read the server's options that matter before it starts."""

from typing import Any, NamedTuple

import zs3

from ...program.options import read_option
from .probes import Address


class EarlyOptions(NamedTuple):
    """What an import needs to know about the server that follows it."""

    credentials: zs3.Credentials
    address: Address = Address()
    has_trusted_proxy: bool = False
    is_read_only: bool = False
    has_default_buckets: bool = False  # it is standalone, and --bucket does not replace them


def early_options(given: dict[str, list[str]], credentials: zs3.Credentials) -> EarlyOptions:
    """Read options from zs3's flags, or else from their variables. Raises ValueError."""
    last = {name: texts[-1] for name, texts in given.items()}

    def option(name: str) -> Any:
        return read_option(name, last.get(name), warn=str)  # the server prints the warnings

    certificate = last.get("certificate") or zs3.environment("ZS3_CERTIFICATE") or ""
    return EarlyOptions(
        credentials,
        Address(option("host"), option("port"), bool(zs3.well_known(credentials)), certificate),
        has_trusted_proxy=bool(option("trusted-proxy")),
        is_read_only=option("read-only"),
        has_default_buckets=not (option("distributed") or option("bucket")),
    )
