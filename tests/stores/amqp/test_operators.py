"""Operator actions on RabbitMQ lose no dead letter, and unsupported queries raise clear errors."""

import json
import uuid
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest

from taskmq import App
from taskmq._stores.amqp.rpc import Steps
from taskmq._stores.amqp.store import AmqpStore
from taskmq._stores.base import Line, Wait
from taskmq.cli.errors import OK
from taskmq.cli.formatters import replay_outcomes
from taskmq.errors import ConfigError, TransportError
from taskmq.state import TaskState
from tests.stores.amqp.real_time import RealTime
from tests.stores.factories import rabbitmq, rabbitmq_with_state
from tests.support.rabbitmq_server import GROUP, rabbitmq_server
from tests.support.waiting import until
from tests.unit.web.shop import links, opened

pytestmark = GROUP


def _die(kit: RealTime, *names: str, **options: Any) -> None:
    for name in names:
        kit.enqueue(name, **options)
        kit.soon(1)
        kit.die(name)


def _line(kit: RealTime) -> tuple[AmqpStore, str]:
    """The store, and what the broker calls the line of its tasks."""
    store = kit.store
    assert isinstance(store, AmqpStore)
    return store, f"{store._names.prefix}.q.q.0"


def _delete_line(kit: RealTime) -> None:
    """As with the broker's own tools."""
    store, line = _line(kit)

    def delete(channel: Any) -> Steps[None]:
        yield partial(channel.queue_delete, line)

    store._publish_link.ask(delete)


def test_deleted_queue_is_recreated(kit: RealTime) -> None:
    """Existing consumers receive its next task, and a later worker finds this queue and all others."""
    kit.enqueue("A")
    assert kit.soon(1) == ["A"]
    assert not kit.store.wait(Wait(queues=["q"], timeout=0.1))
    _delete_line(kit)
    assert not kit.store.wait(Wait(queues=["q"], timeout=0.5))
    kit.enqueue("B")
    assert kit.store.wait(Wait(queues=["q"], timeout=10))
    assert kit.soon(1) == ["B"]
    kit.enqueue("C", queue="other")
    _delete_line(kit)
    second_store = kit.open()
    with pytest.raises(TransportError, match="404 NOT_FOUND"):
        kit.claim(9, "q", "other", store=second_store)
    assert kit.soon(1, "q", "other", store=second_store) == ["C"]


@pytest.mark.parametrize("kit", [rabbitmq, rabbitmq_with_state], ids=["alone", "state"], indirect=True)
def test_a_dead_letter_can_be_replayed_into_a_new_queue(kit: RealTime) -> None:
    _die(kit, "A", priority=3)
    _die(kit, "B", partition="!x")
    outcomes = list(replay_outcomes(kit.store, [kit.id("A"), kit.id("B")], "new"))
    assert [code for _, code, _ in outcomes] == [OK, OK]
    assert sorted(kit.soon(2, "new")) == ["A", "B"]
    if kit.store.facts.records:
        assert kit.info("A").queue == "new"


def test_a_dead_letter_returns_to_a_queue_that_was_deleted(kit: RealTime) -> None:
    _die(kit, "A")
    _delete_line(kit)
    kit.replay("A")
    assert kit.soon(1) == ["A"]


@pytest.fixture
def full(kit: RealTime) -> Iterator[RealTime]:
    """A dead letter, and a queue that has more tasks than a policy allows."""
    _die(kit, "A")
    kit.enqueue("B", "C")
    server, (_, line) = rabbitmq_server(), _line(kit)
    policy = json.dumps({"max-length": 1, "overflow": "reject-publish"})
    server.control("set_policy", "--apply-to", "queues", "full", f"^{line}$", policy)
    yield kit
    server.control("clear_policy", "full")


def test_a_dead_letter_that_the_broker_refuses_stays(full: RealTime) -> None:
    with pytest.raises(TransportError, match="506 RESOURCE_ERROR - a queue is at a length limit"):
        full.replay("A")
    assert full.find(states=[TaskState.FAILED]) == ["A"]


def test_queue_listing_shows_only_dead_letters(kit: RealTime) -> None:
    """They come page by page, the latest death first, or from the other end; of what waits a broker shows nothing."""
    _die(kit, "A", "B", "C")
    for backwards, order in ((False, "CBA"), (True, "ABC")):
        page = kit.store.line(Line(queue="q", state=TaskState.FAILED, limit=2, backwards=backwards))
        second_page = kit.store.line(
            Line(queue="q", state=TaskState.FAILED, limit=2, backwards=backwards, after=page.cursor)
        )
        assert [kit.name(task.id) for task in (*page.tasks, *second_page.tasks)] == list(order)
        assert second_page.cursor is None
    with pytest.raises(ConfigError, match="amqp:// cannot list waiting tasks; redis://"):
        kit.store.line(Line(queue="q", state=TaskState.QUEUED))
    assert kit.store.partitions("q", stopped=True, limit=10) == []
    assert kit.store.samples([1, 2]) == [None, None]


def test_dashboard_shows_queue_state() -> None:
    with App(rabbitmq_server().url(), namespace=uuid.uuid4().hex) as app:
        app.ref("send", queue="mail").enqueue()
        with opened(app) as visitor:
            page = visitor.get("/")
        assert (page.status, "/queues/mail" in links(page)) == (200, True)
        app.store.flush()


def test_a_queue_whose_partitions_a_worker_holds_is_not_deleted(kit: RealTime) -> None:
    """The broker does not count what waits in a worker's hands; after a pause it does."""
    kit.enqueue("A", "B", partition="!a")
    kit.soon(1)
    kit.ack("A")
    assert kit.soon(1) == ["B"]
    kit.retry("B", 3600)
    with pytest.raises(ConfigError, match="pause the queue first"):
        kit.store.delete_queue("q")
    kit.store.pause_queue("q", True)
    until(lambda: kit.store.stats()[0].ready == 1)
    assert not kit.store.delete_queue("q")


def test_a_queue_that_may_have_delayed_tasks_is_not_deleted(kit: RealTime) -> None:
    """They would have no ready list to return to, and would block the delayed tasks of all queues."""
    kit.enqueue("A", delay=3600)
    with pytest.raises(ConfigError, match="while tasks of any queue are delayed"):
        kit.store.delete_queue("q")


def test_erasing_a_customer_is_rejected(app):
    with pytest.raises(ConfigError, match="cannot find the tasks of 'acme'"):
        app.customer("acme").erase()
