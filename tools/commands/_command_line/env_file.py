"""The file of `zs3 users add --env-file`: an application's settings, as NAME=VALUE lines."""

import functools
import os
import re
import sys
import tempfile

import zs3

from ...program.env_files import read_env_file
from ...server.formatting import printable

ACCESS_KEY = "AWS_ACCESS_KEY_ID"
SECRET_KEY = "AWS_SECRET_ACCESS_KEY"
MAX_FILE_BYTES = 2**20
# What may follow the =. An escape, a variable or a final semicolon would leave the value unclear.
CLEAR_VALUE = re.compile(
    r"""(?: \s* '([^']*)' ;?
          | \s* "([^"$`\\]*)" ;?
          | (?!\s+\#) \s* ([^\s'"$`\\]+) (?<!;)
        )? (?:\s+\#.*)?""",
    re.VERBOSE,
)
PLAIN_VALUE = re.compile(r"[\w+/=.,:@%!*^-]+")  # sh, Docker, systemd and dotenv read this alike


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


@functools.cache  # the command reads its file twice
def warn_once(text: str) -> None:
    print(f"WARNING: {printable(text)}", file=sys.stderr)


def read_values(path: str) -> dict[str, str] | None:
    """Return a file's variables, or None if the file is missing. Raises EnvFileError."""
    try:
        if zs3.file_status(path).st_size > MAX_FILE_BYTES:
            raise EnvFileError(f"{path} is too large for an env file.")
        return read_env_file(path).values
    except OSError as error:
        if not os.path.lexists(path):
            return None
        raise EnvFileError(f"{path} cannot be read: {error.strerror}.") from None
    except ValueError as error:
        raise EnvFileError(f"{path} cannot be read: {error}.") from None


def clear_value(path: str, name: str, text: str) -> str:
    """Return a variable's value, and warn if a program would misread it. Raises EnvFileError."""
    advice = (
        "Shells, Docker, systemd and dotenv libraries disagree about quotes, spaces, comments,"
        f" semicolons and special characters. Write {name}=VALUE, with letters and digits."
    )
    if not (found := CLEAR_VALUE.fullmatch(text)):
        raise EnvFileError(f"The value of {name} in {path} is unclear. {advice}")
    if not (value := "".join(found.groups(""))):
        raise EnvFileError(f"{path} does not set {name}. Add that line, or name a new file.")
    if not PLAIN_VALUE.fullmatch(text):
        warn_once(f"Your application may misread {name} in {path}. {advice}")
    return value


def read_secret(path: str, access: str) -> str | None:
    """Return an access key's secret key, or None if the file is missing. Raises EnvFileError."""
    if (values := read_values(path)) is None:
        return None
    if clear_value(path, ACCESS_KEY, values.get(ACCESS_KEY, "")) != access:
        raise EnvFileError(f"{ACCESS_KEY} in {path} is not {access}. Name another file.")
    return clear_value(path, SECRET_KEY, values.get(SECRET_KEY, ""))


def create(path: str, lines: list[str]) -> bool:
    """Write a new private file durably. Return False if it exists. Raises EnvFileError."""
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
    except FileExistsError:
        return False
    except OSError as error:
        raise EnvFileError(f"{path} cannot be created: {error.strerror}.") from None
    return True


def put_in_place(draft: str, path: str) -> None:
    """Give a complete file its name. Raises FileExistsError if another process was faster."""
    try:
        os.link(draft, path)
    except OSError:
        if os.path.lexists(path):
            raise FileExistsError(path) from None
        os.rename(draft, path)  # the file system has no hard links
