"""Add a stub for each import path of an earlier release to the wheel.

An import hook serves these paths at run time (``taskmq/_compat.py``), but type checkers and editors need files.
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
        """Write the stubs to a temporary folder, and include them in the wheel."""
        moved = runpy.run_path(str(Path(self.root, "taskmq", "_compat.py")))["MOVED"]
        files = {
            old_path.removeprefix("taskmq.").replace(".", "/") + ".pyi": f"from {new_path} import *\n"
            for old_path, new_path in moved.items()
        }
        package, included = "taskmq", build_data["force_include"]
        if version == "editable":  # the package stays in the checkout, so the stubs form a partial package (PEP 561)
            package, included = "taskmq-stubs", build_data["force_include_editable"]
            files["py.typed"] = "partial\n"
        self._folder = TemporaryDirectory()
        for name, text in files.items():
            path = Path(self._folder.name, name)
            path.parent.mkdir(exist_ok=True)
            path.write_text(text)
            included[str(path)] = f"{package}/{name}"

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """Remove the temporary folder."""
        self._folder.cleanup()
