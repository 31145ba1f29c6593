"""Read the files of earlier releases from the git history.

A test that needs a commit is skipped where the history is missing, as in a shallow clone."""

from __future__ import annotations

import functools
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest

from support.servers import HERE


class Extensions(NamedTuple):
    """The commit of a release, and the extensions that it has."""

    commit: str
    names: tuple[str, ...]


SINCE_1_4 = ("events", "object_lock", "temporary_keys", "usage")
SINCE_1_6 = (*SINCE_1_4, "https", "metrics", "mirror", "watch")

# Add a row after each release.
EXTENSIONS = {
    "1.4.0": Extensions("4f490e7", SINCE_1_4),
    "1.5.0": Extensions("31eeaca", SINCE_1_4),
    "1.6.0": Extensions("ffdd06f", SINCE_1_6),
    "1.6.1": Extensions("c21fbaf", SINCE_1_6),
    "1.7.0": Extensions("9775a87", (*SINCE_1_6, "aws")),
    "1.8.0": Extensions("bd2a573", (*SINCE_1_6, "aws", "cluster_tls")),
    "1.9.0": Extensions("68c0822", (*SINCE_1_6, "aws", "cluster_tls")),
}


@functools.cache
def git(*arguments: str) -> bytes:
    """Return the output of a git command that reads the history. Skips the test if it fails."""
    command = ["git", "-C", str(HERE), *arguments]
    try:
        return subprocess.run(command, capture_output=True, check=True).stdout
    except FileNotFoundError:
        pytest.skip("git is not installed")
    except subprocess.CalledProcessError as error:
        pytest.skip(f"needs the history for {arguments[-1]}: {error.stderr.decode()}")


def released(name: str, commit: str) -> bytes:
    """Return a file of a release."""
    return git("show", f"{commit}:{name}")


def copy_extensions(version: str, directory: Path) -> Path:
    """Write the extension files of a release into a directory, and return the directory."""
    commit = EXTENSIONS[version].commit
    for name in git("ls-tree", "-r", "--name-only", f"{commit}:tools/extensions").decode().split():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(released(f"tools/extensions/{name}", commit))
    return directory
