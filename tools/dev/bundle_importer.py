"""Join the files of `zs3 import-minio` into tools/from_minio.py.

    python3 tools/dev/bundle_importer.py

Users who have only zs3.py download that one file to import a volume. A test checks that it is
current. The files share one namespace there, so their top-level names must differ.
"""

from __future__ import annotations

import ast
from collections import Counter, defaultdict
from pathlib import Path

TOOLS = Path(__file__).resolve().parents[1]
COMMAND = TOOLS / "commands/import_minio.py"
BUNDLE = TOOLS / "from_minio.py"

START = """\
#!/usr/bin/env python3
# This file is generated from tools/commands/import_minio.py and the files that it imports, by
# tools/dev/bundle_importer.py. Read and change those files. This copy needs only zs3.py.
{docstring}

{imports}

if not __package__:  # in a clone, zs3.py is in the directory above
    sys.path.insert(1, str(Path(__file__).resolve().parent.parent))

try:
    import zs3
except ModuleNotFoundError:
    sys.exit("from_minio.py needs zs3.py: put both files into the same directory")
if not (hasattr(zs3, "VersionedFiles") and hasattr(zs3, "ConditionKey")):
    sys.exit(f"{{zs3.__file__}} is too old or trimmed: get both files from the same release")

from zs3 import (  # noqa: I001
{names})
"""
END = """\
if __name__ == "__main__":
    sys.exit(main(program=None))
"""


class Bundle:
    """The code of several files, each after the files that it imports."""

    def __init__(self) -> None:
        self.sections: dict[Path, str] = {}
        self.modules: set[str] = set()  # import MODULE
        self.names: dict[str, set[str]] = defaultdict(set)  # from MODULE import NAME

    def add(self, path: Path) -> None:
        """Add a file, which begins with its docstring and all of its imports."""
        source = path.read_text(encoding="utf-8")
        docstring, *statements = ast.parse(source).body
        start = docstring.end_lineno
        for node in statements:
            if isinstance(node, ast.Import):
                self.modules.update(alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom) and node.level:
                relative = f"{node.module}".replace(".", "/") + ".py"
                if (imported := path.parents[node.level - 1] / relative) not in self.sections:
                    self.add(imported)
            elif isinstance(node, ast.ImportFrom):
                self.names[f"{node.module}"].update(alias.name for alias in node.names)
            else:
                break
            start = node.end_lineno
        code = "\n".join(source.split("\n")[start:]).strip()
        self.sections[path] = f"# ===== {path.relative_to(TOOLS).as_posix()} =====\n\n{code}\n"

    def imports(self) -> str:
        """Return the import statements of all files, other than those of zs3."""
        lines = {
            module: f"from {module} import {', '.join(sorted(names))}"
            for module, names in sorted(self.names.items())
            if module != "zs3"
        }
        plain = [f"import {module}" for module in sorted(self.modules - {"zs3"})]
        return "\n".join([lines.pop("__future__"), "", *plain, *lines.values()])


def repeated_names(source: str) -> list[str]:
    """Return the top-level names that a file defines more than once."""
    names = Counter[str]()
    for node in ast.parse(source).body:
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            names[node.name] += 1
        elif isinstance(node, ast.ImportFrom):
            names.update(alias.name for alias in node.names)
        elif isinstance(node, ast.Assign):
            targets = [each for target in node.targets for each in ast.walk(target)]
            names.update(each.id for each in targets if isinstance(each, ast.Name))
    return [name for name, count in names.items() if count > 1]


def bundled_source() -> str:
    """Return the text that tools/from_minio.py must have. Raises ValueError if names collide."""
    bundle = Bundle()
    bundle.add(COMMAND)
    docstring = ast.get_docstring(ast.parse(COMMAND.read_bytes()), clean=False) or ""
    docstring = docstring.replace("zs3 import-minio", "python3 from_minio.py")
    names = "".join(f"    {name},\n" for name in sorted(bundle.names["zs3"]))
    start = START.format(docstring=f'"""{docstring}"""', imports=bundle.imports(), names=names)
    source = "\n\n".join([start, *bundle.sections.values(), END])
    if repeated := repeated_names(source):
        raise ValueError(f"several files define {', '.join(repeated)}")
    return source


if __name__ == "__main__":
    BUNDLE.write_text(bundled_source(), encoding="utf-8", newline="\n")
