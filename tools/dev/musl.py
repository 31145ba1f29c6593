#!/usr/bin/env python3
"""Run a Python that uses musl, the C library of Alpine and OpenWrt. The arguments are Python's:

    python3 tools/dev/musl.py zs3.py --port=9000
    python3 tools/dev/musl.py -m pytest test_zs3.py

It needs Debian, pip, and the packages musl-tools, make, perl and tcl. The first run compiles Python
and its libraries from Debian's source packages, and keeps the result in ~/.cache/zs3-musl. That
directory is outside the clone, so that a fresh clone need not compile them again.
"""

from __future__ import annotations

import os
import platform
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from private_apt import private_apt

ROOT = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "zs3-musl")
PYTHON = ROOT / "bin/python3"
FINISHED = ROOT / "recipes"  # holds the recipes of a complete build
PACKAGES = ["blake3", "boto3", "hypothesis", "pytest", "pytest-timeout"]

# Python's configure script rejects a compiler that names glibc's platform. musl-gcc also lacks the
# kernel's headers, which ROOT/include has as links.
COMPILER = f"""#!/bin/sh
[ "$1" = --print-multiarch ] && exit
exec musl-gcc -fPIC -I{ROOT}/include -L{ROOT}/lib "$@"
"""
STATIC = f"./configure --prefix={ROOT} --disable-shared"
# A source package -> the commands that install it, in the order of their dependencies.
RECIPES = {
    "zlib": f"./configure --prefix={ROOT} --static && make install",
    "libffi": f"{STATIC} --disable-docs --disable-multi-os-directory && make install",
    "openssl": f"./Configure --prefix={ROOT} --libdir=lib -O0 no-shared no-tests no-module"
    " && make install_dev",
    "sqlite3": f"{STATIC} --disable-tcl && make sqlite3.c && $CC -c sqlite3.c"
    f" && ar rc {ROOT}/lib/libsqlite3.a sqlite3.o && cp sqlite3.h {ROOT}/include",
    "python3": f"./configure --prefix={ROOT} --with-openssl={ROOT} --with-pkg-config=no"
    " --disable-test-modules --without-ensurepip --without-static-libpython"
    " && make && make install COMPILEALL_OPTS='-x .'",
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
    (ROOT / "include").mkdir(parents=True)
    for name in ("linux", "asm-generic", f"{output_of('gcc', '--print-multiarch')}/asm"):
        (ROOT / "include" / Path(name).name).symlink_to(f"/usr/include/{name}")
    compiler = ROOT / "cc"
    compiler.write_text(COMPILER)
    compiler.chmod(0o755)
    return compiler


def install_packages() -> None:
    """Install the packages of the core tests, as wheels for musl."""
    ask = [str(PYTHON), "-c"]
    version = output_of(*ask, "import platform; print(platform.python_version())")
    target = output_of(*ask, "import site; print(site.getsitepackages()[0])")
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
    wheels = [f"--platform=musllinux_1_{minor}_{platform.machine()}" for minor in (1, 2)]
    wheels += ["--only-binary=:all:", f"--python-version={version}"]
    subprocess.run([*pip, "--no-compile", f"--target={target}", *wheels, *PACKAGES], check=True)


def set_up() -> None:
    """Compile and install everything. The compiler's output goes to ROOT/build.log."""
    shutil.rmtree(ROOT, ignore_errors=True)
    variables = {
        "PATH": "/usr/bin:/bin",
        "CC": str(prepare_compiler()),
        "OPT": "-O1 -DNDEBUG",  # higher levels take much longer to compile
        "MAKEFLAGS": f"-j{os.cpu_count()}",
    }
    with tempfile.TemporaryDirectory() as work, (ROOT / "build.log").open("wb") as log:
        apt = apt_for_sources(Path(work))
        for package, recipe in RECIPES.items():
            print(f"Compiling {package}", file=sys.stderr)
            source = unpack_source(apt, package, Path(work, package))
            if subprocess.call(
                recipe, shell=True, cwd=source, env=variables, stdout=log, stderr=log
            ):
                sys.exit(f"{package} could not be compiled: see {log.name}")
    # Python's build succeeds even if it has to leave out a module.
    subprocess.run([PYTHON, "-c", "import ctypes, pyexpat, sqlite3, ssl, zlib"], check=True)
    install_packages()
    FINISHED.write_text(repr((RECIPES, PACKAGES)))


def main() -> None:
    """Replace this process by Python for musl."""
    if len(sys.argv) == 1 or not shutil.which("musl-gcc"):
        sys.exit(__doc__)
    if not FINISHED.exists() or FINISHED.read_text() != repr((RECIPES, PACKAGES)):
        set_up()
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # the build has compiled no bytecode
    os.execv(PYTHON, [str(PYTHON), *sys.argv[1:]])


if __name__ == "__main__":
    main()
