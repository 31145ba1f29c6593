"""Parses the options that name nodes."""

from typing import Any

from zs3_dist import Shape, checker


def option(name: str, text: str, shape: Shape, form: str) -> Any:
    """Return the value of the option --`name`, or exit if `text` does not match `shape`.

    `form` tells the user what is expected, such as "HOST:PORT"."""
    try:
        return checker(shape)(text)
    except ValueError:
        raise SystemExit(f"zs3: --{name} takes {form}, not {text}") from None
