"""Recognizes data that was imported from MinIO, and whose access rules its owner has chosen."""

import os
import shlex

from ..api import ServerApi

# `zs3 server VOLUME` serves an import, VOLUME/.zs3, with MinIO's access rules. Any other server has
# Amazon's rules. Each set allows something that the other denies, so only the owner may switch.

MINIO_RULES = "MinIO's rules"  # a key of Api.enforcers; its function creates MINIO_MARK
MINIO_RECORD = ".minio.json"  # every import has this file
MINIO_MARK = ".minio.volume"  # a server has started with MinIO's rules
AMAZON_MARK = ".amazon-rules"  # the owner has chosen Amazon's rules
IMPORT_MARKS = (AMAZON_MARK, MINIO_MARK, MINIO_RECORD)  # each overrides those after it


def import_mark(data_dir: str | None) -> str:
    """Return the file that says most about an import's access rules, or "" for other data."""
    return next((name for name in IMPORT_MARKS if os.path.exists(f"{data_dir}/{name}")), "")


def lacks_minio_rules(api: ServerApi, data_dir: str | None) -> bool:
    """Return whether a server has Amazon's rules for an import, without its owner's consent."""
    return MINIO_RULES not in api.enforcers and import_mark(data_dir) in (MINIO_MARK, MINIO_RECORD)


def volume_command(data_dir: str, read_only: bool = False) -> str:
    """Return a shell command that serves an import with MinIO's rules, wherever the import is."""
    real = os.path.realpath(data_dir)
    beside = f"{real}-volume"
    server = "zs3 server {} --read-only" if read_only else "zs3 server {}"
    for volume in (os.path.dirname(os.path.abspath(data_dir)), os.path.dirname(real), beside):
        if os.path.realpath(f"{volume}/.zs3") == real:
            return server.format(shlex.quote(volume))
    if read_only:  # it may be a backup, so nothing is created beside it
        link = f'ln -s {shlex.quote(real)} "$volume/.zs3"'
        return f"volume=$(mktemp -d) && {link} && " + server.format('"$volume"')
    link = shlex.join(["ln", "-s", f"../{os.path.basename(real)}", f"{beside}/.zs3"])
    return f"mkdir {shlex.quote(beside)} && {link} && {server.format(shlex.quote(beside))}"


def amazon_command(data_dir: str) -> str:
    """Return the shell command with which an import's owner chooses Amazon's rules."""
    return shlex.join(["touch", os.path.abspath(f"{data_dir}/{AMAZON_MARK}")])
