#!/usr/bin/env python3
"""Run a Python that uses musl, the C library of Alpine and OpenWrt. The arguments are Python's:

    python3 tools/dev/musl.py zs3.py --port=9000

It needs Debian, and the packages musl-tools, make and perl. The first run compiles Python and its
libraries from Debian's source packages, and keeps the result in ~/.cache/zs3-musl. That directory
is outside the clone, so that a fresh clone need not compile them again. Debian's Python is too old
for the full server, so .ci/platforms tests the lone file with it.
"""

import functools
import os
import platform
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Callable
from pathlib import Path

from private_apt import private_apt

ROOT = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "zs3-musl")
PYTHON = ROOT / "bin/python3"
PLATFORM = f"{platform.machine()}-linux-musl"

# musl-gcc names glibc's platform, so Python's build would use glibc's headers. It also lacks the
# kernel's headers, which ROOT/include has as links.
COMPILER = f"""#!/bin/sh
[ "$1" = --print-multiarch ] || [ "$1" = -print-multiarch ] && exec echo {PLATFORM}
exec musl-gcc -fPIC -I{ROOT}/include -L{ROOT}/lib "$@"
"""
STATIC = f"./configure --prefix={ROOT} --disable-shared"
# A source package -> the commands that install it, in the order of their dependencies.
RECIPES = {
    "zlib": f"./configure --prefix={ROOT} --static && make install",
    "libffi": f"{STATIC} --disable-docs --disable-multi-os-directory && make install",
    "openssl": f"./Configure --prefix={ROOT} --libdir=lib -O0 no-shared no-tests no-module"
    " && make install_dev",
    "python3": f"./configure --prefix={ROOT} --build={PLATFORM} --with-openssl={ROOT}"
    " --with-pkg-config=no --disable-test-modules --without-ensurepip --without-static-libpython"
    # As since Python 3.12, because the small build needs extended attributes.
    " CPPFLAGS='-DUSE_XATTRS= -include linux/limits.h'"
    " && make && make install COMPILEALL_OPTS='-x .'"
    # That build succeeds even if it has to leave out a module.
    f" && {PYTHON} -c 'import ctypes, pyexpat, ssl, zlib'",
}


def output_of(*command: str) -> str:
    """Return what a command prints."""
    return subprocess.check_output(command, text=True).strip()


def apt_for_sources(state: Path) -> list[str]:
    """Return an apt-get command for the source packages of this machine's distribution."""
    release = platform.freedesktop_os_release()["VERSION_CODENAME"]
    line = "deb-src $(REPO_URI) $(RELEASE) main"
    lines = output_of("apt-get", "indextargets", "--format", line, f"Release: {release}")
    sources = state / "sources.list"
    sources.write_text(lines.splitlines()[0] + "\n")
    return private_apt(state, {"Dir::Etc::SourceList": str(sources), "Dir::Etc::SourceParts": "-"})


def unpack_source(apt: list[str], package: str, directory: Path) -> Path:
    """Unpack a package's source as its authors released it, and return the source's directory."""
    if package == "python3":
        package = Path("/usr/bin/python3").resolve().name  # such as python3.11
    directory.mkdir()
    subprocess.run([*apt, "source", "--download-only", package], cwd=directory, check=True)
    [archive] = (path for path in directory.glob("*.orig.tar.*") if tarfile.is_tarfile(path))
    subprocess.run(["tar", "--extract", f"--file={archive}"], cwd=directory, check=True)
    [source] = filter(Path.is_dir, directory.iterdir())
    return source


def prepare_compiler() -> Path:
    """Write the compiler's script and the links to the kernel's headers. Return the script."""
    (ROOT / "include").mkdir(parents=True, exist_ok=True)
    for name in ("linux", "asm-generic", f"{output_of('gcc', '--print-multiarch')}/asm"):
        link = ROOT / "include" / Path(name).name
        link.unlink(missing_ok=True)
        link.symlink_to(f"/usr/include/{name}")
    compiler = ROOT / "cc"
    compiler.write_text(COMPILER)
    compiler.chmod(0o755)
    return compiler


def build(package: str) -> None:
    """Compile and install a source package. The compiler's output goes to ROOT/build.log."""
    print(f"Compiling {package}", file=sys.stderr)
    variables = {
        "PATH": "/usr/bin:/bin",
        "CC": str(prepare_compiler()),
        "OPT": "-O1",  # higher levels take much longer to compile
        "MAKEFLAGS": f"-j{os.cpu_count()}",
    }
    with tempfile.TemporaryDirectory() as work, (ROOT / "build.log").open("wb") as log:
        source = unpack_source(apt_for_sources(Path(work)), package, Path(work, package))
        command = ["sh", "-c", RECIPES[package]]
        if subprocess.call(command, cwd=source, env=variables, stdout=log, stderr=log):
            sys.exit(f"{package} could not be compiled: see {log.name}")


def once(name: str, recipe: str, install: Callable[[], None]) -> None:
    """Install something, unless an earlier run has done so with the same recipe."""
    receipt = ROOT / f"{name}.installed"
    if not receipt.exists() or receipt.read_text() != recipe:
        install()
        receipt.write_text(recipe)


def main() -> None:
    """Replace this process by Python for musl."""
    if len(sys.argv) == 1 or not shutil.which("musl-gcc"):
        sys.exit(__doc__)
    for package, recipe in RECIPES.items():
        once(package, recipe, functools.partial(build, package))
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # the build has compiled no bytecode
    os.execv(PYTHON, [str(PYTHON), *sys.argv[1:]])


if __name__ == "__main__":
    main()
