"""The parsers that only the full server's options need, and warnings about doubtful values."""

import argparse
import ipaddress
import re
from collections.abc import Callable, Iterator
from typing import Any

from zs3 import (
    COMMENT,
    INVISIBLE,
    QUOTES,
    checked,
    list_of,
    parse_acl,
    parse_names,
    parse_path,
    parse_value,
    read_numbered_lines,
    unquoted,
)


def parse_secret(text: str) -> str:
    """Return a secret exactly as it was given, since others may already be using it like that."""
    return text


def parse_words(text: str) -> list[str]:
    """Split a list of names, with or without quotes around the list or around each name."""
    names = parse_names(COMMENT.sub("", INVISIBLE.sub("", text).strip()))
    return list(filter(None, (name.strip("".join(QUOTES) + " ") for name in names)))


# Clients leave the ports 80 and 443 out of the host that they sign.
parse_hosts = list_of(
    checked(
        lambda text: re.fullmatch(r"([a-z0-9._-]+|\[[0-9a-f:]+\])(:\d{1,5})?", text.lower()),
        "is not a host such as minio:9000",
        lambda text: re.sub(":(80|443)$", "", text.lower()),
    )
)


def parse_networks(text: str) -> list[ipaddress.IPv4Network | ipaddress.IPv6Network]:
    """Parse a list of IP addresses and CIDR ranges."""
    try:
        return [ipaddress.ip_network(name, strict=False) for name in parse_names(text)]
    except ValueError:
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a list of addresses such as 127.0.0.1 or 10.0.0.0/8"
        ) from None


def is_page_port(text: str) -> bool:
    """Return whether `text` is [ADDRESS:]PORT or empty."""
    port = text.rpartition(":")[2] if text else "0"
    return port.isascii() and port.isdigit() and len(port) < 6 and int(port) < 65536


def read_lines(path: str) -> list[str]:
    """Return a text file's lines, without surrounding quotes, comments or empty lines.

    This accepts the encodings that editors, spreadsheets and PowerShell write. Raises OSError or
    ValueError.
    """
    return list(read_numbered_lines(path).values())


type Warn = Callable[[str], object]  # receives a message about a doubtful value


def leftover(text: str) -> str:
    """Return what a secret or a path seems to have kept from an environment file, or ""."""
    if text != text.strip():
        return "begins or ends with a space or a line break"
    if INVISIBLE.search(text):
        return "contains an invisible character"
    if unquoted(text) != text:
        return "is enclosed in quotes"
    if COMMENT.search(text):
        return "ends with what looks like a comment"
    return ""


def doubts(kind: Callable[[str], Any], value: Any) -> Iterator[str]:
    """Yield what looks like a mistake in a value that is used exactly as it was given."""
    if kind is parse_acl:
        for number, credential in enumerate(value.values(), 1):
            if problem := leftover(credential.access):
                yield f"the access key of entry {number} {problem}"
            if problem := leftover(credential.secret):
                yield f"the secret key of entry {number} {problem}"
    elif kind in (parse_secret, parse_path) and (problem := leftover(value)):
        yield f"the value {problem}"
    elif kind is parse_path and re.search(r"^~|\$[{A-Za-z]|%[A-Z]+%", value):
        yield "the path contains ~ or a variable that was not expanded"


def read_value(kind: Callable[[str], Any], text: str, source: str, warn: Warn) -> Any:
    """Parse any setting, wherever it came from, and warn about doubts. Raises ValueError."""
    value = parse_value(kind, text, source)
    if not source.endswith("_FILE"):  # the lines of a file have been cleaned, or were quoted
        for doubt in doubts(kind, value):
            warn(f"WARNING: {source}: {doubt}. zs3 uses it exactly as given.")
    return value
