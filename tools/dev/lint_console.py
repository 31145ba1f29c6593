#!/usr/bin/env python3
"""Lint the JavaScript of the web console with ESLint: python3 tools/dev/lint_console.py

The script is part of the string PAGE in zs3.py, so findings are reported with the line numbers of
zs3.py. It needs Node.js and npm. The first run installs the versions that
tools/dev/eslint/package-lock.json pins, in build/eslint."""

from __future__ import annotations

import argparse
import ast
import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SETTINGS = ROOT / "tools/dev/eslint"
INSTALLATION = ROOT / "build/eslint"
ESLINT = INSTALLATION / "node_modules/eslint/bin/eslint.js"


def install() -> None:
    """Install ESLint, unless the pinned versions are already installed."""
    lock = (SETTINGS / "package-lock.json").read_bytes()
    installed_lock = INSTALLATION / "node_modules/installed-lock.json"
    shutil.copytree(SETTINGS, INSTALLATION, dirs_exist_ok=True)
    if installed_lock.exists() and installed_lock.read_bytes() == lock:
        return
    if not (npm := shutil.which("npm")):
        sys.exit("npm is not installed.")
    options = ["--ignore-scripts", "--no-audit", "--no-fund", "--loglevel=error"]
    if subprocess.call([npm, "ci", *options], cwd=INSTALLATION):
        sys.exit("npm could not install ESLint.")
    installed_lock.write_bytes(lock)


def literals(node: ast.expr, constants: Mapping[str, ast.expr]) -> Iterator[tuple[str, int]]:
    """Yield each string literal of a sum of strings, with the line on which it starts."""
    match node:
        case ast.Constant(value=str(text)):
            yield text, node.lineno
        case ast.Name(id=name):
            yield from literals(constants[name], constants)
        case ast.BinOp(op=ast.Add()):
            yield from literals(node.left, constants)
            yield from literals(node.right, constants)
        case _:
            sys.exit(f"Line {node.lineno}: PAGE must be a sum of string literals and constants.")


def scripts(source: str) -> Iterator[tuple[str, list[int]]]:
    """Yield each script of PAGE, with the line in `source` of each of its lines."""
    constants = {
        ast.unparse(statement.targets[0]): statement.value
        for statement in ast.parse(source).body
        if isinstance(statement, ast.Assign)
    }
    page = ""
    source_lines: list[int] = []  # one for each line of the page
    for text, first_line in literals(constants["PAGE"], constants):
        page += text
        # The last line of the previous literal continues in this literal.
        source_lines[-1:] = range(first_line, first_line + text.count("\n") + 1)
    for script in re.finditer(r"<script>(.*?)</script>", page, re.DOTALL):
        yield script[1], source_lines[page.count("\n", 0, script.start(1)) :]


def lint(script: str, source_lines: list[int]) -> Iterator[tuple[int, str]]:
    """Yield the source line and the message of each finding in a script."""
    command = ["node", str(ESLINT), "--format=json", "--stdin", "--stdin-filename=console.js"]
    done = subprocess.run(
        command, input=script.encode(), stdout=subprocess.PIPE, cwd=INSTALLATION, check=False
    )
    if done.returncode not in (0, 1):  # 1 means that there are findings
        sys.exit("ESLint failed.")
    for finding in json.loads(done.stdout)[0]["messages"]:
        rule = finding["ruleId"] or "syntax"
        yield source_lines[finding["line"] - 1], f"{finding['message']} ({rule})"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("file", nargs="?", type=Path, default=ROOT / "zs3.py")
    parser.add_argument("--install", action="store_true", help="only install ESLint")
    options = parser.parse_args()
    install()
    if options.install:
        return 0
    found = list(scripts(options.file.read_text(encoding="utf-8")))
    if not found:
        sys.exit(f"{options.file}: PAGE has no script.")
    findings = [finding for script, lines in found for finding in lint(script, lines)]
    for line, message in findings:
        print(f"{options.file}:{line}: {message}")
    checked = sum(script.count("\n") for script, _ in found)
    print(f"ESLint checked {checked} lines of JavaScript. Findings: {len(findings)}")
    return 1 if findings else 0


if __name__ == "__main__":
    sys.exit(main())
