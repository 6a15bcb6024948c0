"""Sorted ready lists that can be read merged, or filtered by what a claim can run (model.md §8)."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from heapq import merge
from typing import Generic, NamedTuple, TypeVar

from sortedcontainers import SortedList


class Spec(NamedTuple):
    """What a claim must support to receive a task: its handler, its version, and whether it has a limit."""

    handler: str
    version: str
    keyed: bool


Runs = Callable[[Spec], bool]
E = TypeVar("E")


class ReadyLists(Generic[E]):
    """One sorted list for each spec, so that the first entry of some specs is found without scanning the others."""

    def __init__(self) -> None:
        self._lines: dict[Spec, SortedList[E]] = {}

    def __bool__(self) -> bool:
        return bool(self._lines)

    def __len__(self) -> int:
        return sum(map(len, self._lines.values()))

    def add(self, entry: E, spec: Spec) -> None:
        """Insert an entry in sort order."""
        line = self._lines.get(spec)
        if line is None:
            line = self._lines[spec] = SortedList()
        line.add(entry)

    def remove(self, entry: E, spec: Spec) -> None:
        """Remove an entry."""
        line = self._lines[spec]
        line.remove(entry)
        if not line:
            del self._lines[spec]

    def walk(self, runs: Runs | None = None) -> Iterator[E]:
        """Iterate over the entries in order, limited to the specs that ``runs`` accepts if it is given."""
        lines = [line for spec, line in self._lines.items() if runs is None or runs(spec)]
        return iter(lines[0]) if len(lines) == 1 else merge(*lines)  # type: ignore[type-var]

    def each(self) -> Iterator[Iterator[E]]:
        """Return an iterator over each spec's list."""
        return map(iter, self._lines.values())
