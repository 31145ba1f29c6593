"""A patch of a name misses each file that has imported the name, and the test still passes."""

import builtins
import re
import sys

import pytest

import zs3
import zs3_tools.cluster.opening
import zs3_tools.program.command_line  # noqa: F401
from support.servers import HERE

# The forms in which tests replace a module's name, also in the programs of child processes.
CALL = re.compile(r"""(?:setattr|patch\.object)\(\s*(\w+),\s*["'](\w+)["']""")
DOTTED_CALL = re.compile(r"""(?:setattr|patch)\(\s*["'](?:\w+\.)*(\w+)\.(\w+)["']""")
ASSIGNMENT = re.compile(r"(?<![\w.])(zs3|zs3_dist)\.(\w+)(?=(?:, [\w.]+)* [-+*|/]?= )")
# A comment on the line of a patch, if the patched server has no other files.
EXCUSE = re.compile(r"#.*\b(lone file|earlier release)")
ABOUT_PATCHES = ("replacements.py", "test_patches.py", "test_selection.py")


def patches_in(text):
    """Yield the line number, the module's short name and the name of each patch."""
    for pattern in CALL, DOTTED_CALL, ASSIGNMENT:
        for found in pattern.finditer(text):
            if not EXCUSE.search(text[found.end() :].partition("\n")[0]):
                yield text.count("\n", 0, found.start()) + 1, *found.groups()


def modules_below(*prefixes):
    return [module for name, module in sys.modules.copy().items() if name.startswith(prefixes)]


def misses_in_server(owner, name):
    if owner != "zs3":
        return False
    others = modules_below("zs3_tools.server.", "zs3_tools.program.")
    if name not in vars(zs3):
        return not hasattr(builtins, name)
    return any(vars(module).get(name, module) is vars(zs3)[name] for module in others)


def misses_in_cluster(owner, name):
    modules = {
        module.__name__.rpartition(".")[2]: module
        for module in modules_below("zs3_dist", "zs3_tools.cluster.")
    }
    readers = [short for short, module in modules.items() if name in vars(module)]
    return owner in modules and readers not in ([], [owner])


@pytest.fixture(scope="module")
def sources():
    paths = HERE / "test_zs3.py", *HERE.glob("tools/tests/**/*.py"), *HERE.glob("tools/dev/**/*.py")
    paths = [path for path in paths if path.parent.name != "lone"]  # its server is only zs3.py
    texts = {path.relative_to(HERE): path.read_text("utf-8") for path in paths}
    return {path: text for path, text in texts.items() if path.name not in ABOUT_PATCHES}


def missed(sources, misses):
    return [
        f"{path}:{line}: {owner}.{name}"
        for path, text in sources.items()
        for line, owner, name in patches_in(text)
        if misses(owner, name)
    ]


def test_no_test_patches_zs3_if_it_forwards_the_name_or_other_files_have_imported_it(sources):
    """Use `patch_zs3`, or `patch_names` in a child process: see support/patches.py."""
    found = missed(sources, misses_in_server)
    assert not found, "\n".join(found)


def test_no_test_patches_one_file_of_the_cluster_if_several_have_the_name(sources):
    """Use `patch_cluster`. For a child process, have tools/cluster read `zs3_dist.NAME`."""
    about_cluster = re.compile(r"zs3_dist|zs3_tools\.cluster")
    chosen = {path: text for path, text in sources.items() if about_cluster.search(text)}
    found = missed(chosen, misses_in_cluster)
    assert not found, "\n".join(found)


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ('monkeypatch.setattr(zs3, "start", None)', 1),
        ('mock.patch("zs3.LOG")', 1),
        ('CHANGED.format("zs3.LOG, zs3.start = 1, 2")', 2),
        ('"zs3.LOG = None"  # in the lone file', 0),
        ("zs3.FileStore.scan = zs3.serve_alone = None", 0),
    ],
)
def test_each_form_of_a_patch_is_found(text, count):
    assert len(missed({"test.py": text}, misses_in_server)) == count
