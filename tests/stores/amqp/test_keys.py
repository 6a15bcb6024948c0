"""Idempotency keys in real time, with a state database."""

import pytest

from taskmq import TaskState
from tests.stores.amqp.real_time import RealTime
from tests.stores.factories import rabbitmq_with_state
from tests.support.rabbitmq_server import GROUP

pytestmark = [GROUP, pytest.mark.parametrize("kit", [rabbitmq_with_state], ids=["sqlite"], indirect=True)]


def test_enqueue_keeps_a_key_taken_while_its_task_lives(kit: RealTime) -> None:
    kit.enqueue("A", key="k")
    kit.claim()
    assert kit.enqueue("B", key="k")[0].id == kit.id("A")
    kit.retry("A", delay=0.2)
    assert kit.enqueue("B", key="k")[0].id == kit.id("A")
    assert kit.soon(1) == ["A"]
    kit.ack("A")
    assert kit.enqueue("B", key="k")[0].id == kit.id("A")


def test_enqueue_of_a_duplicate_changes_nothing(kit: RealTime) -> None:
    kit.enqueue("A", key="k", delay=0.5)
    before = kit.info("A")
    kit.enqueue("A2", key="k", delay=0.5)
    assert kit.store.get([before.id]) == [before]
    assert kit.soon(1) == ["A"]
    assert kit.claim() == []


def test_task_that_expires_unstarted_frees_its_key(kit: RealTime) -> None:
    kit.enqueue("A", key="k", expires=10)
    kit.enqueue("B")
    kit.advance(10)
    assert kit.soon(1) == ["B"]
    assert kit.state("A") is TaskState.EXPIRED
    assert not kit.enqueue("C", key="k")[0].duplicate
