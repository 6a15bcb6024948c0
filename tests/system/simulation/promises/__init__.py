"""The promises of taskmq, each as one named check.

Every public function of a module in this package is a check. It takes the ``History`` of a run, and yields a sentence
for each violation.
"""

import importlib
import inspect
import pkgutil
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from tests.system.simulation.history import History


@dataclass(frozen=True)
class Violation:
    promise: str
    text: str

    def __str__(self) -> str:
        return f"{self.promise}: {self.text}"


def _collect_checks() -> dict[str, Callable[[History], Iterator[str]]]:
    modules = [importlib.import_module(f"{__name__}.{module.name}") for module in pkgutil.iter_modules(__path__)]
    return {
        name: function
        for module in modules
        for name, function in inspect.getmembers(module, inspect.isfunction)
        if function.__module__ == module.__name__ and not name.startswith("_")
    }


CHECKS = _collect_checks()


def check_all(history: History) -> list[Violation]:
    return [Violation(name, text) for name, check in CHECKS.items() for text in check(history)]
