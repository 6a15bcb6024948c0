"""How an idle worker is notified of work on Redis."""

from __future__ import annotations

import secrets

import pytest

from taskmq._utils.ids import new_id
from taskmq.message import Message
from taskmq.transport.base import Publish, Wait
from taskmq.transport.redis import wakeup
from taskmq.transport.redis.open import open_url
from tests.support.servers import redis_server


@pytest.mark.parametrize("filtered", [False, True])
def test_only_filtering_worker_peeks_before_claim(monkeypatch: pytest.MonkeyPatch, filtered: bool) -> None:
    """A token wakes an idle worker immediately, unless the worker might not be able to run the task."""
    monkeypatch.setattr(wakeup, "IDLE_BEFORE_DIRECT_CLAIM", -1.0)
    store = open_url(redis_server().url(f"{secrets.token_hex(4)}:"))
    looks: list[None] = []

    def check_for_work() -> tuple[bool, float | None]:
        looks.append(None)
        return len(looks) > 1, None

    store.publish(Publish(messages=[Message(id=new_id(), queue="q", handler="h", body=b"{}")]))
    assert store._wakeup.wait(
        Wait(queues=["q"], timeout=20, without=[("other", "")] if filtered else []), check_for_work
    )
    assert len(looks) == 1 + filtered
    store.close()


def test_wait_for_imminent_task_returns(monkeypatch: pytest.MonkeyPatch) -> None:
    """Redis 6.2 would wait forever if the timeout were one millisecond."""
    store = open_url(redis_server().url(f"{secrets.token_hex(4)}:"))
    timeouts: list[float] = []

    def block(command: tuple[bytes | str, ...], seconds: float) -> None:
        timeouts.append(float(command[-1]))

    monkeypatch.setattr(store._wakeup._runner, "block", block)
    assert store._wakeup.wait(Wait(queues=["q"], timeout=20), lambda: (bool(timeouts), 0.0))
    assert timeouts == [0.002]
    store.close()
