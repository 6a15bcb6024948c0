"""Namespaces in layout 1 do not open, and keep their tasks through ``taskmq migrate up``."""

import json
import uuid
from contextlib import ExitStack, closing
from functools import partial

import pytest
from click.testing import CliRunner

from taskmq._stores.amqp import migrate
from taskmq._stores.amqp.connection import BrokerConnection, message
from taskmq._stores.amqp.settings import Settings
from taskmq._stores.amqp.store import AmqpStore
from taskmq._stores.base import Find
from taskmq.cli.migrate import command
from taskmq.errors import ConfigError, StoreFull, TransportUnavailable
from taskmq.state import TaskState
from tests.stores.amqp.real_time import RealTime
from tests.support.rabbitmq_server import GROUP, rabbitmq_server, suspend_queues

pytestmark = GROUP

QUORUM = {"x-queue-type": "quorum", "x-delivery-limit": 1_000_000}
TASK_QUEUE = {**QUORUM, "x-consumer-timeout": 10**10}


@pytest.fixture
def old(tmp_path, monkeypatch):
    """Yield a namespace whose broker queues were declared as layout 1 has them, under a max-length policy.

    The kit's first store stands in for an earlier release: it opens without checks, and declares queues in layout 1.
    """
    folder = tmp_path / f"short-{uuid.uuid4().hex[:12]}"
    folder.mkdir()
    prefix = f"taskmq.{folder.name}"
    queues = {"directory": QUORUM, "workers": QUORUM, "q.q.0": TASK_QUEUE, "dead.q": TASK_QUEUE}
    queues |= {f"q.q.!{number}": {**TASK_QUEUE, "x-single-active-consumer": True} for number in range(8)}
    entry = {"config": None, "marked": [], "priorities": [0], "pairs": [], "shards": True, "dead": True}

    def declare(channel):
        for name, arguments in queues.items():
            yield partial(channel.queue_declare, f"{prefix}.{name}", durable=True, arguments=arguments)
        yield partial(channel.queue_declare, f"{prefix}.roll.q", durable=True)
        yield partial(channel.exchange_declare, f"{prefix}.news", "fanout", durable=True)

    def open_in_layout_1(store):
        store._publish_link.connect()
        store._queue_registry.read_layout()
        store._names.arguments = lambda name, *_: queues[name.removeprefix(f"{prefix}.")]

    with closing(BrokerConnection(Settings(rabbitmq_server().url()), "test")) as link:
        link.ask(declare)
        contents = json.dumps({"revision": 3, "queues": {"q": entry}, "steps": 0}).encode()
        link.publish([message(f"{prefix}.directory", contents, "")])
    with ExitStack() as stack:
        with monkeypatch.context() as patch:
            patch.setattr(AmqpStore, "open", open_in_layout_1)
            kit = stack.enter_context(RealTime(folder))
        kit.namespace = folder.name
        yield kit


def run(kit, operation):
    return CliRunner().invoke(command, [operation, "--url", rabbitmq_server().url(), "--namespace", kit.namespace])


def test_layout_1_does_not_open_and_migration_refuses_while_a_worker_consumes(old):
    old.enqueue("A", partition="!a")
    old.enqueue("B", delay=0.1)
    assert sorted(old.soon(2)) == ["A", "B"]
    with pytest.raises(ConfigError, match=r"created by an earlier release.*run taskmq migrate up"):
        old.open()
    for _ in range(8):  # more reads than MAX_RETURNS
        assert "current=000001" in run(old, "status").output
    with pytest.raises(ConfigError, match="still has consumers: stop all workers"):
        migrate.AmqpMigrator(rabbitmq_server().url(), old.namespace).up()
    old.store.close()
    assert run(old, "up").output.endswith("applied=1 current=000002\n")
    old.store = old.open()


def test_interrupted_migration_continues_and_keeps_tasks_in_order(old, monkeypatch):
    old.enqueue("dead")
    assert old.claim() == ["dead"]
    old.die("dead")
    old.enqueue("P1", "P2", "P3")
    old.enqueue("O1", "O2", "O3", partition="!a")
    old.enqueue("delayed", delay=1.5)
    old.store.close()
    move, calls = migrate._move, []

    def interrupted(link, source, target):
        calls.append(target)
        if target.endswith(("directory", "q.q.0")) and calls.count(target) == 1:
            raise ConnectionError
        move(link, source, target)

    monkeypatch.setattr(migrate, "_move", interrupted)
    monkeypatch.setattr(migrate, "BATCH", 2)
    for _ in range(2):
        assert isinstance(run(old, "up").exception, ConnectionError)
        with pytest.raises(ConfigError, match="was interrupted: run taskmq migrate up"):
            old.open()
    assert run(old, "up").output.endswith("applied=1 current=000002\n")
    assert run(old, "up").output.endswith("applied=0 current=000002\n")

    old.store = old.open()
    assert [task.id for task in old.store.find(Find(states=[TaskState.FAILED])).tasks] == [old.id("dead")]
    ran = []
    for _ in range(7):
        ran += old.soon(1)
        old.ack(ran[-1])
    assert [[name for name in ran if name[0] == kind] for kind in "POd"] == [
        ["P1", "P2", "P3"],
        ["O1", "O2", "O3"],
        ["delayed"],
    ]
    old.store.pause_queue("q", True)
    with pytest.raises(StoreFull):  # noqa: PT012
        for number in range(30):
            old.enqueue(f"T{number}")


@pytest.mark.parametrize("name", ["q.q.0", "dead.q"])
def test_migration_does_not_begin_while_a_queue_is_unresponsive(old, name):
    old.enqueue("A", "B")
    old.store.close()
    migrator = migrate.AmqpMigrator(rabbitmq_server().url(), old.namespace)
    with (
        suspend_queues(f"taskmq.{old.namespace}.{name}"),
        pytest.raises(TransportUnavailable, match="its tasks cannot be counted"),
    ):
        migrator.up()
    with pytest.raises(ConfigError, match="created by an earlier release"):  # not an interrupted migration
        old.open()
    assert run(old, "up").output.endswith("applied=1 current=000002\n")
    old.store = old.open()
    assert old.soon(2) == ["A", "B"]


@pytest.mark.parametrize("suspended_queue", ["old", "temporary"])
def test_migration_keeps_the_tasks_of_a_queue_that_stops_responding(old, suspended_queue, monkeypatch):
    old.enqueue("A", "B")
    old.store.close()
    name, move = f"taskmq.{old.namespace}.q.q.0", migrate._move
    with ExitStack() as suspension, monkeypatch.context() as patch:

        def suspend_and_move(link, source, target):
            if name == (source if suspended_queue == "old" else target):
                suspension.enter_context(suspend_queues(source))
            move(link, source, target)

        patch.setattr(migrate, "_move", suspend_and_move)
        with pytest.raises(TransportUnavailable, match="its tasks cannot be counted"):
            migrate.AmqpMigrator(rabbitmq_server().url(), old.namespace).up()
    assert run(old, "up").output.endswith("applied=1 current=000002\n")
    old.store = old.open()
    assert old.soon(2) == ["A", "B"]


def test_heartbeat_without_min_priority_is_read(kit):
    now, registry = kit.store.now(), kit.store._worker_registry
    kit.enqueue("A")  # creates the namespace
    worker = {"id": "old", "host": "host", "pid": 1, "queues": ["q"], "pool": "thread", "concurrency": 1}
    worker |= {"version": "1.1.0", "started_at": now}
    row = {"id": "old", "seen_at": now, "until": now + 3600 * 10**6, "worker": worker, "waiting": [], "claimed": []}
    kit.store._publish_link.publish([message(kit.store._names.workers, json.dumps(row).encode(), "old")])
    assert [(row.id, row.min_priority) for row in registry.read()] == [("old", 0)]
