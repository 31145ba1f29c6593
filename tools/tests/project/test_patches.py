"""A patch of a name misses each file that has imported the name, and the test still passes."""

import re

from support.patches import cluster_modules
from support.servers import HERE

# The forms in which tests replace a module's name, also in the programs of child processes.
CALL = re.compile(r'(?:setattr|patch\.object)\(\s*(\w+),\s*"(\w+)"')
DOTTED_CALL = re.compile(r'(?:setattr|patch)\(\s*"(?:\w+\.)*(\w+)\.(\w+)"')
ASSIGNMENT = re.compile(r"\b(zs3_dist)\.(\w+)(?=(?:, zs3_dist\.\w+)* = )")


def test_no_test_patches_one_file_if_several_have_the_name():
    """Use `patch_cluster`. For a child process, have tools/cluster read `zs3_dist.NAME`."""
    modules = cluster_modules()
    short_names = {module.__name__.rpartition(".")[2]: module for module in modules}
    missed = []
    for path in *HERE.glob("tools/tests/**/*.py"), *HERE.glob("tools/dev/**/*.py"):
        text = path.read_text(encoding="utf-8")
        if "zs3_dist" not in text and "zs3_tools.cluster" not in text:
            continue
        for owner, name in (
            *CALL.findall(text),
            *DOTTED_CALL.findall(text),
            *ASSIGNMENT.findall(text),
        ):
            readers = [module for module in modules if name in vars(module)]
            if owner in short_names and readers and readers != [short_names[owner]]:
                missed.append(f"{path.name}: {owner}.{name}")
    assert missed == []
