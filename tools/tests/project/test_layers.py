"""The shipped files form the layers of tools/README.md, and tools/dev/layers.py notices if not."""

import pytest

import layers
import zs3
from style import documented_names
from zs3_tools.program import interface

LAST_SECTION = "# ===== 3 The full server =====\nTOOLS = 'zs3_tools'\n"
STORAGE = "# ===== 2 Storage on plain files =====\n"
PROJECT = {
    "zs3": f"import os, json\nLOG = 1\n{STORAGE}{LAST_SECTION}",
    "zs3_dist": "import blake3\nfrom zs3 import LOG\n",
    "tools/server/windows": "import zs3\nzs3.os = vars(zs3.os) | {'rename': None}\n",
    "tools/server/api": "from zs3 import LOG, open, os\nNAME = os.rename, open\n",
    "tools/server/storage/files": "from ..dates import NOW\nFILES = 1\n",
    "tools/server/storage/clock": "CLOCK = 1\n",
    "tools/server/dates": "import os\nNOW = os.getpid()\n",
    "tools/cluster/opening": "import zs3_dist\n",
    "tools/program/options": "from ..server.api import NAME\n",
    "tools/extensions/usage": "from ..program import options\n",
    "tools/commands/status": "import zs3\nzs3.LOG\n",
}
# A file, a line to put at its top, and the finding that this causes.
VIOLATIONS = [
    ("zs3", "# A comment may name zs3_tools.", ""),
    ("zs3", "import boto3", "zs3 may not import boto3"),
    ("zs3", "def late(): import zs3_dist", "zs3 may not import zs3_dist"),
    ("zs3", "NAME = 'zs3_tools.server'", "names zs3_tools before its last section"),
    ("zs3", "def serve(): return TOOLS", "uses TOOLS, which comes after the protocol"),
    ("zs3", "def serve(given: TOOLS) -> TOOLS: return lambda TOOLS: TOOLS", ""),
    ("zs3", "\n" * 5000, "has a protocol that ends after line 5000"),
    ("zs3", STORAGE + "# A comment and a blank line cost nothing.\n\n" * 9000, ""),
    ("zs3", STORAGE + "def documented(): 'A docstring costs nothing.'\n" * 5230, ""),
    ("zs3", "A = 1; " * 5231, "has 5234 statements, which is more than 5233"),
    ("zs3_dist", "def f():\n try: A = 1\n except OSError: A = 2\n" * 1137, "has 4550 statements"),
    ("zs3_dist", "from zs3 import start", "zs3.py does not define start"),
    ("zs3_dist", "from zs3_tools.server.api import NAME", "zs3_dist may not import server"),
    ("tools/server/dates", "from ..cluster import opening", "server may not import cluster"),
    ("tools/server/dates", "def late(): from .storage import clock", "imports in a circle"),
    ("tools/server/storage/clock", "if TYPES: from ..api import LOG", "does not define LOG"),
    ("tools/server/dates", "os.rename", "needs os from zs3"),
    ("tools/server/dates", "open('file')", "needs open from zs3"),
    ("tools/program/options", "import fcntl", "needs fcntl from zs3"),
    ("tools/cluster/opening", "from ..program import options", "cluster may not import program"),
    ("tools/commands/status", "from ..extensions import usage", "may not import extensions"),
    ("tools/commands/status", "zs3.start()", "zs3.py does not define start"),
    ("tools/commands/status", "from zs3 import json", "zs3.py does not define json"),
    ("tools/commands/status", "\n" * 700, "has more than 700 lines"),
]


@pytest.fixture(scope="module")
def modules():
    return layers.read_modules()


@pytest.mark.parametrize("check", layers.CHECKS, ids=lambda check: check.__name__)
def test_the_shipped_files_keep_the_rule(modules, check):
    assert layers.report(check(modules)) == []


@pytest.mark.parametrize(("file", "line", "expected"), VIOLATIONS, ids=range(len(VIOLATIONS)))
def test_a_violation_is_found(tmp_path, file, line, expected):
    for name, text in (PROJECT | {file: f"{line}\n{PROJECT[file]}"}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / f"{name}.py").write_text(text)
    project = layers.read_modules(tmp_path)
    found = layers.report(finding for check in layers.CHECKS for finding in check(project))
    assert expected in "".join(found) if expected else not found


def test_exactly_the_documented_names_are_forwarded():
    for_tests = {"start", "RunningServer", "StartOptions"}  # in docs/reference/testing.md
    documented = documented_names() | for_tests
    assert set(interface.__all__) == documented - vars(zs3).keys()
    assert [name for name in documented if not hasattr(zs3, name)] == []
