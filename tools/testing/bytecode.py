"""Importing this module keeps pytest from compiling zs3 again in each fresh environment.

pytest rewrites the assertions in every module that is installed together with a plugin, and ignores
pip's bytecode. Its public exemption, a word in the docstring, still parses and compiles the module.
A plugin's hooks would run too late for the modules of this package.
"""

import sys

OWN_NAMES = ("zs3", "zs3_dist", "zs3_tools")

for finder in sys.meta_path:
    names = getattr(finder, "_must_rewrite", None)
    if isinstance(names, set):
        names -= {name for name in names if name.partition(".")[0] in OWN_NAMES}
