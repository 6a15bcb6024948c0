"""The worker's maintenance thread."""

import time

import pytest

from taskmq import App
from taskmq._stores.base import Maintain, Maintained
from taskmq._worker.services import maintenance

pytestmark = pytest.mark.simulated


def test_deletion_does_not_pause_while_records_remain(monkeypatch: pytest.MonkeyPatch) -> None:
    backlog = [Maintained(deleted=1, more=True)] * (3 * maintenance.MAX_ROUNDS)

    def maintain(_: Maintain) -> Maintained:
        return backlog.pop() if backlog else Maintained()

    with App("memory://") as app:
        app.task(name="noop")(lambda: None)
        monkeypatch.setattr(app.store, "maintain", maintain)
        with app.worker():
            time.sleep(1.5 * maintenance.PERIOD)
            assert not backlog
