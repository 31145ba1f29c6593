"""Read zs3's own options before the server does, and without loading an extension."""

import argparse
from collections.abc import Collection

import zs3

from ...program.extensions import BUNDLED_EXTENSIONS
from ...program.options import ALIASES, BUILT_IN_OPTIONS, read_option

# An option of a bundled extension -> whether it takes a value. The options that are only in
# BUNDLED_EXTENSIONS all take a value.
EXTENSION_OPTIONS = {
    "mirror-configuration": False,
    "mirror-max-rate": True,
    "mirror-overwrite": False,
}

type Given = dict[str, list[str]]  # an option's name -> its text, each time that it was given


def known_options() -> dict[str, bool]:
    """Return whether each option of the server and of the bundled extensions takes a value."""
    known = {name: bool(option.metavar) for name, option in BUILT_IN_OPTIONS.items()}
    for _, names in BUNDLED_EXTENSIONS.values():
        known |= dict.fromkeys(names, True)
    return known | EXTENSION_OPTIONS


def split_own_options(
    arguments: list[str], reserved: Collection[str] = ()
) -> tuple[Given, list[str]]:
    """Return zs3's options, and the other arguments, which include the `reserved` spellings.

    Raises ValueError."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
    for name, takes_value in known_options().items():
        aliases = [alias for alias in ALIASES.get(name, ()) if alias not in reserved]
        if takes_value:
            parser.add_argument(f"--{name}", *aliases, dest=name, action="append")
        else:
            parser.add_argument(f"--{name}", *aliases, dest=name, action="append_const", const="1")
    try:
        options, others = parser.parse_known_args(arguments)
    except argparse.ArgumentError as error:
        raise ValueError(zs3.without_secrets(str(error))) from None
    return {name: texts for name, texts in vars(options).items() if texts}, others


def check_values(given: Given) -> None:
    """Raise ValueError now for a value that the server would reject only after a long import."""
    for name, texts in given.items():
        if name in BUILT_IN_OPTIONS:
            read_option(name, texts[-1], warn=str)  # the server prints the warnings


def add_translated(given: Given, name: str, text: str, source: str) -> None:
    """Add the option that the argument `source` stands for. Raises ValueError for a conflict."""
    if given.setdefault(name, [text])[-1] != text:
        raise ValueError(f"{source} conflicts with --{name}: use only one of them")


def as_flags(given: Given) -> list[str]:
    """Return the arguments that pass these options to the server."""
    takes_value = known_options()
    return [
        f"--{name}={text}" if takes_value[name] else f"--{name}"
        for name, texts in given.items()
        for text in texts
    ]
