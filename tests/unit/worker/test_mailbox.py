"""A pool thread's mailbox never loses a wake-up."""

import os
import select
from collections.abc import Iterator
from typing import cast

import pytest

from taskmq._utils.system import Waker
from taskmq._worker.core.local_queue import LocalQueue
from taskmq._worker.core.progress import ProgressBuffer
from taskmq._worker.execution.executor import Executor
from taskmq._worker.pools.processes.pool import ProcessesPool
from taskmq._worker.pools.processes.protocol import Hello


@pytest.fixture
def pool() -> Iterator[ProcessesPool]:
    """A pool of processes before its thread starts: the test listens in its place."""
    unused = cast(Executor, None), lambda: Hello([], [], "", 0, ""), cast(ProgressBuffer, None)
    it = ProcessesPool(LocalQueue(1), *unused, max_tasks=None, max_memory=None)
    it._waker = Waker()
    yield it
    it._waker.close()


def test_wakeup_during_read_does_not_suppress_later_wakeups(
    pool: ProcessesPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    read, heard = os.read, []

    def interrupted(descriptor: int, count: int) -> bytes:
        pool._mail.put(lambda: heard.append("second"))
        return read(descriptor, count)

    pool._mail.put(lambda: heard.append("first"))
    with monkeypatch.context() as patch:
        patch.setattr(os, "read", interrupted)
        pool._on_mail(select.POLLIN)
    assert heard == ["first", "second"]
    pool._mail.put(lambda: heard.append("third"))
    assert select.select([pool._waker.read_fd], [], [], 0)[0]
