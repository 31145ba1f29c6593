"""Parse the arguments of a command."""

import argparse
import re

from zs3 import joined_option


def new_parser(
    command: str, description: str | None, usage: str | None = None
) -> argparse.ArgumentParser:
    """Return a parser that keeps the description's layout, and rejects abbreviated options."""
    layout = argparse.RawDescriptionHelpFormatter
    return argparse.ArgumentParser(
        command, usage, description, formatter_class=layout, allow_abbrev=False
    )


def name_of(argument: str) -> str:
    """Return an unknown argument without its value, which may be a secret."""
    return str(re.findall(r"--[\w-]*|-.?|[^=:]*", argument)[0])


def check_separate(parser: argparse.ArgumentParser, arguments: list[str]) -> None:
    """Exit if an option and its value are one argument, which argparse would take for a path."""
    for argument in arguments:
        if found := re.match(r"\s*(--?[A-Za-z][\w-]*) ", argument):
            parser.error(f"{found[1]} and its value must be separate arguments")
        if (option := joined_option(argument)) and option in parser.format_help():
            parser.error(f"a path and {option} must be separate arguments")


def parse_options(parser: argparse.ArgumentParser, arguments: list[str]) -> argparse.Namespace:
    """Like parser.parse_args(), but print only the name of a mistyped option."""
    check_separate(parser, arguments)
    options, unknown = parser.parse_known_args(arguments)
    if unknown:
        parser.error(f"unrecognized argument: {name_of(unknown[0])}")
    return options
