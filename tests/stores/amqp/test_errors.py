"""Unsupported features and broker failures raise prompt errors that name the remedy."""

import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from typing import Any, get_args

import pytest

from taskmq import App, Limit, QueueConfig
from taskmq._stores.amqp.connection import BrokerConnection
from taskmq._stores.amqp.rpc import Steps
from taskmq._stores.amqp.store import AmqpStore
from taskmq._stores.base import Claim, Settle, Settlement, Wait
from taskmq._stores.registry import open_store
from taskmq.errors import ConfigError, InvalidArgument, OutcomeUnknown, TransportUnavailable
from taskmq.outcome import Ack
from tests.support.rabbitmq_server import GROUP, Alarm, rabbitmq_server
from tests.support.servers import free_port
from tests.support.waiting import until
from tests.system.torture.proxy import Proxy

pytestmark = GROUP


@pytest.fixture
def app() -> Iterator[App]:
    app = App(rabbitmq_server().url(), namespace=uuid.uuid4().hex)
    app.task(name="send", queue="mail")(lambda: None)
    yield app
    app.store.flush()
    app.close()


@pytest.mark.parametrize(
    ("options", "expected_error"),
    [
        ({"key": "k"}, r"key= requires a state database on RabbitMQ: add \?state="),
        ({"limit": Limit("k", 1)}, r"amqp:// cannot enforce limits across workers \(limit=\); redis://"),
        ({"partition": "acct"}, r'amqp:// supports only ordered partitions; use "!acct"'),
        (
            {"partition": "!acct", "delay": 5},
            r"ordered partitions do not support delayed tasks on amqp://; enqueue",
        ),
    ],
    ids=("key", "limit", "parallel partition", "delay in an ordered partition"),
)
def test_unsupported_task_option_is_rejected_at_enqueue(app: App, options: dict[str, Any], expected_error: str) -> None:
    app.queue("mail").configure(on_dead="continue")
    with pytest.raises(InvalidArgument, match=expected_error):
        app.ref("send", queue="mail").using(**options).enqueue()
    assert [stats.ready + stats.scheduled for stats in app.store.stats()] == [0]


@pytest.mark.parametrize(
    ("config", "field"),
    [
        (QueueConfig(order="aging"), 'order="aging"'),
        (QueueConfig(rate="5/s"), "rate"),
        (QueueConfig(max_running=1), "max_running"),
        (QueueConfig(max_queued=1), "max_queued"),
        (QueueConfig(on_dead="hold"), 'on_dead="hold"'),
    ],
    ids=("order", "rate", "max_running", "max_queued", "on_dead"),
)
def test_unsupported_queue_setting_is_rejected_at_startup(config: QueueConfig, field: str) -> None:
    app = App(rabbitmq_server().url(), namespace="refused", queues={"mail": config})
    with pytest.raises(ConfigError, match=f"queue 'mail': amqp:// does not support {field}; redis://"):
        app.store  # noqa: B018  # opens it


def test_unsupported_features_are_rejected(app: App) -> None:
    handle = app.ref("send", queue="mail").enqueue()
    with pytest.raises(ConfigError, match=r"amqp:// keeps no results, only dead letters: add \?state="):
        handle.result(timeout=1)
    with pytest.raises(ConfigError, match=r"amqp:// cannot cancel a task: .* redis://"):
        handle.cancel()
    with pytest.raises(ConfigError, match="does not support workflows: use one of redis://"):
        app.start(app.ref("send", queue="mail").step())
    app.every("5s")(app.task(name="tick")(lambda: None))
    with pytest.raises(ConfigError, match="does not support schedules: ticks are decided in a database, so add"):
        app.run_worker()


def test_permission_error_lists_required_grants() -> None:
    with pytest.raises(
        ConfigError, match=r'user "stranger" may not access taskmq\..*: grant .* on \^\(taskmq'
    ) as caught:
        open_store(rabbitmq_server().url("stranger"), namespace="forbidden")
    assert "stranger:stranger" not in str(caught.value)


@pytest.mark.parametrize(
    ("change", "expected_error"),
    [
        (("app:app", "app:wrong"), "rejected the login: ACCESS_REFUSED"),
        (("/?heartbeat", "/nowhere?heartbeat"), "rejected the login: NOT_ALLOWED - vhost nowhere not found"),
        (("heartbeat=5", "heartbeat=x"), "heartbeat=x is not a number of seconds from 1 to 3600"),
        (("heartbeat", "heart"), "unknown option 'heart'; there are state, heartbeat, "),
        (("heartbeat=5", "verify=verify_none"), "verify requires TLS; use amqps://"),
    ],
    ids=("password", "virtual host", "heartbeat", "option", "tls"),
)
def test_a_url_that_does_not_work_is_explained(change: tuple[str, str], expected_error: str) -> None:
    """Each mistake gets its own words, without a password."""
    with pytest.raises(ConfigError, match=expected_error) as caught:
        open_store(rabbitmq_server().url(heartbeat="5").replace(*change))
    assert ":app@" not in str(caught.value)


def test_a_queue_with_other_arguments_is_named(app: App) -> None:
    store = app.store
    assert isinstance(store, AmqpStore)
    name = f"taskmq.{app.config.namespace}.q.mail.0"

    def ask(operation: str, **kwargs: Any) -> None:
        def work(channel: Any) -> Steps[None]:
            yield partial(getattr(channel, operation), name, **kwargs)

        store._work_link.ask(work)

    ask("queue_declare", durable=True)
    with pytest.raises(ConfigError, match=r"queue taskmq\.\w+\.q\.mail\.0 exists with other arguments .*: delete it"):
        app.ref("send", queue="mail").enqueue()
    ask("queue_delete")
    app.ref("send", queue="mail").enqueue()


def test_unreachable_broker_fails_immediately() -> None:
    port = free_port()
    with pytest.raises(
        TransportUnavailable, match=f"RabbitMQ at 127.0.0.1:{port} cannot be reached .*nothing was sent"
    ):
        open_store(f"amqp://127.0.0.1:{port}")


def test_unresponsive_broker_leaves_outcome_unknown(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    send = app.ref("send", queue="mail")
    send.enqueue()
    store = app.store
    assert isinstance(store, AmqpStore)
    monkeypatch.setattr(store._publish_link, "timeout", 0.3)
    server = rabbitmq_server()
    server.freeze(True)
    try:
        with pytest.raises(OutcomeUnknown, match=r"RabbitMQ did not confirm within 0\.3 s"):
            send.enqueue()
    finally:
        server.freeze(False)
    monkeypatch.undo()
    send.enqueue()
    assert store.stats()[0].ready == 3


@pytest.mark.parametrize("alarm", get_args(Alarm))
def test_broker_alarm_blocks_enqueues_but_not_claims(app: App, monkeypatch: pytest.MonkeyPatch, alarm: Alarm) -> None:
    """``doctor`` reports it. The first enqueue's outcome is unknown, the next is rejected, and workers continue."""
    ran = threading.Event()
    send = app.task(name="first", queue="mail")(ran.set)
    send.enqueue()
    store = app.store
    assert isinstance(store, AmqpStore)
    link: BrokerConnection = store._publish_link
    server = rabbitmq_server()
    assert "alarm" not in [finding.check for finding in store.checkup()]
    server.alarm(alarm, True)
    try:
        assert "alarm" in [finding.check for finding in app.doctor()]
        monkeypatch.setattr(link, "timeout", 1.0)
        with pytest.raises(OutcomeUnknown, match="memory or disk alarm"):
            send.enqueue()
        with pytest.raises(TransportUnavailable, match="RabbitMQ accepts no publishes: memory or disk alarm"):
            send.enqueue()
        with app.worker(queues=["mail"]):
            assert ran.wait(10)
    finally:
        server.alarm(alarm, False)


def test_change_during_an_alarm_does_not_keep_new_workers_from_starting(monkeypatch: pytest.MonkeyPatch) -> None:
    server, namespace, ran = rabbitmq_server(), uuid.uuid4().hex, threading.Event()
    with closing(App(server.url(), namespace=namespace)) as producer:
        producer.ref("send", queue="mail").enqueue()
        store = producer.store
        assert isinstance(store, AmqpStore)
        server.alarm("memory", True)
        try:
            assert "alarm" in [finding.check for finding in store.quick_checkup()]
            with monkeypatch.context() as patch:
                patch.setattr(store._publish_link, "timeout", 5.0)
                with pytest.raises(TransportUnavailable, match="memory or disk alarm"):
                    store.pause_queue("mail", True)
            with closing(App(server.url(), namespace=namespace)) as consumer:
                consumer.task(name="send", queue="mail")(ran.set)
                with consumer.worker():
                    assert ran.wait(10)
                    server.alarm("memory", False)
        finally:
            server.alarm("memory", False)
        until(lambda: "alarm" not in [finding.check for finding in store.quick_checkup()])
        store.pause_queue("reports", True)  # follows anything that the rejected change left on the connection
        assert [stats.name for stats in store.stats() if stats.config.paused] == ["reports"]
        store.flush()


def test_new_process_tries_every_host_of_the_url() -> None:
    server = rabbitmq_server()
    url = server.url().replace("@", f"@127.0.0.1:{free_port()},127.0.0.1:{free_port()},")
    with closing(open_store(url, namespace=uuid.uuid4().hex)) as store:
        assert store.stats() == []
        assert "alarm" not in [finding.check for finding in store.checkup()]
        store.flush()


def test_proxy_without_a_broker_is_reported_as_unavailable() -> None:
    """The proxy accepts each connection and closes it, which pika takes for a failed login."""
    with (
        closing(Proxy(("127.0.0.1", free_port()))) as proxy,
        pytest.raises(TransportUnavailable, match="cannot be reached"),
    ):
        open_store(f"amqp://127.0.0.1:{proxy.port}")


def test_settle_is_rejected_while_the_loss_of_a_shard_is_still_unnoticed(monkeypatch: pytest.MonkeyPatch) -> None:
    """A resumed worker finds all its connections closed, and its I/O thread handles them one at a time."""
    server, main_lost = rabbitmq_server(), threading.Event()
    with closing(Proxy(("127.0.0.1", server.port))) as proxy:
        url = server.url().replace(f":{server.port}", f":{proxy.port}")
        with App(url, namespace=uuid.uuid4().hex) as app:
            app.queue("q").configure(on_dead="continue")
            app.ref("h", queue="q", partition="!x").enqueue()
            claim = Claim(queues=["q"], worker="w", limit=1, lease=30_000_000)
            while not (deliveries := app.store.claim(claim).deliveries):
                assert app.store.wait(Wait(queues=["q"], timeout=20))
            link = app.store._work_link
            on_lost = link._on_lost

            def lose_shards_meanwhile() -> None:
                on_lost()
                if not main_lost.is_set():
                    proxy.cut()
                    main_lost.set()
                    time.sleep(0.5)

            monkeypatch.setattr(link, "_on_lost", lose_shards_meanwhile)
            link.do(link.renew)
            assert main_lost.wait(20)
            assert app.store.settle(Settle(items=[Settlement(deliveries[0], Ack())])) == [False]
            app.store.flush()


def test_order_is_rejected_unless_its_queue_continues_after_a_failure() -> None:
    url, namespace = rabbitmq_server().url(), uuid.uuid4().hex
    with closing(App(url, namespace=namespace, queues={"default": QueueConfig()})) as producer:
        pack = producer.ref("pack", ordered_by="parcel-7")
        with pytest.raises(InvalidArgument, match=r'cannot hold its order.* QueueConfig\(on_dead="continue"'):
            pack.enqueue()
        with closing(App(url, namespace=namespace, queues={"default": QueueConfig(on_dead="continue")})) as worker_app:
            assert worker_app.queue("default").stats().ready == 0
        pack.enqueue()
        producer.store.flush()
