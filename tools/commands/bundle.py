"""Build zs3.pyz: one file with the server, the commands and the extensions.

    zs3 bundle                                   writes zs3.pyz with all extensions
    zs3 bundle --extension=https,mirror          only these, and what they need
    python3 zs3.pyz --extension=https ...        runs like zs3.py

The file needs Python 3.15 or later. It also has bytecode for the version of Python that built it,
which then starts without compiling. The same sources and the same Python give the same bytes.

Exit status: 0 if the file was written, 1 if not, 2 for invalid arguments."""

import argparse
import ast
import io
import os
import re
import subprocess
import sys
import tempfile
import zipapp
import zipfile
from collections.abc import Collection, Iterator
from pathlib import Path

import zs3

from ..program.extensions import BUNDLED_EXTENSIONS
from ..program.option_values import parse_words
from ._command_line.arguments import parse_options

TOOLS = Path(__file__).parent.parent
PACKAGE = "zs3_tools"  # the name of TOOLS in the archive, as in the wheel
CONSOLE_FILES = ("html", "css", "js")
ENTRY_DATE = (1980, 1, 1, 0, 0, 0)  # the earliest date that a ZIP file can have

MAIN = """\
import sys

if sys.version_info < (3, 15):
    sys.exit(
        "zs3: the full server needs Python 3.15, and this is " + sys.version.split()[0] + ". To get"
        " it, run `uv run --no-project --python 3.15 python " + sys.argv[0] + "`"
    )

try:
    import zs3
except ImportError as error:
    sys.exit(f"zs3: {error}")

zs3.command()
"""

type Sources = dict[str, bytes]  # the content of each file, by its name in the archive


def python_files(directory: Path) -> Iterator[Path]:
    """Yield the modules below a directory, without stray files such as ._status.py."""
    for path in sorted(directory.rglob("*.py")):
        if all(part.isidentifier() for part in path.relative_to(directory).with_suffix("").parts):
            yield path


def needed_files(path: Path) -> Iterator[Path]:
    """Yield the files that a module imports relatively, or names as an extension to load."""
    source = path.read_bytes()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ImportFrom) and node.level:
            target = path.parents[node.level - 1].joinpath(*(node.module or "").split("."))
            for module in (target, *(target / alias.name for alias in node.names)):
                yield module.with_suffix(".py")
                yield module.parent / "__init__.py"
    if b"load_extension(" in source:
        for name in re.findall(r'__file__\), "(\w+\.py)"', source.decode()):
            yield path.parent / name


def collect(extensions: Collection[str]) -> Sources:
    """Return the server, the commands, these extensions, and every file that those need."""
    program = Path(zs3.__file__)
    sources = {"__main__.py": MAIN.encode(), "zs3.py": program.read_bytes()}
    wanted = [TOOLS / "__init__.py", TOOLS / "extensions/__init__.py", TOOLS / "zs3-version"]
    wanted += [path for kind in CONSOLE_FILES for path in TOOLS.glob(f"console/**/[!.]*.{kind}")]
    for directory in "server", "program", "commands", "testing":
        wanted += [path for path in python_files(TOOLS / directory) if path != Path(__file__)]
    if program.with_name("zs3_dist.py").exists():
        sources["zs3_dist.py"] = program.with_name("zs3_dist.py").read_bytes()
        wanted += python_files(TOOLS / "cluster")
    wanted += [TOOLS / f"extensions/{name.replace('-', '_')}.py" for name in extensions]
    while wanted:
        path = wanted.pop()
        name = f"{PACKAGE}/{path.relative_to(TOOLS).as_posix()}"
        if name not in sources:
            sources[name] = path.read_bytes()
            wanted += filter(Path.is_file, needed_files(path) if path.suffix == ".py" else ())
    return sources


def bytecode(sources: Sources) -> Sources:
    """Return a .pyc file for each module. Another version of Python compiles the source instead.

    The output of marshal depends on the hash seed, and on the strings that the process already has.
    So a new process does the work.
    """
    with tempfile.TemporaryDirectory() as directory:
        for name, content in sources.items():
            Path(directory, name).parent.mkdir(parents=True, exist_ok=True)
            Path(directory, name).write_bytes(content)
        # -b writes the files where zipimport looks for them, and -d names them in tracebacks.
        options = "-q", "-b", "-d", "zs3.pyz", "-o", "0", "--invalidation-mode=unchecked-hash"
        command = [zs3.PYTHON, "-S", "-X", "utf8", "-m", "compileall", *options, "."]
        subprocess.run(command, cwd=directory, env=os.environ | {"PYTHONHASHSEED": "0"}, check=True)
        compiled = (f"{name}c" for name in sources if name.endswith(".py"))
        return {name: Path(directory, name).read_bytes() for name in compiled}


def archive_of(sources: Sources) -> io.BytesIO:
    """Return a ZIP file that depends on nothing but the sources.

    Given a directory, zipapp would store the files' dates, modes and order.
    """
    files = sources | bytecode(sources)
    for name in sources:
        for parent in Path(name).parents[:-1]:  # without an entry, it is no namespace package
            files[f"{parent.as_posix()}/"] = b""
    result = io.BytesIO()
    with zipfile.ZipFile(result, "w") as archive:
        for name in sorted(files):
            entry = zipfile.ZipInfo(name, ENTRY_DATE)
            entry.create_system = 3  # Unix, even on Windows
            entry.external_attr = (0o755 if name.endswith("/") else 0o644) << 16
            archive.writestr(entry, files[name], zipfile.ZIP_DEFLATED)
    result.seek(0)
    return result


def write_bundle(sources: Sources, output: str) -> None:
    """Replace the output file in one step, since a server may be using it. Raises OSError."""
    temporary = f"{output}.{os.getpid()}.new"
    try:
        zipapp.create_archive(archive_of(sources), temporary, "/usr/bin/env python3")
        os.chmod(temporary, 0o755)
        os.replace(temporary, output)
    finally:
        zs3.discard(temporary)


def main(arguments: list[str]) -> int:
    """Run the command, and return its exit status."""
    parser = argparse.ArgumentParser(
        "zs3 bundle", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--output", metavar="PATH", default="zs3.pyz", help="the file to write (zs3.pyz)"
    )
    parser.add_argument("--extension", metavar="NAME,...", help="the extensions to include (all)")
    options = parse_options(parser, arguments)
    extensions = list(BUNDLED_EXTENSIONS)
    if options.extension is not None:
        extensions = [name.replace("_", "-") for name in parse_words(options.extension)]
    for name in extensions:
        if name not in BUNDLED_EXTENSIONS:
            parser.error(f"there is no extension {name!r}: use {', '.join(BUNDLED_EXTENSIONS)}")
    if __file__.endswith(".pyc"):
        print("zs3 bundle: this installation has only bytecode. Use a clone.", file=sys.stderr)
        return 1
    output = zs3.parse_path(options.output)
    try:
        write_bundle(collect(extensions), output)
    except (OSError, subprocess.CalledProcessError) as error:
        print(f"zs3 bundle: cannot build {output}: {error}", file=sys.stderr)
        return 1
    print(f"Wrote {output} ({os.path.getsize(output) // zs3.KiB} KiB).")
    return 0
