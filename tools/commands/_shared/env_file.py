"""The file of `zs3 users add --env-file`: an application's settings, as NAME=VALUE lines."""

from __future__ import annotations

import functools
import os
import re
import sys
import tempfile

import zs3

from ..._shared.formatting import printable

ACCESS_KEY = "AWS_ACCESS_KEY_ID"
SECRET_KEY = "AWS_SECRET_ACCESS_KEY"
MAX_FILE_BYTES = 2**20
# Any line with which some program would set one of the two variables.
ASSIGNMENT = re.compile(rf"[\s\ufeff]*(?:export\s+)?({ACCESS_KEY}|{SECRET_KEY})\s*=")
# What may follow the =. An escape, a variable or a final semicolon would leave the value unclear.
CLEAR_VALUE = re.compile(
    r"""(?: \s* '([^']*)' ;?
          | \s* "([^"$`\\]*)" ;?
          | (?!\s+\#) \s* ([^\s'"$`\\]+) (?<!;)
        )? (?:\s+\#.*)? \s*""",
    re.VERBOSE,
)
NOT_UTF_8 = re.compile("[\udc80-\udcff]")  # see the error handler surrogateescape
# What sh, Docker, systemd and dotenv libraries disagree about -> its name in a message.
# Each is removed from the line before the next is looked for.
AMBIGUITIES = {
    "^\ufeff": "a byte order mark",
    r"^export\s+": "the word export",  # Docker rejects it, and systemd skips the line
    r"\r$": "a Windows line ending",  # sh keeps the carriage return
    r"\s+#.*": "a comment",  # Docker and systemd keep it
    r"\s": "a space",
    "['\"]": "quotes",  # Docker keeps them
    ";": "a semicolon",
    r"[$`\\#&|<>()]": "one of the characters $ ` \\ # & | < > ( )",
    "(?<=[=:])~": "a ~ that a shell would expand",
}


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
        return content.decode("utf-8", "surrogateescape")  # other variables can have any encoding
    except FileNotFoundError:
        if os.path.islink(path):
            raise EnvFileError(f"{path} is a symbolic link to a missing file.") from None
        return None
    except OSError as error:
        raise EnvFileError(f"{path} cannot be read: {error.strerror}.") from None


def ambiguities_in(line: str) -> list[str]:
    """Return the names of whatever would make programs read a line differently."""
    found = []
    for pattern, name in AMBIGUITIES.items():
        line, count = re.subn(pattern, "", line)
        if count:
            found.append(name)
    return found


@functools.cache  # the command reads its file twice
def warn_once(text: str) -> None:
    print(f"WARNING: {printable(text)}", file=sys.stderr)


def read_value(path: str, text: str, name: str) -> str:
    """Return a variable's value, and warn if a program would misread it. Raises EnvFileError."""
    lines = text.replace(os.linesep, "\n").split("\n")
    for number, line in reversed([*enumerate(lines, 1)]):  # the last line counts, for every program
        if (assignment := ASSIGNMENT.match(line)) and assignment[1] == name:
            causes = " and ".join(ambiguities_in(line.lstrip(" \t")))
            doubt = (
                f"Shells, Docker, systemd and dotenv libraries would disagree about line {number}"
                f" of {path}, because it has {causes}. They all understand {name}=VALUE, with a"
                " value of letters and digits."
            )
            if not (value := CLEAR_VALUE.fullmatch(line, assignment.end())):
                raise EnvFileError(f"The value of {name} is unclear. {doubt}")
            if causes:
                warn_once(doubt)
            return "".join(value.groups(""))
    return ""


def read_secret(path: str, access: str) -> str | None:
    """Return an access key's secret key, or None if the file is missing. Raises EnvFileError."""
    text = read_text(path)
    if text is None:
        return None
    values = {name: read_value(path, text, name) for name in (ACCESS_KEY, SECRET_KEY)}
    for name, value in values.items():
        if NOT_UTF_8.search(value or text):  # in UTF-16, no variable is found
            raise EnvFileError(f"{path} must be text in UTF-8.")
        if not value:
            raise EnvFileError(f"{path} does not set {name}. Add that line, or name a new file.")
    if values[ACCESS_KEY] != access:
        raise EnvFileError(f"{ACCESS_KEY} in {path} is not {access}. Name another file.")
    return values[SECRET_KEY]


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
