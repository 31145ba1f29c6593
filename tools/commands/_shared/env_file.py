"""The file of `zs3 users add --env-file`: an application's settings, as NAME=VALUE lines."""

from __future__ import annotations

import os
import re
import tempfile

import zs3

ACCESS_KEY = "AWS_ACCESS_KEY_ID"
SECRET_KEY = "AWS_SECRET_ACCESS_KEY"
MAX_FILE_BYTES = 2**20
ASSIGNMENT = re.compile(rf"(?:export\s+)?({ACCESS_KEY}|{SECRET_KEY})=(.*)")
# Shells, systemd and dotenv libraries disagree about escapes, variables and trailing comments.
VALUE = re.compile(r"""'([^']+)'|"([^"$`\\]+)"|([^\s'"$`\\]+)""")


class EnvFileError(Exception):
    """The file cannot be used. The message says why, and never quotes a secret key."""


def settings_lines(endpoint_url: str, access: str, secret: str) -> list[str]:
    """Return the settings that make the AWS CLI and the SDKs use an access key."""
    return [
        f"AWS_ENDPOINT_URL={endpoint_url}",
        f"AWS_REGION={zs3.REGION}",
        f"AWS_DEFAULT_REGION={zs3.REGION}",  # boto3 reads only this name
        f"{ACCESS_KEY}={access}",
        f"{SECRET_KEY}={secret}",
    ]


def read_text(path: str) -> str | None:
    """Return a file's text, or None if the file is missing. Raises EnvFileError."""
    try:
        with open(path, "rb") as file:
            content = file.read(MAX_FILE_BYTES + 1)
        if len(content) > MAX_FILE_BYTES:
            raise EnvFileError(f"{path} is too large for an env file.")
        return content.decode("utf-8-sig")
    except FileNotFoundError:
        return None
    except OSError as error:
        raise EnvFileError(f"{path} cannot be read: {error.strerror}.") from None
    except UnicodeError:
        raise EnvFileError(f"{path} must be text in UTF-8.") from None


def read_secret(path: str, access: str) -> str | None:
    """Return an access key's secret key, or None if the file is missing. Raises EnvFileError."""
    text = read_text(path)
    if text is None:
        return None
    assignments = (ASSIGNMENT.fullmatch(line.strip()) for line in text.split("\n"))
    written = {found[1]: found[2] for found in assignments if found}
    values = {}
    for name in (ACCESS_KEY, SECRET_KEY):
        if not written.get(name):
            raise EnvFileError(f"{path} does not set {name}. Add that line, or name a new file.")
        if not (found := VALUE.fullmatch(written[name])):
            raise EnvFileError(
                f"Programs would disagree about the value of {name} in {path}. Remove any spaces,"
                " quotes, backslashes, $ and ` from it, or put it in single quotes."
            )
        values[name] = "".join(found.groups(""))
    if values[ACCESS_KEY] != access:
        raise EnvFileError(f"{ACCESS_KEY} in {path} is not {access}. Name another file.")
    return values[SECRET_KEY]


def create(path: str, lines: list[str]) -> None:
    """Write a new private file durably, and never replace a file. Raises EnvFileError."""
    directory = os.path.dirname(os.path.abspath(path))
    try:
        descriptor, draft = tempfile.mkstemp(prefix=".zs3-", dir=directory)  # has the mode 0600
        try:
            with open(descriptor, "w", encoding="utf-8", newline="\n") as file:
                file.writelines(f"{line}\n" for line in lines)
                file.flush()
                zs3.sync(file.fileno())
            put_in_place(draft, path)
        finally:
            zs3.discard(draft)
        zs3.sync(directory)
    except OSError as error:
        raise EnvFileError(f"{path} cannot be created: {error.strerror}.") from None


def put_in_place(draft: str, path: str) -> None:
    """Give a complete file its name. Raises FileExistsError if another process was faster."""
    try:
        os.link(draft, path)
    except OSError:
        if os.path.lexists(path):
            raise
        os.rename(draft, path)  # the file system has no hard links
