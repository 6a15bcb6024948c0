"""Mutants of pending endings."""

from __future__ import annotations

import pytest

from taskmq.transport.memory import MemoryTransport, core
from taskmq.transport.protocols import aborted, endings
from tests.conformance.mutants import mutant, wrap


@mutant("endings")
def cancelled_parent_records_no_ending(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(core, "has_links", lambda state, **facts: endings.has_links(state, **facts | {"has_children": False}))


@mutant("endings")
def pending_ending_keeps_no_record(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(aborted, "KEPT_FOR_ENDING", 0)


@mutant("endings")
def every_failure_is_a_pending_death(patch: pytest.MonkeyPatch) -> None:
    wrap(patch, MemoryTransport, "_record_ending", lambda original, *args, **_: original(*args, reports_death=True))


@mutant("endings")
def renewal_does_not_prolong_a_death(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        MemoryTransport, "renew_deaths", lambda store, deaths: [death in store._pending_endings for death in deaths]
    )
