"""Replace a name that several of zs3's files have imported.

If only one file has the name, patch that file. In the program of a child process, write
`patch_names(NAME=value)`: see replacements.py, which copies this file into such programs."""

import importlib
import sys

LAYERS = ("zs3_tools.server.", "zs3_tools.program.", "zs3_tools.cluster.")


def modules_with(name, cluster=False):
    """Return the files of the server, or of the cluster, that define or have imported a name."""
    importlib.import_module("zs3")
    importlib.import_module(f"zs3_tools.{'cluster.opening' if cluster else 'program.interface'}")
    importlib.import_module("zs3_tools.program.command_line")
    own = ("zs3_dist", LAYERS[2]) if cluster else ("zs3.", *LAYERS[:2])
    found = [each for key, each in sys.modules.copy().items() if f"{key}.".startswith(own)]
    found = [module for module in found if name in vars(module)]
    assert found, f"no file has the name {name}"
    return found


def patch_cluster(monkeypatch, name, value):
    """Replace a name in zs3_dist.py and tools/cluster."""
    for module in modules_with(name, cluster=True):
        monkeypatch.setattr(module, name, value)


def patch_zs3(monkeypatch, name, value):
    """Replace a name in zs3.py and tools/server, and wherever else zs3 has imported it."""
    original = vars(modules_with(name)[0])[name]
    for key, module in sys.modules.copy().items():
        is_ours = key == "zs3" or key.startswith(("zs3_dist", "zs3_tools."))
        if is_ours and name in vars(module) and vars(module)[name] is original:
            monkeypatch.setattr(module, name, value)


def patch_names(**values):
    """Replace names in zs3.py, tools/server and tools/program, for the rest of the process."""
    for name, value in values.items():
        for module in modules_with(name):
            setattr(module, name, value)


def find_name(name):
    """Return the value of a name, whichever of the server's files defines it."""
    return vars(modules_with(name)[0])[name]
