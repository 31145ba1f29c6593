"""The file of `zs3 users add --env-file`: an application's settings, as NAME=VALUE lines."""

from __future__ import annotations

import os
import re
import shlex
import tempfile

import zs3

ACCESS_KEY = "AWS_ACCESS_KEY_ID"
SECRET_KEY = "AWS_SECRET_ACCESS_KEY"
MAX_FILE_BYTES = 2**20
# Any line that some program would take for one of the two variables.
MENTION = re.compile(rf"[\s\ufeff]*(?:export\s+)?({ACCESS_KEY}|{SECRET_KEY})\b")
# What sh, Docker, systemd and dotenv libraries disagree about -> its name in the error message.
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
        return content.decode("utf-8")
    except FileNotFoundError:
        if os.path.islink(path):
            raise EnvFileError(f"{path} is a symbolic link to a missing file.") from None
        return None
    except OSError as error:
        raise EnvFileError(f"{path} cannot be read: {error.strerror}.") from None
    except UnicodeError:
        raise EnvFileError(f"{path} must be text in UTF-8.") from None


def ambiguities_in(line: str) -> list[str]:
    """Return the names of whatever would make programs read a line differently."""
    found = []
    for pattern, name in AMBIGUITIES.items():
        line, count = re.subn(pattern, "", line)
        if count:
            found.append(name)
    return found


def is_unfinished(lines: list[str]) -> bool:
    """Return whether sh or systemd would take the next line for the rest of these lines."""
    try:
        shlex.split("\n".join(lines), comments=True)
    except ValueError:  # a quote is open
        return True
    return any(line.endswith("\\") for line in lines[-1:])


def read_secret(path: str, access: str) -> str | None:
    """Return an access key's secret key, or None if the file is missing. Raises EnvFileError."""
    text = read_text(path)
    if text is None:
        return None
    values = {}
    lines = text.replace(os.linesep, "\n").split("\n")
    for number, line in enumerate(lines, 1):
        if not (mention := MENTION.match(line)):
            continue
        name = mention[1]
        assignment = line.lstrip(" \t")
        causes = ambiguities_in(assignment)
        if causes or not assignment.startswith(f"{name}="):
            raise EnvFileError(
                f"Shells, Docker, systemd and dotenv libraries would disagree about line {number}"
                f" of {path}, because it has {' and '.join(causes) or 'no = after the name'}. Write"
                f" only {name}=VALUE on that line. A value of letters and digits always works."
            )
        if is_unfinished(lines[: number - 1]):
            raise EnvFileError(
                f"sh or systemd could miss line {number} of {path}, because an earlier line has an"
                f" open quote or ends with a backslash. Move {name} to the top."
            )
        values[name] = assignment.partition("=")[2]  # the last line counts, for every program
    for name in (ACCESS_KEY, SECRET_KEY):
        if not values.get(name):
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
