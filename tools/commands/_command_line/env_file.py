"""The file of `zs3 users --env-file`: an application's settings, as NAME=VALUE lines."""

import contextlib
import functools
import json
import os
import re
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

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


def content_of(lines: list[str]) -> bytes:
    """Return the content of a new file."""
    return "".join(f"{line}\n" for line in lines).encode()


@contextlib.contextmanager
def drafted(directory: str, content: bytes) -> Iterator[str]:
    """Yield the path of a flushed private file, for the block to rename. Raises OSError."""
    descriptor, draft = tempfile.mkstemp(prefix=".zs3-", dir=directory)  # has the mode 0600
    try:
        with open(descriptor, "wb") as file:
            file.write(content)
            file.flush()
            zs3.sync(file.fileno())
        yield draft
    finally:
        zs3.discard(draft)
    zs3.sync(directory)


def create(path: str, lines: list[str]) -> bool:
    """Write a new private file durably. Return False if it exists. Raises EnvFileError."""
    try:
        with drafted(os.path.dirname(os.path.abspath(path)), content_of(lines)) as draft:
            put_in_place(draft, path)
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


# --- Rotating ---


def with_new_secret(path: str, old: str, new: str) -> bytes:
    """Return a file's content with another secret key. Its other bytes stay as they are."""
    content = Path(path).read_bytes()
    encoding = json.detect_encoding(content)
    text = content.decode(encoding, "surrogateescape")
    assignment = rf"(?m)^(\W*(?:export\s+)?{SECRET_KEY}\s*=\s*['\"]?){re.escape(old)}"
    text, count = re.subn(assignment, rf"\g<1>{new}", text)
    if not count:
        raise EnvFileError(f"The line with {SECRET_KEY} in {path} has invisible characters.")
    if old in text:
        warn_once(f"{path} has the old secret key in another line too. Replace it there.")
    return text.encode(encoding, "surrogateescape")


@contextlib.contextmanager
def taking_turns(directory: str) -> Iterator[None]:
    """Wait for other rotations, or the last file could have a secret key that was replaced."""
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):  # Windows and NFS lock no directories
            descriptor = os.open(directory, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            zs3.fcntl.flock(descriptor, zs3.fcntl.LOCK_EX)
        yield


@contextlib.contextmanager
def rotating(path: str, access: str, secret: str, lines: list[str]) -> Iterator[None]:
    """Give a file a new secret key if the block succeeds. A missing file gets `lines`.

    Nearly everything that can fail with the file does so before the block. Raises EnvFileError."""
    real = os.path.realpath(path)  # a symbolic link stays
    advice = "Nothing was changed."
    try:
        with taking_turns(os.path.dirname(real)):
            old = read_secret(path, access)
            content = with_new_secret(path, old, secret) if old else content_of(lines)
            with drafted(os.path.dirname(real), content) as draft:
                if old:
                    copy_permissions(real, draft)
                yield
                advice = f"{access} has a new secret key. Repeat the command, without --env-file."
                os.replace(draft, real)
    except OSError as error:
        raise EnvFileError(f"{path} cannot be written: {error.strerror}. {advice}") from None


def copy_permissions(source: str, target: str) -> None:
    """Let the application that reads one file read the other. Raises OSError."""
    old = os.stat(source)
    new = os.stat(target)
    if (old.st_uid, old.st_gid) != (new.st_uid, new.st_gid):
        os.chown(target, old.st_uid, old.st_gid)
    shutil.copystat(source, target)  # the mode and any ACL
    os.utime(target)
