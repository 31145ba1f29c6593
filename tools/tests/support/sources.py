"""Copy parts of this checkout, while other tests are running from it."""

import shutil
from pathlib import Path

from support.servers import HERE


def copy_sources(destination: Path, *names: str, below: str = "") -> None:
    """Copy files and directories with their dates, so that their bytecode stays valid."""
    unfinished = shutil.ignore_patterns("*.pyc.*")  # bytecode that another test is still writing
    for name in names:
        source = HERE / below / name
        (destination / name).parent.mkdir(parents=True, exist_ok=True)
        if source.is_dir():
            shutil.copytree(source, destination / name, ignore=unfinished, dirs_exist_ok=True)
        else:
            shutil.copy2(source, destination / name)
