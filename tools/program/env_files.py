"""Read environment files: MinIO's configuration, and the settings of an application."""

import re
from typing import NamedTuple

import zs3

ASSIGNMENT = re.compile(r"(?:export\s+)?([\w.-]+)\s*=(.*)")


class EnvFile(NamedTuple):
    """The content of an environment file."""

    values: dict[str, str]  # as they are written, with any quotes; the last line of a name counts
    other_lines: list[int]  # the numbers of the lines that are neither NAME=VALUE nor a comment


def read_env_file(path: str) -> EnvFile:
    """Read a file in UTF-8 or UTF-16. Raises OSError or ValueError."""
    found = EnvFile({}, [])
    for number, line in zs3.read_numbered_lines(path, may_be_password=False).items():
        if assignment := ASSIGNMENT.fullmatch(line):
            found.values[assignment[1]] = assignment[2]
        else:
            found.other_lines.append(number)
    return found
