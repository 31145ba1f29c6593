"""Finds and runs the commands in tools/commands."""

from __future__ import annotations

import contextlib
import importlib
import os
import re
import sys

from zs3 import sorted_names

from .extensions import (
    BUNDLE_ADVICE,
    archived,
    bundled_directories,
    compile_once,
    package_for,
    read_source,
)

BUNDLED_COMMANDS = (
    "backup", "bundle", "convert", "import-minio", "restore", "restore-backup", "run", "server",
    "status", "users", "verify",
)  # fmt: skip


def command_files() -> dict[str, str]:
    """Return the path of each command by its name: import_minio.py is `zs3 import-minio`."""
    paths: dict[str, str] = {}
    for directory in bundled_directories("commands"):
        index = archived(f"{directory}/index.txt") or b""  # an archive has no directories to list
        for entry in sorted_names(directory) or index.decode().split():
            file = entry.removesuffix("c")  # see installed_file
            if re.fullmatch(r"[^\W_][\w-]*\.py", file):
                name = file.removesuffix(".py").replace("_", "-")
                paths.setdefault(name, os.path.join(directory, file))
    return paths


def docstring_of(path: str) -> str:
    """Return a file's docstring, without running the file."""
    code = compile_once(read_source(path), path)
    return str(code.co_consts[0]).strip() if "__doc__" in code.co_names else ""


def find_commands() -> dict[str, tuple[str, str]]:
    """Return each command's path and the first line of its docstring, by name, for --help."""
    commands = {}
    for name, path in command_files().items():
        with contextlib.suppress(OSError, SyntaxError, ValueError):  # it is not a Python file
            docstring = docstring_of(path)
            commands[name] = path, docstring.partition("\n")[0]
    return commands


def run_command(name: str, arguments: list[str]) -> int | None:
    """Run a file of tools/commands. Return its exit status, or None if there is no such command."""
    if path := command_files().get(name):
        file = os.path.basename(path).removesuffix(".py")
        try:
            module = importlib.import_module(f"{package_for(path)}.{file}")
            if hasattr(module, "main"):  # otherwise, it is a library of the user's own command
                return int(module.main(arguments))
        except KeyboardInterrupt:
            return 130  # as a shell reports Ctrl+C
        except BrokenPipeError:
            return 141  # as a shell reports output to a closed pipe, for example after `| head`
    if name in BUNDLED_COMMANDS:
        print(f"zs3: the command {name} was not found. {BUNDLE_ADVICE}", file=sys.stderr)
        return 2
    return None
