#!/usr/bin/env python3
"""Copy the web console from tools/console into zs3.py: python3 tools/dev/embed_console.py

zs3.py must work alone, so its last section contains the whole console as one HTML document. This
script rewrites that section, and nothing else. It replaces the stylesheet link and the script tags
of index.html with the contents of their files."""

from __future__ import annotations

import argparse
import re
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CONSOLE = ROOT / "tools/console"

BANNER = "\n# ===== Web console page =====\n"
SECTION = '''\
# The HTML, CSS and JavaScript of the web console. Don't edit this copy: edit the files in
# tools/console, and run tools/dev/embed_console.py. S3_CLIENT signs and sends requests, and PAGE
# adds the user interface. Skip it unless you want to read those: no server logic follows.
# Uses: Web console.

S3_CLIENT = r"""
"use strict";
{client}"""

PAGE = (
    r"""{before_scripts}<script>"""
    + S3_CLIENT
    + r"""{interface}</script>
{after_scripts}"""
)
WEB_PAGE = console_response(PAGE)
'''
STYLESHEET_TAG = re.compile(r' *<link rel="stylesheet" href="(.+)" />')
SCRIPT_TAG = re.compile(r' *<script src="(.+)"></script>\n')
SCRIPT_TAGS = re.compile(f"(?:{SCRIPT_TAG.pattern})+")


def read(path: Path, forbidden: str = '"""|</script|</style|<!--') -> str:
    """Return a file's text. Raises ValueError if it would end its Python string or HTML element."""
    text = path.read_text(encoding="utf-8")
    if found := re.search(forbidden, text, re.IGNORECASE):
        raise ValueError(f"{path} contains {found[0]}, which cannot be embedded in zs3.py.")
    return text


def script_names(console: Path) -> list[str]:
    """Return the scripts in the order of index.html. Raises ValueError unless it names them all."""
    names: list[str] = SCRIPT_TAG.findall((console / "index.html").read_text(encoding="utf-8"))
    files = {path.relative_to(console).as_posix() for path in console.rglob("*.js")}
    if mismatched := files.symmetric_difference(names):
        raise ValueError(f"index.html must name exactly the existing scripts: {min(mismatched)}")
    return names


def joined_scripts(console: Path, names: list[str]) -> str:
    """Return the text of some scripts, each under a line with its name."""
    return "".join(f"\n// ---- {name} ----\n{read(console / name)}" for name in names)


def section(console: Path) -> str:
    """Return the text of the section, after its banner."""
    names = script_names(console)
    html = read(console / "index.html", forbidden='"""')
    html = STYLESHEET_TAG.sub(lambda tag: f"<style>\n{read(console / tag[1])}</style>", html)
    before_scripts, _, after_scripts = SCRIPT_TAGS.split(html)
    return SECTION.format(
        client=joined_scripts(console, [name for name in names if name.startswith("s3/")]),
        interface=joined_scripts(console, [name for name in names if not name.startswith("s3/")]),
        before_scripts=before_scripts,
        after_scripts=after_scripts,
    )


def with_console(source: str, console: Path = CONSOLE) -> str:
    """Return the text of zs3.py with a current copy of the console. Raises ValueError."""
    code, banner, old_section = source.partition(BANNER)
    if not banner or not old_section.endswith("\nWEB_PAGE = console_response(PAGE)\n"):
        raise ValueError('zs3.py must end with the section "Web console page".')
    return code + banner + section(console)


def main() -> int:
    argparse.ArgumentParser(description=__doc__).parse_args()
    path = ROOT / "zs3.py"
    source = path.read_text(encoding="utf-8")
    try:
        updated = with_console(source)
    except ValueError as error:
        sys.exit(str(error))
    if updated == source:
        print("zs3.py already has the current console.")
    else:
        path.write_text(updated, encoding="utf-8", newline="\n")
        print("Copied the console into zs3.py.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
