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
        self._by_spec: dict[Spec, SortedList[E]] = {}

    def __bool__(self) -> bool:
        return bool(self._by_spec)

    def __len__(self) -> int:
        return sum(map(len, self._by_spec.values()))

    def add(self, entry: E, spec: Spec) -> None:
        """Insert an entry in sort order."""
        ready_list = self._by_spec.get(spec)
        if ready_list is None:
            ready_list = self._by_spec[spec] = SortedList()
        ready_list.add(entry)

    def remove(self, entry: E, spec: Spec) -> None:
        """Remove an entry."""
        ready_list = self._by_spec[spec]
        ready_list.remove(entry)
        if not ready_list:
            del self._by_spec[spec]

    def walk(self, runs: Runs | None = None) -> Iterator[E]:
        """Iterate over the entries in order, limited to the specs that ``runs`` accepts if it is given."""
        ready_lists = [ready_list for spec, ready_list in self._by_spec.items() if runs is None or runs(spec)]
        return iter(ready_lists[0]) if len(ready_lists) == 1 else merge(*ready_lists)  # type: ignore[type-var]

    def by_spec(self) -> Iterator[Iterator[E]]:
        """Return an iterator over each spec's list."""
        return map(iter, self._by_spec.values())
