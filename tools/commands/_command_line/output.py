"""What a command prints: its result on standard output, and its messages on standard error."""

import json
import sys
from collections.abc import Iterable

from ...server.formatting import printable


def tell(text: str) -> None:
    """Print a message for the operator."""
    print(printable(text), file=sys.stderr)


def print_result(result: object, lines: Iterable[str], as_json: bool) -> None:
    """Print a result as JSON, or else its lines."""
    for line in [json.dumps(result, indent=2)] if as_json else map(printable, lines):
        print(line)
