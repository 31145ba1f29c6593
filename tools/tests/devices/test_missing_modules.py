"""Without parts of the standard library, a feature works, or stops at once and names them all."""

import re
import sys
import sysconfig
from pathlib import Path

import pytest

from tools.tests.devices import devices
from tools.tests.devices.devices import FEATURES, Device, Stopped

# CPython always links these modules into the interpreter: see its file Modules/Setup.bootstrap.
NEVER_MISSING = {
    "_abc", "_ast", "_codecs", "_collections", "_functools", "_imp", "_io", "_locale", "_operator",
    "_signal", "_sre", "_stat", "_string", "_suggestions", "_symtable", "_sysconfig", "_thread",
    "_tokenize", "_tracemalloc", "_types", "_typing", "_warnings", "_weakref", "atexit", "builtins",
    "errno", "faulthandler", "gc", "itertools", "marshal", "posix", "sys", "time",
}  # fmt: skip
FILES = Path(sysconfig.get_config_var("DESTSHARED")).glob("*.so")
COMPILED = {*sys.builtin_module_names, *(path.name.partition(".")[0] for path in FILES)}

# What a system's smallest package of Python lacks, according to its build recipes.
SYSTEMS = {
    "Buildroot": "_bz2 _curses _decimal _hashlib _lzma _sqlite3 _ssl _uuid pyexpat readline zlib",
    "OpenWrt": "_asyncio _ctypes _decimal _elementtree _hashlib _lzma _multiprocessing _sqlite3"
    " _ssl _uuid asyncio ctypes decimal email logging lzma multiprocessing pydoc pyexpat sqlite3"
    " ssl unicodedata unittest urllib uuid xml",
    "Yocto": "_asyncio _ctypes _datetime _decimal _elementtree _hashlib _json _pickle _queue"
    " _random _socket _sqlite3 _ssl _uuid asyncio base64 calendar concurrent contextvars ctypes"
    " datetime decimal difflib email fcntl hashlib hmac html http json logging mimetypes mmap"
    " numbers pickle pyexpat queue quopri random resource secrets shlex socket socketserver"
    " sqlite3 ssl string tempfile termios uuid xml",
}

RECORD_IMPORTS = """
import os, sys
log = os.open(__file__ + ".imports", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
def record(event, arguments):
    if event == "import":
        os.write(log, f"{arguments[0]}\\n".encode())
sys.addaudithook(record)
"""


def named_as_missing(feature, hidden, top, remote):
    """Use a feature without some modules. Return the names in its refusal, or none if it works."""
    startup = f"import sys; sys.modules.update(dict.fromkeys({sorted(hidden)}))"
    try:
        feature(Device(top, remote, startup))
    except Stopped as stop:
        assert "Traceback" not in str(stop)
        lists = re.findall(r"(?m)^  [\w ]+ needs? (.*)", str(stop))
        named = {*re.findall(r"\w+", " ".join(lists))} & hidden
        assert named, f"without {hidden}: {stop}"
        return named
    return set()


@pytest.mark.slow
@pytest.mark.parametrize("feature", [devices.webhooks, devices.health_check, devices.status])
def test_connections_need_no_unicodedata(feature, top, remote):
    assert not named_as_missing(feature, {"unicodedata"}, top, remote)


@pytest.mark.slow
@pytest.mark.parametrize("feature", [devices.status, devices.https, devices.cluster_node])
def test_a_feature_names_its_own_missing_modules(feature, top, remote):
    hidden = {"_sqlite3", "_ssl"}
    assert named_as_missing(feature, hidden, top, remote) == hidden


@pytest.mark.slow
def test_the_server_needs_no_module_of_other_features(top, remote):
    hidden = {"_hashlib", "_sqlite3", "_ssl", "unicodedata", "uuid"}
    assert not named_as_missing(devices.server, hidden, top, remote)


@pytest.mark.parametrize(
    "feature",
    [
        pytest.param(each, marks=pytest.mark.slow if each is devices.server else pytest.mark.heavy)
        for each in FEATURES
    ],
)
@pytest.mark.parametrize("system", SYSTEMS)
def test_it_is_enough_to_install_what_the_first_message_names(system, feature, top, remote):
    hidden = {*SYSTEMS[system].split()}
    named = named_as_missing(feature, hidden, top, remote)
    assert named
    assert not named_as_missing(feature, hidden - named, top, remote)


@pytest.mark.heavy
@pytest.mark.parametrize("feature", FEATURES)
def test_each_compiled_module_is_either_optional_or_named(feature, top, remote):
    device = Device(top, remote, RECORD_IMPORTS)
    feature(device)
    imported = {*(device.top / "sitecustomize.py.imports").read_text().split()}
    used = imported & COMPILED - NEVER_MISSING  # hiding any other module changes nothing
    assert "zlib" in used
    for name in sorted(used):
        named_as_missing(feature, {name}, top, remote)
