#!/usr/bin/env python3
"""Check tools/console with Prettier and ESLint: python3 tools/dev/lint_console.py [--format]

It needs Node.js and npm. The first run installs the versions that
tools/dev/eslint/package-lock.json pins, in build/eslint."""

import argparse
import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CONSOLE = ROOT / "tools/console"
SETTINGS = ROOT / "tools/dev/eslint"
INSTALLATION = ROOT / "build/eslint"
ESLINT = INSTALLATION / "node_modules/eslint/bin/eslint.js"
PRETTIER = INSTALLATION / "node_modules/prettier/bin/prettier.cjs"


def script_names(console: Path) -> list[str]:
    """Return the scripts in the order of index.html. Raises ValueError unless it names them all."""
    page = (console / "index.html").read_text(encoding="utf-8")
    names: list[str] = re.findall(r'<script src="(.+)"></script>', page)
    files = {path.relative_to(console).as_posix() for path in console.rglob("*.js")}
    if mismatched := files.symmetric_difference(names):
        raise ValueError(f"index.html must name exactly the existing scripts: {min(mismatched)}")
    return names


def install() -> None:
    """Install ESLint and Prettier, unless the pinned versions are already installed."""
    lock = (SETTINGS / "package-lock.json").read_bytes()
    installed_lock = INSTALLATION / "node_modules/installed-lock.json"
    shutil.copytree(SETTINGS, INSTALLATION, dirs_exist_ok=True)
    if installed_lock.exists() and installed_lock.read_bytes() == lock:
        return
    if not (npm := shutil.which("npm")):
        sys.exit("npm is not installed.")
    options = ["--ignore-scripts", "--no-audit", "--no-fund", "--loglevel=error"]
    if subprocess.call([npm, "ci", *options], cwd=INSTALLATION):
        sys.exit("npm could not install ESLint and Prettier.")
    installed_lock.write_bytes(lock)


def run_tool(script: Path, arguments: list[str], directory: Path, text: str = "") -> str:
    """Run ESLint or Prettier with a text as its input, and return its output."""
    command = ["node", str(script), *arguments]
    done = subprocess.run(
        command, input=text, stdout=subprocess.PIPE, encoding="utf-8", cwd=directory, check=False
    )
    if done.returncode not in (0, 1):  # 1 means that there are findings
        sys.exit(f"{script.stem} failed.")
    return done.stdout


def run_prettier(console: Path, option: str) -> list[str]:
    """Run Prettier on all files of the console, and return the lines of its output."""
    arguments = [f"--config={SETTINGS / 'prettier.json'}", option, "**/*.{html,css,js}"]
    return run_tool(PRETTIER, arguments, console).splitlines()


def format_findings(console: Path) -> Iterator[str]:
    """Yield a finding for each file that Prettier would change."""
    for name in run_prettier(console, "--list-different"):
        yield f"{console / name}: not formatted; run tools/dev/lint_console.py --format"


def lint_findings(console: Path) -> Iterator[str]:
    """Yield ESLint's findings. The scripts share their names, so they are checked as one script."""
    lines = []
    places = []  # the file and the line number of each line
    for name in script_names(console):
        text = (console / name).read_text(encoding="utf-8")
        for number, line in enumerate(text.splitlines(), 1):
            lines.append(line)
            places.append(f"{console / name}:{number}")
    arguments = ["--format=json", "--stdin", "--stdin-filename=console.js"]
    [result] = json.loads(run_tool(ESLINT, arguments, INSTALLATION, "\n".join(lines)))
    for finding in result["messages"]:
        rule = finding["ruleId"] or "syntax"
        yield f"{places[finding['line'] - 1]}: {finding['message']} ({rule})"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", nargs="?", type=Path, default=CONSOLE)
    parser.add_argument("--install", action="store_true", help="only install the tools")
    parser.add_argument("--format", action="store_true", help="format the files first")
    options = parser.parse_args()
    install()
    if options.install:
        return 0
    if options.format:
        run_prettier(options.directory, "--write")
    try:
        findings = [*format_findings(options.directory), *lint_findings(options.directory)]
    except (OSError, ValueError) as error:
        sys.exit(str(error))
    for finding in findings:
        print(finding)
    print(f"Prettier and ESLint checked the console. Findings: {len(findings)}")
    return 1 if findings else 0


if __name__ == "__main__":
    sys.exit(main())
