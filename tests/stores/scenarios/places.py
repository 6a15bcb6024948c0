"""Open, flush and close a scenario's stores, and control their fake clock. This is the base of Kit."""

from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import Self

from taskmq._stores.base import Maintain, Maintained, Store
from taskmq.errors import TransportError
from taskmq.testing.clock import FakeClock

Factory = Callable[[FakeClock, Path], Store]

SECOND = 1_000_000
LEASE = 30.0
MANY_ROUNDS = 1000


def us(seconds: float) -> int:
    """Convert seconds to microseconds, the store's unit of time."""
    return round(seconds * SECOND)


class Places:
    """A context manager for a scenario's main store and any others that it opens. Removes their data on exit."""

    def __init__(self, factory: Factory, folder: Path) -> None:
        self.clock = FakeClock()
        self.place = folder
        self._factory = factory
        self._opened: list[Store] = []
        self._folders: set[Path] = set()
        self.store = self.open()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            self._leave_nothing_behind()
        except TransportError:
            if error is None:
                raise
        finally:
            for store in self._opened:
                store.close()

    def _leave_nothing_behind(self) -> None:
        """Flush the stores, except those of SQL, whose servers empty a location before they reuse it."""
        if (self.store.is_shared or self.store.is_durable) and not self.store.facts.transactions:
            for folder in self._folders:
                store = self._factory(self.clock, folder)
                store.flush()
                store.close()

    def open(self) -> Store:
        """Open another store on the same data, with the same clock."""
        return self._open(self.place)

    def elsewhere(self) -> Store:
        """Open a store on a separate test database."""
        folder = self.place.with_name(f"{self.place.name}{len(self._folders)}")
        folder.mkdir()
        return self._open(folder)

    def _open(self, folder: Path) -> Store:
        self._folders.add(folder)
        store = self._factory(self.clock, folder)
        self._opened.append(store)
        return store

    # ── time ──

    @property
    def now(self) -> int:
        """The store's current time, in microseconds."""
        return self.clock.now()

    def advance(self, seconds: float) -> None:
        """Advance the fake clock."""
        self.clock.advance(seconds)

    def lose_leases(self) -> None:
        """Advance the clock until default-length leases expire, then run maintenance."""
        self.advance(LEASE + 1)
        self.maintain()

    def maintain(self) -> Maintained:
        """Run maintenance until no work remains, and return the totals."""
        promoted = reaped = deleted = 0
        for _ in range(MANY_ROUNDS):
            done = self.store.maintain(Maintain())
            promoted, reaped, deleted = promoted + done.promoted, reaped + done.reaped, deleted + done.deleted
            if not done.more:
                return Maintained(promoted=promoted, reaped=reaped, deleted=deleted)
        raise AssertionError("maintain keeps reporting more work")
