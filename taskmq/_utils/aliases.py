"""Keep the earlier names in a module working. ``_compat/names.py`` lists them."""

from __future__ import annotations

import sys
from importlib import import_module


def install_earlier_names(module_name: str) -> None:
    """Make a module resolve its earlier names when they are used."""

    def find_attribute(name: str) -> object:
        target = import_module("taskmq._compat.names").EARLIER_NAMES[module_name].get(name)
        if target is None:
            raise AttributeError(f"module {module_name!r} has no attribute {name!r}")
        compat_module, _, current_name = target.rpartition(".")
        return getattr(import_module(f"taskmq._compat.{compat_module}" if compat_module else module_name), current_name)

    vars(sys.modules[module_name])["__getattr__"] = find_attribute
