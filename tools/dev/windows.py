#!/usr/bin/env python3
"""Run Python for Windows under Wine, for maintainers without Windows. The arguments are those of
Python:

    python3 tools/dev/windows.py zs3.py --port=9000
    python3 tools/dev/windows.py -m pytest test_zs3.py

It needs pip, and Debian's packages wine and wine64. The first run installs Python for Windows,
from conda-forge, with boto3 and pytest in build/windows. On disks with FAT, Windows cannot replace
or delete open files: FAT=1 in the environment simulates that.

Wine 8 has a race of its own. If a file loses its name just as it is opened, the descriptor can be
read, but os.stat on it keeps failing with "Invalid handle". So on rare occasions, a test that races
a request against a deletion gets InternalError.
"""

import os
import shutil
import stat
import subprocess
import sys
from pathlib import Path

CLONE = Path(__file__).resolve().parents[2]
VERSION = (CLONE / ".python-version").read_text().strip()
PYTHON_ROOT = CLONE / "build/windows" / VERSION
INSTALL = f"""
import asyncio, os, rattler

async def install():
    platforms = [rattler.Platform(name) for name in ("win-64", "noarch")]
    packages = await rattler.solve(["conda-forge"], ["python {VERSION}.*"], platforms=platforms)
    await rattler.install(packages, "python", platform=platforms[0])

asyncio.run(install())
os._exit(0)  # rattler's threads can crash Python during a normal shutdown
"""
PACKAGES = ["boto3", "colorama", "pytest", "pytest-timeout", "pytest-xdist"]

# Wine cannot replace or delete open files, as Windows does since 2016 by two kinds of changes of
# SetFileInformationByHandle. This module makes the system calls of Linux for them: a program under
# Wine is a process of Linux, and `CODE` passes on a number and two arguments.
SITE = r"""
import ctypes, os
from ctypes import c_char_p, c_int64, c_void_p, c_wchar_p

CODE = bytes.fromhex("57564889c84889d74c89c60f055e5fc3")
RENAME, UNLINK, RMDIR = 82, 87, 84
ERRORS = {2: 2, 14: 3, 18: 17, 20: 3, 39: 145}  # Linux -> Windows; others are 5
kernel = ctypes.WinDLL("kernel32")
kernel.VirtualAlloc.restype = c_void_p
place = kernel.VirtualAlloc(None, len(CODE), 0x3000, 0x40)
ctypes.memmove(place, CODE, len(CODE))
system = ctypes.CFUNCTYPE(c_int64, c_int64, c_char_p, c_char_p)(place)
linux_path = ctypes.CFUNCTYPE(c_char_p, c_wchar_p)(("wine_get_unix_file_name", kernel))

def delete(path, _):
    return system(UNLINK, path, None) and system(RMDIR, path, None)

def rename(path, details):
    name = details[20:].decode("utf-16-le").rstrip("\0")
    target = linux_path(name)  # of an existing file, whose name may differ in case
    if error := system(RENAME, path, target):
        return error
    new = os.path.dirname(target) + b"/" + os.path.basename(name).encode()
    return system(RENAME, target, new)

def change_file(file, kind, details, size):
    found = ctypes.create_string_buffer(1 << 16)
    ctypes.windll.ntdll.NtQueryObject(file, 1, found, len(found), None)  # ObjectNameInformation
    path = found.raw[16:].decode("utf-16-le", "ignore").partition("\0")[0]
    error = CHANGES[kind](linux_path(path.replace("\\??", "\\\\?", 1)), details[:size])
    ctypes.set_last_error(ERRORS.get(-error, 5))
    return error == 0

CHANGES = {21: delete, 22: rename}  # FileDispositionInfoEx, FileRenameInfoEx

def make_directory(path, mode=0o777, make=os.mkdir):
    if ":" in os.path.basename(path):  # Wine makes such directories, but cannot delete them
        raise OSError(22, "Invalid argument", path)
    make(path, mode)

os.mkdir = make_directory

class WinDLL(ctypes.WinDLL):
    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.SetFileInformationByHandle = change_file

if "FAT" not in os.environ:
    ctypes.WinDLL = WinDLL
"""


def set_up() -> None:
    """Create the directory of Python for Windows."""
    new = PYTHON_ROOT.with_suffix(".new")
    shutil.rmtree(new, ignore_errors=True)
    library = new / "python/Lib/site-packages"
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
    subprocess.run([*pip, f"--target={new}/rattler", "py-rattler"], check=True)
    subprocess.run(
        [sys.executable, "-c", INSTALL],
        cwd=new,
        check=True,
        env=os.environ | {"PYTHONPATH": f"{new}/rattler"},
    )
    subprocess.run(
        [
            *pip,
            f"--target={library}",
            f"--python-version={VERSION}",
            "--platform=win_amd64",
            "--only-binary=:all:",
            *PACKAGES,
        ],
        check=True,
    )
    (library / "sitecustomize.py").write_text(SITE)
    (new / "python/DLLs/_wmi.pyd").unlink(missing_ok=True)  # Wine has no WMI
    shutil.rmtree(new / "rattler")
    new.rename(PYTHON_ROOT)


def main() -> None:
    """Replace this process by Python for Windows."""
    if len(sys.argv) == 1 or not shutil.which("wine"):
        sys.exit(__doc__)
    if not PYTHON_ROOT.exists():
        set_up()
    for output in (1, 2):
        if stat.S_ISREG(os.fstat(output).st_mode):  # Python under Wine rejects files
            reader, writer = os.pipe()
            subprocess.Popen(["cat"], stdin=reader, stdout=output)
            os.dup2(writer, output)
    settings = {
        "WINEPREFIX": f"{PYTHON_ROOT}/wine",
        "WINEDEBUG": "-all",
        "WINEDLLOVERRIDES": "mscoree,mshtml=",
    }
    os.execvpe(
        "wine", ["wine", f"{PYTHON_ROOT}/python/python.exe", *sys.argv[1:]], os.environ | settings
    )


if __name__ == "__main__":
    main()
