"""The worker's maintenance thread."""

from __future__ import annotations

import pytest

from taskmq import App
from taskmq.transport.base import Maintain, Maintained
from taskmq.worker.services import maintenance
from tests.support.waiting import until


def test_deletion_does_not_pause_while_records_remain(monkeypatch: pytest.MonkeyPatch) -> None:
    """After its first pause, the thread would pause for an hour, but it deletes the whole backlog first."""
    backlog = [Maintained(deleted=1, more=True)] * (3 * maintenance.MAX_ROUNDS)
    pauses = iter([0.0])

    def maintain(_: Maintain) -> Maintained:
        return backlog.pop() if backlog else Maintained()

    monkeypatch.setattr(maintenance, "_period", lambda: next(pauses, 3600.0))
    monkeypatch.setattr(maintenance, "LAST_REPORT_TRIES", 0)
    with App("memory://") as app:
        app.task(name="noop")(lambda: None)
        monkeypatch.setattr(app.store, "maintain", maintain)
        with app.worker():
            until(lambda: not backlog)
