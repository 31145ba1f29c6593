"""Read the files of earlier releases from the git history."""

from __future__ import annotations

import subprocess

import pytest

from support.servers import HERE


def released(name: str, commit: str) -> bytes:
    """A file of a release."""
    command = ["git", "-C", str(HERE), "show", f"{commit}:{name}"]
    shown = subprocess.run(command, capture_output=True, check=False)
    if shown.returncode:
        pytest.skip(f"needs the commit {commit}: {shown.stderr.decode()}")
    return shown.stdout
