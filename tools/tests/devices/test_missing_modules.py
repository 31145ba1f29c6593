"""Without parts of the standard library, a feature works, or stops at once and names one."""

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

RECORD_IMPORTS = """
import os, sys
log = os.open(__file__ + ".imports", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
def record(event, arguments):
    if event == "import":
        os.write(log, f"{arguments[0]}\\n".encode())
sys.addaudithook(record)
"""


def named_as_missing(feature, hidden, top, remote):
    """Use a feature without some modules. Return the names in its error, or none if it works."""
    startup = f"import sys; sys.modules.update(dict.fromkeys({sorted(hidden)}))"
    try:
        feature(Device(top, remote, startup))
    except Stopped as stop:
        named = {*re.findall(r"(?:import of |library module ')(\w+)", str(stop))} & hidden
        if "cannot import name 'pbkdf2_hmac'" in str(stop):  # only OpenSSL has it since Python 3.12
            named = {"_hashlib"} & hidden
        assert named, f"without {hidden}: {stop}"
        return named
    return set()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("feature", "module"),
    [
        (devices.webhooks, "unicodedata"),
        (devices.health_check, "unicodedata"),
        (devices.status, "unicodedata"),
        (devices.https, "_ssl"),
        (devices.cluster_node, "_sqlite3"),
    ],
)
def test_a_feature_names_its_missing_module(feature, module, top, remote):
    assert named_as_missing(feature, {module}, top, remote)


@pytest.mark.slow
def test_the_server_needs_no_module_of_other_features(top, remote):
    hidden = {"_hashlib", "_sqlite3", "_ssl", "unicodedata", "uuid"}
    assert not named_as_missing(devices.server, hidden, top, remote)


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
