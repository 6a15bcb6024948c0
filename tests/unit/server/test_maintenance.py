"""The server's periodic maintenance."""

import pytest

from taskmq._stores.base import Maintain, Maintained
from tests.support.waiting import until
from tests.unit.server.kit import Running


def test_one_sweep_deletes_a_backlog_of_many_rounds(alone: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    """With one round for each sweep, this backlog would take more than four minutes."""
    backlog = [Maintained(deleted=1, more=True)] * 500

    def maintain(_: Maintain) -> Maintained:
        return backlog.pop() if backlog else Maintained()

    monkeypatch.setattr(alone.application.node.stores.of(alone.environment), "maintain", maintain)
    until(lambda: not backlog)
