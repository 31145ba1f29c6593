"""Run apt-get with lists of its own, so that the machine's packages and lists stay as they are."""

import subprocess
from collections.abc import Mapping
from pathlib import Path


def private_apt(state: Path, settings: Mapping[str, str]) -> list[str]:
    """Download the lists into a directory, and return the apt-get command that uses them."""
    for name in ("lists/partial", "archives/partial"):
        (state / name).mkdir(parents=True)
    (state / "status").touch()
    settings = {
        "Dir::State::status": f"{state}/status",
        "Dir::State::Lists": f"{state}/lists",
        "Dir::Cache": str(state),
        **settings,
    }
    apt = ["apt-get", "-qq", *(f"--option={name}={text}" for name, text in settings.items())]
    subprocess.run([*apt, "update"], check=True)
    return apt
