"""Check that zs3's files form layers: python tools/dev/layers.py

Prints `file:line: message` for each finding, and exits with status 1 if there are any. Imports
inside functions count, and so do imports that only a type checker follows.
"""

import ast
import functools
import graphlib
import os
import re
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]

FULL_SERVER = ("zs3", "zs3_dist", "server", "cluster", "program")
# A module, or a directory that tools/ ships -> the others that it may import.
LAYERS = {
    "zs3": (),
    "zs3_dist": ("zs3",),
    "server": ("zs3",),
    "cluster": ("zs3", "zs3_dist", "server"),
    "program": FULL_SERVER,
    "_remote": FULL_SERVER,
    "_minio": (*FULL_SERVER, "_remote"),
    "extensions": (*FULL_SERVER, "_remote", "_minio"),
    "testing": (*FULL_SERVER, "_remote"),
    "commands": (*FULL_SERVER, "_remote", "_minio", "testing"),
}
# A module -> what it may import besides the standard library and its row of LAYERS.
PACKAGES = {"zs3": (), "zs3_dist": ("blake3",)}
# A cap on lines would reward packing them, and deleting comments.
MAX_STATEMENTS = {"zs3": 5233, "zs3_dist": 4549}  # 5% more than in release 2.0.0
MAX_OTHER_LINES = 700
MAX_PROTOCOL_LINES = 5000
AFTER_PROTOCOL = re.compile(r"(?m)^# ===== \d+ Storage on plain files =====$")
LAST_SECTION = re.compile(r"(?m)^# ===== \d+ The full server =====$")
WINDOWS = "tools/server/windows"  # it replaces these names in zs3.py
REPLACED = ("os", "open", "fcntl", "resource", "signal")

type Findings = Iterator[tuple[str, int, str]]  # the file without .py, the line, the message


class Import(NamedTuple):
    """One imported name. Its module is a path without .py, if it is one of zs3's files."""

    line: int
    module: str
    name: str  # or "" for the module itself


def statements(nodes: Iterable[ast.AST], is_deep: bool) -> Iterator[ast.AST]:
    """Yield nested statements. Only if `is_deep`, also those of functions and classes."""
    for node in nodes:
        yield node
        if is_deep or not isinstance(node, ast.FunctionDef | ast.ClassDef):
            for field in ("body", "orelse", "handlers", "finalbody", "cases"):
                yield from statements(getattr(node, field, ()), is_deep)


def defined_names(node: ast.AST) -> list[str]:
    """Return the names that a statement defines, other than by an import."""
    if isinstance(node, ast.FunctionDef | ast.ClassDef):
        return [node.name]
    if isinstance(node, ast.TypeAlias):
        return [node.name.id]
    targets = node.targets if isinstance(node, ast.Assign) else []
    targets = [node.target] if isinstance(node, ast.AnnAssign) else targets
    names = [name for target in targets for name in ast.walk(target) if isinstance(name, ast.Name)]
    return [name.id for name in names if isinstance(name.ctx, ast.Store)]


class Module:
    """A shipped Python file. Its name is its path without .py, such as tools/server/api."""

    def __init__(self, root: Path, name: str) -> None:
        self.root = root
        self.name = name
        self.layer = layer_of(name)
        self.text = (root / f"{name}.py").read_text(encoding="utf-8")
        self.tree = ast.parse(self.text)
        self.defined = {
            name for node in statements(self.tree.body, False) for name in defined_names(node)
        }

    @functools.cached_property
    def imports(self) -> list[Import]:
        found = []
        for node in statements(self.tree.body, True):
            if isinstance(node, ast.Import):
                found += [self._resolve(node.lineno, each.name, "") for each in node.names]
            elif isinstance(node, ast.ImportFrom):
                package = self.name.split("/")[: -node.level] if node.level else []
                source = ".".join(filter(None, [*package, node.module]))
                found += [self._resolve(node.lineno, source, each.name) for each in node.names]
        return found

    def _resolve(self, line: int, source: str, name: str) -> Import:
        path = re.sub(r"^zs3_tools\b", "tools", source).replace(".", "/")
        for module, rest in (f"{path}/{name}", ""), (path, name):
            for file in module, f"{module}/__init__":
                if path.startswith("tools") and os.path.exists(f"{self.root}/{file}.py"):
                    return Import(line, file, rest)
        return Import(line, path, name)

    def attributes(self, *owners: str) -> Iterator[Import]:
        """Yield each `OWNER.NAME` in the code, without those in comments and strings."""
        if any(each.module in owners and not each.name for each in self.imports):
            for node in ast.walk(self.tree):
                if isinstance(node, ast.Attribute) and getattr(node.value, "id", "") in owners:
                    yield Import(node.lineno, ast.unparse(node.value), node.attr)


type Modules = dict[str, Module]


def layer_of(name: str) -> str:
    return name.removeprefix("tools/").partition("/")[0]


def read_modules(root: Path = ROOT) -> Modules:
    """Return the shipped files of a checkout."""
    paths = [*root.glob("zs3*.py")]
    paths += [path for layer in LAYERS for path in root.glob(f"tools/{layer}/**/*.py")]
    names = sorted(path.relative_to(root).with_suffix("").as_posix() for path in paths)
    return {name: Module(root, name) for name in names}


def count_statements(tree: ast.Module) -> int:
    """Return the number of statements at any depth, without docstrings."""
    return sum(
        isinstance(node, ast.stmt) and not is_docstring(node)
        for node in statements(tree.body, True)
    )


def is_docstring(node: ast.stmt) -> bool:
    match node:
        case ast.Expr(ast.Constant(str())):
            return True
    return False


def check_sizes(modules: Modules) -> Findings:
    """Each file is short enough to be read."""
    for name, module in modules.items():
        if limit := MAX_STATEMENTS.get(name):
            if (count := count_statements(module.tree)) > limit:
                yield name, 1, f"has {count} statements, which is more than {limit}"
        elif module.text.count("\n") > MAX_OTHER_LINES:
            yield name, MAX_OTHER_LINES + 1, f"has more than {MAX_OTHER_LINES} lines"


def check_layers(modules: Modules) -> Findings:
    """A file imports only from its own layer, and from those in its row of LAYERS."""
    for name, module in modules.items():
        for line, source, _ in module.imports:
            layer = layer_of(source)
            if source in modules or source.startswith("tools/"):
                is_allowed = layer in (module.layer, *LAYERS[module.layer])
            else:
                is_allowed = name not in PACKAGES or layer in PACKAGES[name]
                is_allowed = is_allowed or layer in sys.stdlib_module_names
            if not is_allowed:
                yield name, line, f"{module.layer} may not import {layer}"


def check_lone_file(modules: Modules) -> Findings:
    """The code of zs3.py names another layer only in its last section. Comments may do so."""
    text = LAST_SECTION.split(modules["zs3"].text)[0]
    for number, line in enumerate(text.split("\n"), 1):
        if found := re.search(r"zs3_tools|HAS_TOOLS|['\"]zs3_dist", line.partition("#")[0]):
            yield "zs3", number, f"names {found[0]} before its last section"


def used_names(node: ast.AST) -> Iterator[ast.Name]:
    """Yield the names that running some code reads, which leaves out its annotations."""
    if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load):
        yield node
    for field, value in ast.iter_fields(node):
        for child in value if isinstance(value, list) else [value]:
            if isinstance(child, ast.AST) and field not in ("annotation", "returns"):
                yield from used_names(child)


def local_names(node: ast.AST) -> set[str]:
    """Return the parameters and variables anywhere in a definition."""
    nodes = list(ast.walk(node))
    stored = [each for each in nodes if isinstance(getattr(each, "ctx", None), ast.Store)]
    return {each.arg for each in nodes if isinstance(each, ast.arg)} | {
        each.id for each in stored if isinstance(each, ast.Name)
    }


def check_protocol(modules: Modules) -> Findings:
    """zs3.py begins with the protocol, after which a reader can stop."""
    module = modules["zs3"]
    end = AFTER_PROTOCOL.split(module.text)[0].count("\n")
    if end > MAX_PROTOCOL_LINES:
        yield "zs3", end, f"has a protocol that ends after line {MAX_PROTOCOL_LINES}"
    protocol = [node for node in module.tree.body if node.lineno <= end]
    known = {name for node in statements(protocol, False) for name in defined_names(node)}
    for node in protocol:
        later = module.defined - known - local_names(node)
        for name in used_names(node):
            if name.id in later:
                yield "zs3", name.lineno, f"uses {name.id}, which comes after the protocol"


def check_cycles(modules: Modules) -> Findings:
    """In each directory, the files and subdirectories can be put in an order of their imports."""
    graph = graphlib.TopologicalSorter[str]()
    for name, module in modules.items():
        for source in {each.module for each in module.imports} & modules.keys() - {name}:
            paths = name.split("/"), source.split("/")
            depth = [*map(str.__eq__, *paths), False].index(False) + 1  # to where they part
            graph.add(*("/".join(path[:depth]) for path in paths))
    try:
        graph.prepare()
    except graphlib.CycleError as error:
        circle = error.args[1][::-1]
        yield circle[0], 1, f"imports in a circle: {' -> '.join(circle)}"


def check_origins(modules: Modules) -> Findings:
    """Each name comes from the file that defines it, so a reader finds it and a patch works."""
    for name, module in modules.items():
        for line, source, imported in (*module.imports, *module.attributes("zs3", "zs3_dist")):
            if source not in modules or not imported or imported.startswith("__"):
                continue
            is_replaced = source == "zs3" and (imported in REPLACED or name == WINDOWS)
            if imported not in modules[source].defined and not is_replaced:
                yield name, line, f"{source}.py does not define {imported}"


def replaced_functions(windows: Module) -> set[tuple[str, str]]:
    """Return the attributes of os and signal that Windows gets in another form."""
    return {
        (owner, str(key.value))
        for node in windows.tree.body
        if isinstance(node, ast.Assign)
        and (owner := ast.unparse(node.targets[0]).removeprefix("zs3.")) in REPLACED
        for table in ast.walk(node)
        if isinstance(table, ast.Dict)
        for key in table.keys
        if isinstance(key, ast.Constant)
    }


def check_windows(modules: Modules) -> Findings:
    """The full server takes from zs3 whatever Windows needs a replacement for."""
    replaced = replaced_functions(modules[WINDOWS])
    for name, module in modules.items():
        if module.layer not in ("server", "program") or name == WINDOWS:
            continue
        standard = {each.module for each in module.imports if not each.name} & {*REPLACED}
        for line, source, used in (*module.imports, *module.attributes(*standard)):
            if source in ("fcntl", "resource") or (source, used) in replaced:
                yield name, line, f"needs {source} from zs3"
        if not any(each[1:] == ("zs3", "open") for each in module.imports):
            for node in ast.walk(module.tree) if "open(" in module.text else ():
                if isinstance(node, ast.Name) and node.id == "open":
                    yield name, node.lineno, "needs open from zs3"


CHECKS = (
    check_sizes,
    check_layers,
    check_lone_file,
    check_protocol,
    check_cycles,
    check_origins,
    check_windows,
)


def report(findings: Iterable[tuple[str, int, str]]) -> list[str]:
    return [f"{name}.py:{line}: {message}" for name, line, message in sorted(set(findings))]


def main() -> int:
    modules = read_modules()
    lines = report(finding for check in CHECKS for finding in check(modules))
    sys.stdout.writelines(f"{line}\n" for line in lines)
    return 1 if lines else 0


if __name__ == "__main__":
    sys.exit(main())
