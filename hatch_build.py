"""Add a stub for each import path of an earlier release to the wheel, or to the checkout of an editable install.

An import hook serves these paths at run time (``taskmq/_compat/``), but type checkers and editors need files.
"""

from __future__ import annotations

import runpy
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class StubsForMovedModules(BuildHookInterface):
    """The build hook. Hatchling finds it by its base class."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Write the stubs, and include them in the wheel unless the package stays in the checkout."""
        moved = runpy.run_path(str(Path(self.root, "taskmq", "_compat", "__init__.py")))["MOVED"]
        self._folder = TemporaryDirectory()
        is_editable = version == "editable"
        for old_path, new_path in moved.items():
            name = old_path.replace(".", "/") + ".pyi"
            path = Path(self.root if is_editable else self._folder.name, name)  # .gitignore lists the stubs
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(f"from {new_path} import *\n")
            if not is_editable:
                build_data["force_include"][str(path)] = name

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """Remove the temporary folder."""
        self._folder.cleanup()
