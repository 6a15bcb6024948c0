"""Load the Alembic plugin that pyproject.toml declares. An editable installation keeps the entry points that it had."""

import tomllib
from functools import cache
from importlib import import_module, metadata
from pathlib import Path

from alembic.runtime.plugins import Plugin

GROUP = "alembic.plugins"


@cache
def load_alembic_plugin() -> None:
    """Set up the plugin as Alembic does, unless Alembic has found its entry point."""
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    ((name, module),) = project["entry-points"][GROUP].items()
    if name not in metadata.entry_points(group=GROUP).names:
        Plugin.setup_plugin_from_module(import_module(module), name)
