"""Faults that are planted in the source, one at a time, to show that the checks can fail."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

PACKAGE = Path(__file__).parents[2] / "taskmq"


@dataclass(frozen=True)
class PlantedFault:
    """A replacement of text in one file of the package."""

    path: str
    original: str
    replacement: str

    def is_in(self, path: Path) -> bool:
        return path.as_posix().endswith(f"/taskmq/{self.path}")

    def apply(self, source: str) -> str:
        assert source.count(self.original) == 1, f"{self.path} must contain this exactly once: {self.original}"
        return source.replace(self.original, self.replacement)


FAULTS: dict[str, PlantedFault] = {}
