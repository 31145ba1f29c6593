#!/usr/bin/env python3
"""Build the smallest root file systems that run zs3, and measure them, for the appliance guide.

    sudo python3.15 tools/dev/benchmarking/small_image.py

An image has the Python that runs this script, its libraries, a pruned standard library as bytecode,
and the bundle. It has no shell and no sources of the standard library. This needs root on Linux.
"""

import contextlib
import lzma
import os
import py_compile
import re
import shutil
import statistics
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarking.launcher import REPOSITORY, Process, sizes_mb
from benchmarking.servers import ACCESS, SECRET
from ports import reserve_port
from signing import Connection

MIB = 1 << 20
STARTS = 9
OBJECT_BYTES = 100 * MIB
PYTHON = Path(sys.executable).resolve()
LIBRARY = Path(sysconfig.get_path("stdlib")).resolve()
UNUSED = re.compile(
    r"(asyncio|config-.*|curses|dbm|distutils|doctest|ensurepip|idlelib|lib2to3|multiprocessing"
    r"|pdb|_pydecimal|pydoc.*|_pyrepl|site-packages|sitecustomize|sqlite3|test|tkinter|turtle.*"
    r"|unittest|venv|wsgiref|xmlrpc|zoneinfo)(\.py|/.*)"
    r"|encodings/(?!__init__|aliases|ascii|cp437|idna|latin_1|punycode|u).*"
)
UNUSED_COMPILED = re.compile(
    r"_?(asyncio|audioop|bz2|codecs_|crypt|ctypes_test|curses|dbm|decimal|gdbm|lsprof|lzma|multi"
    r"|nis|ossaudiodev|posixshmem|readline|sqlite3|test|tkinter|uuid|xx|zoneinfo)"
)
OPENSSL = ("_hashlib", "_ssl")


def copy_program(path: Path, root: Path) -> None:
    """Copy a program or a compiled module, and the shared libraries that it needs."""
    libraries = re.findall(r"(/\S+) \(0x", subprocess.check_output(["ldd", path], text=True))
    for source in (path, *map(Path, libraries)):
        target = root / source.relative_to("/")
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, target)


def build_image(root: Path, has_openssl: bool) -> None:
    """Fill a new directory with Python, and with the bundle as /zs3."""
    copy_program(PYTHON, root)
    for module in LIBRARY.glob("lib-dynload/*.so"):
        is_openssl = module.name.startswith(OPENSSL)
        if not UNUSED_COMPILED.match(module.name) and (has_openssl or not is_openssl):
            copy_program(module, root)
    for source in LIBRARY.rglob("*.py"):
        if not UNUSED.fullmatch(source.relative_to(LIBRARY).as_posix()):
            target = root / source.relative_to("/").with_suffix(".pyc")
            py_compile.compile(str(source), str(target), doraise=True, optimize=2)
    for name in ("data", "proc"):
        (root / name).mkdir()
    bundle = [str(PYTHON), f"{REPOSITORY}/zs3.py", "bundle", f"--output={root}/zs3"]
    subprocess.run(bundle, check=True, stdout=subprocess.DEVNULL)


def request(port: int, method: str, path: str, body: bytes = b"") -> bytes:
    """Return the body of a successful response. Raises OSError or RuntimeError."""
    with Connection(port, (ACCESS, SECRET)) as connection:
        return connection.request(method, path, body)


@contextlib.contextmanager
def serving(root: Path, program: str) -> Iterator[tuple[Path, int]]:
    """Start a program of the image. Once it serves, yield its directory in /proc and its port."""
    port = reserve_port()
    command = ["unshare", f"--root={root}", "--mount-proc", str(PYTHON), program, f"--port={port}"]
    command += ["--host=127.0.0.1", "--data-dir=/data", "--bucket=photos", "--workers=1", "--quiet"]
    variables = {"ZS3_ACL": f"admin:{ACCESS}:{SECRET}"}
    variables["PYTHONDONTWRITEBYTECODE"] = "1"  # as on a read-only root file system
    with Process(command, root.with_suffix(".log"), variables) as process:
        process.wait_until(lambda: request(port, "GET", "/"), pause_seconds=0.005)
        yield Path(f"/proc/{process.popen.pid}"), port


def measure(root: Path, program: str) -> list[float]:
    """Return the CPU seconds until the first response, and the MiB of memory, idle and at most."""
    content = os.urandom(MIB) * (OBJECT_BYTES // MIB)
    with serving(root, program) as (process, port):
        threads = process.glob("task/*/schedstat")
        cpu_seconds = sum(int(path.read_text().split()[0]) for path in threads) / 1e9
        idle_mib = sizes_mb(process / "status")["VmRSS"]
        request(port, "PUT", "/photos/large", content)
        if request(port, "GET", "/photos/large") != content:
            raise RuntimeError("the object has changed")
        peak_mib = sizes_mb(process / "status")["VmHWM"]
    (root / "data/photos/large").unlink()
    return [cpu_seconds, idle_mib, peak_mib]


def report(title: str, root: Path, program: str) -> None:
    """Print a row of the table."""
    archive = subprocess.check_output(["tar", "--create", "--exclude=./data", "-C", root, "."])
    compressed_mib = len(lzma.compress(archive)) / MIB
    starts = [measure(root, program) for _ in range(STARTS)]
    cpu_seconds, idle_mib, peak_mib = map(statistics.median, zip(*starts, strict=True))
    sizes = f"{len(archive) / MIB:.0f} MiB | {compressed_mib:.1f} MiB"
    print(f"| {title} | {sizes} | {cpu_seconds:.2f} s | {idle_mib:.0f} MiB | {peak_mib:.0f} MiB |")


def main() -> None:
    print("| Image | Size | With xz | CPU time to start | Idle memory | Peak memory |")
    print("|---|--:|--:|--:|--:|--:|")
    with tempfile.TemporaryDirectory(prefix="zs3-image-") as directory:
        full = Path(directory, "full")
        build_image(full, has_openssl=True)
        report("The bundle", full, "/zs3")
        smallest = Path(directory, "smallest")
        build_image(smallest, has_openssl=False)
        report("The bundle, without OpenSSL", smallest, "/zs3")
        (smallest / "zs3").unlink()
        shutil.copy(REPOSITORY / "zs3.py", smallest)
        report("`zs3.py` alone, without OpenSSL", smallest, "/zs3.py")


if __name__ == "__main__":
    main()
