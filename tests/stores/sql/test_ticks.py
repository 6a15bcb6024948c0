"""Ticks whose SQL transaction does not commit."""

import multiprocessing
import os
import signal
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from taskmq._jobs.schedules.scheduler import decide_due
from taskmq._model.message import Message
from taskmq._rules.schedule import MINUTE, Definition, Interval
from taskmq._stores.base import Find
from taskmq._stores.sql.operations import schedules
from taskmq._stores.sql.session import Session
from taskmq.schedules import put
from taskmq.testing.clock import FakeClock
from tests.stores.factories import STORES
from tests.stores.sql.helpers import message

TIMEOUT = 30.0


@pytest.mark.parametrize("name", ["sqlite", "postgresql", "mariadb"])
def test_a_kill_before_the_commit_leaves_the_tick_to_others(name: str, tmp_path: Path) -> None:
    """The tasks were written, and are gone with the schedule's step; who looks next makes them, once."""
    clock = FakeClock()

    def killed() -> None:
        enqueue = schedules.enqueue

        def die(session: Session, messages: Sequence[Message], *args: object) -> None:
            enqueue(session, messages, *args)
            os.kill(os.getpid(), signal.SIGKILL)

        schedules.enqueue = die  # type: ignore[assignment]
        decide_due(STORES[name](clock, tmp_path))

    with closing(STORES[name](clock, tmp_path)) as store:
        for number in range(20):
            put(store, f"s{number}", Definition(task=replace(message(), id=""), trigger=Interval(MINUTE)))
        clock.advance(60)
        child = multiprocessing.get_context("fork").Process(target=killed)
        child.start()
        child.join(TIMEOUT)
        assert child.exitcode == -signal.SIGKILL
        assert store.find(Find()).tasks == []
        for _ in range(2):
            decide_due(store)
        assert sorted(tag for task in store.find(Find()).tasks for tag in task.tags) == sorted(
            f"schedule:s{number}" for number in range(20)
        )
