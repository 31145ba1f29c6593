"""Build hook for hatchling: adds a stub package for each module to the wheel.

Type checkers read the annotations of an installed package only if it has a py.typed file or a stub
package. A single module cannot have py.typed, so zs3.py is copied to `zs3-stubs/__init__.pyi`,
with an import of the names that it forwards.

An editable wheel also gets a package zs3_tools that refers to the directory tools. Without it,
pytest could not import the plugin that the wheel registers, and would not start.
"""

import re
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

INTERFACE = "\nfrom zs3_tools.program.interface import *\n"
# The manual offers these too, and a stub exports only what it imports with `as`.
STANDARD_MODULE = re.compile(r"(?m)^( *)import (fcntl|os)$")


class Stubs(BuildHookInterface[Any]):
    """The hook that [tool.hatch.build.targets.wheel.hooks.custom] in pyproject.toml configures."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Add the stubs to `build_data`. An editable wheel also has copies, so its stubs do not
        follow later changes of the modules."""
        # Temporary copies, since hatchling puts each file of the project into the wheel only once.
        self.temporary = tempfile.TemporaryDirectory()  # removed with this object
        for module in ("zs3", "zs3_dist"):
            text = Path(self.root, f"{module}.py").read_text(encoding="utf-8")
            if module == "zs3":
                text = STANDARD_MODULE.sub(r"\1import \2 as \2", text) + INTERFACE
            copy = Path(self.temporary.name, f"{module}.pyi")
            copy.write_text(text, encoding="utf-8")
            build_data["force_include"][str(copy)] = f"{module}-stubs/__init__.pyi"
        if version == "editable":
            package = Path(self.temporary.name, "zs3_tools.py")
            package.write_text(f"__path__ = [{str(Path(self.root, 'tools'))!a}]\n")
            build_data["force_include"][str(package)] = "zs3_tools/__init__.py"

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """Remove the temporary copies after the build."""
        self.temporary.cleanup()
