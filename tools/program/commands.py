"""Finds and runs the commands in tools/commands."""

import contextlib
import importlib
import os
import pkgutil
import sys

from .extensions import BUNDLE_ADVICE, TOOLS, code_of

BUNDLED_COMMANDS = (
    "backup", "bundle", "convert", "import-minio", "nodes", "quota", "restore", "restore-backup",
    "run", "server", "status", "usage", "users", "verify",
)  # fmt: skip


def command_modules() -> dict[str, str]:
    """Return the module of each command by its name: import_minio is `zs3 import-minio`."""
    found = pkgutil.iter_modules([os.path.join(TOOLS, "commands")])
    names = sorted(each.name for each in found if not (each.ispkg or each.name.startswith("_")))
    return {name.replace("_", "-"): name for name in names}


def command_summaries() -> dict[str, str]:
    """Return the first line of each command's docstring, for --help, without running the files."""
    summaries = {}
    for name, module in command_modules().items():
        with contextlib.suppress(OSError, SyntaxError, ValueError):  # it is not a Python file
            code = code_of(os.path.join(TOOLS, "commands", f"{module}.py"))
            docstring = code.co_consts[0] if "__doc__" in code.co_names else ""
            summaries[name] = docstring.strip().partition("\n")[0]
    return summaries


def run_command(name: str, arguments: list[str]) -> int | None:
    """Run a file of tools/commands. Return its exit status, or None if there is no such command."""
    if file := command_modules().get(name):
        try:
            module = importlib.import_module(f"zs3_tools.commands.{file}")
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
