"""RabbitMQ policies either do no harm, or are named before they do."""

import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from taskmq._stores.amqp import claims, delay_queues
from taskmq._stores.amqp.migrate import AmqpMigrator
from taskmq._stores.amqp.queue_registry import counts
from taskmq._stores.amqp.rpc import get_requests
from taskmq._stores.base import Find, Wait
from taskmq._stores.registry import open_store
from taskmq.errors import ConfigError, StoreFull, TaskMQError
from taskmq.state import TaskState
from tests.stores.amqp.real_time import RealTime
from tests.stores.factories import rabbitmq, rabbitmq_with_state
from tests.support.rabbitmq_server import GROUP, rabbitmq_server
from tests.support.servers import free_port
from tests.support.waiting import until

pytestmark = GROUP

DEAD = Find(states=[TaskState.FAILED])


@pytest.fixture
def under(tmp_path: Path) -> Iterator[Callable[..., RealTime]]:
    """Open a namespace under one of the shared broker's policies."""
    with ExitStack() as stack:

        def open_namespace(policy, factory=rabbitmq):
            folder = tmp_path / f"{policy}-{uuid.uuid4().hex[:12]}"
            folder.mkdir()
            return stack.enter_context(RealTime(folder, factory))

        yield open_namespace


def fill(kit, **options):
    """Enqueue until the queue is full, and return the names of the confirmed tasks."""
    confirmed = []
    for number in range(30):
        try:
            kit.enqueue(f"T{number}", **options)
        except StoreFull:
            return confirmed
        confirmed.append(f"T{number}")
    pytest.fail("the length limit rejected nothing")


@pytest.mark.parametrize("partition", [None, "!a"])
def test_max_length_rejects_new_tasks_and_keeps_confirmed_ones(under, partition):
    kit = under("short")
    for name in fill(kit, partition=partition):
        assert kit.soon(1) == [name]
        kit.ack(name)


def test_retry_into_a_full_queue_does_not_block_the_worker(under):
    kit = under("short")
    kit.enqueue("A")
    assert kit.claim() == ["A"]
    confirmed = fill(kit)
    kit.retry("A", 0)
    assert kit.soon(len(confirmed)) == confirmed


def test_delivery_limit_survives_many_process_starts_and_dead_letter_listings(under):
    kit = under("limited")
    kit.enqueue("A", "B")
    kit.claim()
    kit.die("A")
    for _ in range(25):
        assert [task.id for task in kit.store.find(DEAD).tasks] == [kit.id("A")]
    with closing(kit.open()) as other:
        assert kit.soon(1, store=other) == ["B"]


def run_urgent_tasks(kit, names):
    """Wait for urgent tasks and run them so slowly that all other buffered tasks return to the broker."""
    kit.enqueue(*names, priority=5)
    assert kit.store.wait(Wait(queues=["q"], timeout=30))
    urgent_list = f"{kit.store._names.prefix}.q.q.5"
    until(lambda: not any(buffer.consumers or buffer.ready for buffer in kit.store._claims._buffers))
    until(lambda: not kit.store._claims._is_returning(lambda _: True))
    until(lambda: counts(kit.store._work_link, [urgent_list])[urgent_list] == len(names))
    assert sorted(kit.claim(len(names))) == sorted(names)
    kit.ack(*names)
    time.sleep(3 * claims.BUFFER_TIMEOUT)


@pytest.mark.parametrize("claim_size", [1, claims.LARGE_CLAIM + 1], ids=["polling", "prefetching"])
def test_task_behind_urgent_tasks_stays_below_the_delivery_limit(under, claim_size):
    kit = under("limited", lambda _, folder: rabbitmq(None, folder))  # the broker dates an eviction
    kit.enqueue("A", "B")
    for number in range(15):
        run_urgent_tasks(kit, [f"U{number}.{index}" for index in range(claim_size)])
    assert [task.reason for task in kit.store.find(DEAD).tasks] == []
    assert kit.store.wait(Wait(queues=["q"], timeout=30))
    assert sorted(kit.soon(2)) == ["A", "B"]  # the broker orders them by their last return
    assert kit.claim() == []
    assert not kit.store.wait(Wait(queues=["q"], timeout=0.1))
    kit.enqueue("C")
    assert kit.store.wait(Wait(queues=["q"], timeout=30))


def test_prefetched_task_does_not_overtake_an_urgent_task_that_was_often_returned(under, monkeypatch):
    kit = under("limited")
    kit.enqueue("A", priority=3)
    for number in range(10):
        run_urgent_tasks(kit, [f"U{number}"])
    monkeypatch.setattr(claims, "BUFFER_TIMEOUT", 60)
    claim_size = claims.LARGE_CLAIM + 1
    later_names = [f"A{number}" for number in range(2 * claim_size)]
    kit.enqueue(*later_names, priority=3)
    kit.enqueue(*(f"B{number}" for number in range(claim_size)))
    kit.store.wait(Wait(queues=["q"], timeout=30))
    until(lambda: kit.store._claims.has_buffered(["q"]))
    assert kit.claim(claim_size) == ["A", *later_names[: claim_size - 1]]
    (buffer,) = (buffer for buffer in kit.store._claims._buffers if buffer.ready_list.priority == 3)
    until(lambda: len(buffer.ready) >= claim_size)  # the list is prefetched again
    assert kit.claim(claim_size) == later_names[claim_size - 1 : -1]


@pytest.mark.parametrize("factory", [rabbitmq, rabbitmq_with_state])
def test_task_removed_by_a_policy_becomes_a_dead_letter_that_can_be_replayed(under, factory):
    kit = under("limited", lambda _, folder: factory(None, folder))  # the broker dates the eviction
    kit.enqueue("A")
    store = kit.store

    def reject_until_removed(channel):
        get = get_requests(channel)
        while (received := (yield get(f"{store._names.prefix}.q.q.0"))) is not None:
            channel.basic_reject(received[0].delivery_tag, requeue=True)

    until(lambda: store._work_link.ask(reject_until_removed) or store.find(DEAD).tasks)
    (letter,) = store.find(DEAD).tasks
    assert (letter.id, letter.reason) == (kit.id("A"), "evicted")
    assert "delivery-limit" in letter.error
    assert store.replay([letter.id]) == [True]
    assert kit.soon(1) == ["A"]


def test_message_ttl_never_starts_a_delayed_task_early(under, monkeypatch):
    monkeypatch.setattr(delay_queues, "MIN_CHECKED_DELAY", 0)
    kit = under("cut")
    due = time.monotonic() + 6.5
    kit.enqueue("A", delay=6.5)
    assert kit.soon(1) == ["A"]
    assert time.monotonic() >= due - 0.02


@pytest.mark.parametrize(("policy", "key"), [("ttl", "message-ttl"), ("expires", "expires")])
def test_new_process_names_the_policy_that_removed_the_canary(policy, key, monkeypatch):
    monkeypatch.setattr("taskmq._stores.amqp.queue_registry.BUSY_TIMEOUT", 0.5)
    url, namespace = rabbitmq_server().url(), f"{policy}-{uuid.uuid4().hex[:12]}"

    message, deadline = "no error", time.monotonic() + 120
    while not (f"a policy with {key}" in message and "taskmq migrate up" in message):
        assert time.monotonic() < deadline, message
        try:
            open_store(url, namespace=namespace).close()
        except TaskMQError as error:
            message = str(error)


@pytest.mark.parametrize("removed", ["canary", "directory"])
def test_migrate_repairs_a_namespace_whose_queue_was_removed(under, removed):
    kit = under("repaired")
    kit.enqueue("A")
    kit.store._delete([getattr(kit.store._names, removed)])
    with pytest.raises(ConfigError, match=f"{removed} is gone: a policy with expires"):
        kit.open()
    AmqpMigrator(rabbitmq_server().url(), kit.store._names.prefix.removeprefix("taskmq.")).up()
    kit.store = kit.open()
    kit.enqueue("B")
    assert kit.soon(2) == ["A", "B"]


@pytest.mark.parametrize(
    ("policy", "setting"),
    [("ttl", "message-ttl=1500"), ("expires", "expires=1500"), ("dropping", "overflow=drop-head")],
)
def test_management_api_rejects_an_unsafe_policy_at_start(policy, setting):
    server = rabbitmq_server()
    url = server.url("guest", management=f"http://127.0.0.1:{server.management_port}")
    with pytest.raises(ConfigError, match=rf"the policy 'policy-\d' sets {setting} on taskmq\..*set_policy"):
        open_store(url, namespace=f"{policy}-{uuid.uuid4().hex[:12]}")


def test_management_api_accepts_safe_policies_and_names_a_missing_tag():
    server, namespace = rabbitmq_server(), f"limited-{uuid.uuid4().hex[:12]}"
    api = f"127.0.0.1:{server.management_port}"
    with closing(open_store(server.url(management=f"http://guest:guest@{api}"), namespace=namespace)) as store:
        assert {finding.check for finding in store.checkup()} <= {"consumer-timeout"}
    with pytest.raises(ConfigError, match='does not let user "app" read policies'):
        open_store(server.url(management=f"http://{api}"), namespace=namespace)


def test_unreachable_management_api_is_only_a_warning():
    url = rabbitmq_server().url(management=f"http://127.0.0.1:{free_port()}")
    with closing(open_store(url, namespace=uuid.uuid4().hex)) as store:
        assert [finding.level for finding in store.checkup() if finding.check == "management"] == ["warning"]
        store.flush()
