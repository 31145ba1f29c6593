"""Make source that modifies zs3 fail if a name that it replaces has gone.

Without this check, `zs3.OLD_NAME = 1` would add a name that nothing reads, and a test would go on
passing without the condition that it describes. monkeypatch.setattr() makes the same check."""

import ast
import re
from pathlib import Path

PATCHES = Path(__file__).with_name("patches.py")

# The source that starts with one of these names leads to zs3's code, or to an extension's code.
ROOTS = {"zs3", "zs3_dist", "importlib", "module"}


def root_of(node: ast.expr) -> str:
    """Return the name with which an expression such as `a.b(c)[d].e` begins, or ""."""
    while isinstance(node, (ast.Attribute, ast.Subscript, ast.Call)):
        node = node.func if isinstance(node, ast.Call) else node.value
    return node.id if isinstance(node, ast.Name) else ""


class ReadFirst(ast.NodeTransformer):
    """Turn `zs3.NAME = 1` into `zs3.NAME; zs3.NAME = 1`, and the same for `zs3.TABLE[key]`."""

    def visit_Assign(self, node: ast.Assign) -> list[ast.stmt]:
        targets = [each for target in node.targets for each in getattr(target, "elts", [target])]
        replaced = [
            target
            for target in targets
            if not isinstance(target, ast.Name) and root_of(target) in ROOTS
        ]
        return [*map(ast.Expr, replaced), node]


def checked(source: str) -> str:
    """Return source that raises AttributeError or KeyError where it would add a name to zs3.

    The source may call the functions of patches.py."""
    helpers = PATCHES.read_text() if re.search(r"\b(patch_names|find_name)\(", source) else ""
    return ast.unparse(ReadFirst().visit(ast.parse(f"{helpers}\n{source}")))
