"""Retries with new arguments, external ids and aborted tasks, on every store."""

from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from msgspec.structs import replace

from taskmq import App, ConfigError, InvalidArgument, Retry, RetryLater, TaskFailed, TaskState, current
from taskmq._model import envelope
from taskmq._stores.base import Claim, Extend, Maintain, Renewal, Settle, Settlement
from taskmq._stores.common import external_ids
from taskmq._worker.core.failure import after_shutdown
from taskmq._worker.services.aborted import AbortedReporter
from taskmq.outcome import Ack, Dead, Defer
from taskmq.state import TaskInfo
from taskmq.testing.clock import FakeClock
from tests.stores.factories import STORES, rabbitmq_with_state
from tests.support.rabbitmq_server import GROUP
from tests.support.waiting import until

NAMES = ["memory", "postgresql", "mariadb", "redis", "redis-cluster"]


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


@pytest.fixture(params=NAMES)
def app(request: pytest.FixtureRequest, clock: FakeClock, tmp_path: Path) -> Iterator[App]:
    with closing(App("memory://")) as app:
        app._store = (STORES | {"rabbitmq": rabbitmq_with_state})[request.param](clock, tmp_path)
        yield app


def claim(app: App) -> Any:
    (delivery,) = app.store.claim(Claim(queues=["default"], limit=1, worker="w")).deliveries
    return delivery


@pytest.mark.parametrize("app", [*NAMES, pytest.param("rabbitmq", marks=GROUP)], indirect=True)
def test_retry_with_new_arguments_keeps_id_and_position(app: App) -> None:
    seen: list[tuple[str, int, str | None]] = []

    @app.task(retry=Retry(max_attempts=1))
    def page(name: str, number: int = 0) -> int:
        seen.append((name, number, current().attachment))
        if name == "a" and number < 2:
            raise RetryLater(0, args=[name], kwargs={"number": number + 1}, attachment=f"é{number}", extra_attempt=True)
        return number

    app.queue("default").configure(on_dead="continue")  # RabbitMQ cannot hold an order
    first, second = (page.using(ordered_by="x").enqueue(name) for name in "ab")
    with app.worker():
        assert (first.result(30), second.result(30)) == (2, 0)
    assert seen == [("a", 0, None), ("a", 1, "é0"), ("a", 2, "é1"), ("b", 0, None)]
    info = first.info()
    assert (info.attempt, info.max_attempts, len(info.attempts), info.kwargs) == (3, 3, 2, {"number": 2})


@pytest.mark.parametrize("app", ["memory"], indirect=True)
def test_retry_with_unusable_arguments_fails_and_keeps_the_old_ones(app: App) -> None:
    @app.task
    def job(text: str) -> None:
        raise RetryLater(0, args=[1] if text == "type" else ["x" * 300_000])

    with app.worker():
        for text, problem in (("type", "Expected `str`|expected"), ("size", "max_payload")):
            handle = job.enqueue(text)
            with pytest.raises(TaskFailed, match=problem):
                handle.result(30)
            assert handle.info().args == [text]


@pytest.mark.parametrize("app", ["memory"], indirect=True)
def test_extra_attempt_does_not_let_a_shutdown_repeat_a_single_attempt(app: App, clock: FakeClock) -> None:
    @app.task(retry=Retry(max_attempts=1))
    def job() -> None:
        raise RetryLater(60, extra_attempt=True)

    handle = job.enqueue()
    with app.worker():
        until(lambda: handle.state() is TaskState.RETRYING)
    clock.advance(61)
    assert isinstance(after_shutdown(claim(app)), Dead)


def test_tasks_that_share_an_external_id_are_all_found(app: App) -> None:
    uuid, job = uuid4(), app.ref("job")
    first, second = (job.using(external_id=str(uuid)).enqueue(number) for number in (1, 2))
    batch = app.enqueue_many(job.using(external_id="order 7").message(number) for number in range(3))
    assert first.id == uuid.hex != second.id
    for spelling in (uuid, uuid.hex, str(uuid).upper()):
        assert [task.args for task in app.by_external_id(spelling)] == [[1], [2]]
    assert [task.id for task in app.by_external_id("order 7")] == [handle.id for handle in batch]
    repeated = job.using(external_id=uuid).enqueue(2)
    assert (repeated.id, repeated.duplicate, second.duplicate) == (second.id, True, False)
    assert app.by_external_id("unknown") == []


@pytest.mark.parametrize("change", ["args", "attachment"])
def test_repeated_call_is_a_duplicate_after_retries_have_changed_its_task(app, change):
    """A producer repeats its call after a lost response, and a worker may have retried the task meanwhile."""

    @app.task
    def job(number: int) -> None:
        if (attempt := current().attempt) < 3:
            raise RetryLater(0, **{change: [attempt] if change == "args" else str(attempt)})

    handle = job.using(external_id="order 7").enqueue(0)
    with app.worker():
        handle.result(30)
    repeated = job.using(external_id="order 7").enqueue(0)
    assert (repeated.id, repeated.duplicate) == (handle.id, True)
    assert not job.using(external_id="order 7").enqueue(9).duplicate


def test_tasks_of_several_queues_can_share_an_external_id(app: App) -> None:
    first, second = (app.ref("job", queue=queue, external_id="order 7") for queue in ("first", "second"))
    handles = [first.enqueue(0), second.enqueue(1)]
    handles += app.enqueue_many(
        job.using(external_id="order 8").message(2 + at) for at, job in enumerate([first, second])
    )
    assert [handle.info().args for handle in handles] == [[0], [1], [2], [3]]
    assert sorted(task.args for task in app.by_external_id("order 7")) == [[0], [1]]
    assert second.enqueue(1).id == handles[1].id


@pytest.mark.parametrize("has_run", [False, True])
def test_call_with_another_time_queue_key_or_customer_is_no_duplicate(app, clock, has_run):
    job = app.ref("job", external_id="appointment-7")
    job.enqueue(7)
    if has_run:
        app.store.settle(Settle(items=[Settlement(claim(app), Ack())]))
    tomorrow = datetime.fromtimestamp(clock.now() // 10**6 + 86_400, UTC)
    changes = [{"run_after": tomorrow}, {"delay": 60}, {"queue": "other"}, {"partition": "acme"}]
    changes += [{"key": "k"}, {"key": "until", "key_until": "finished"}, {"partition": "acme", "ordered_by": "7"}]
    handles = [job.using(**options).enqueue(7) for options in changes]
    assert not any(handle.duplicate for handle in handles)
    clock.advance(5)
    for options, handle in zip(changes, handles, strict=True):
        assert job.using(**options).enqueue(7).id == handle.id
        handle.cancel()
        assert job.using(**options).enqueue(7).id == handle.id


@pytest.mark.parametrize("has_run", [False, True])
def test_repeated_call_is_a_duplicate_after_its_task_was_started_early(app, has_run):
    job = app.ref("job", external_id="payout-7", delay="1h")
    handle = job.enqueue(7)
    handle.run_now()
    if has_run:
        app.store.settle(Settle(items=[Settlement(claim(app), Ack())]))
    assert job.enqueue(7).id == handle.id
    assert job.using(delay="2h").enqueue(7).id != handle.id


@pytest.mark.parametrize("options", [{}, {"ordered_by": "1001"}])
def test_inherited_customer_counts_like_a_named_one_for_an_external_id(app, options):
    with App("memory://") as shop:
        shop._store = app.store
        mail = shop.ref("mail", queue="mail", external_id="invoice-1001", delay="1h", **options)

        @shop.task(name="bill", partition=lambda customer: customer)
        def bill(customer: str) -> str:
            return mail.enqueue(1001).id

        named = mail.using(partition="cole").enqueue(1001)
        with shop.worker(queues=["default"]):
            acme, bolt, acme_again, cole = (bill.enqueue(name).result(30) for name in ("acme", "bolt", "acme", "cole"))
        assert (acme_again, cole) == (acme, named.id)
        assert len({acme, bolt, cole}) == 3
        shop.handle(bolt).run_now()
        assert mail.using(partition="bolt").enqueue(1001).id == bolt
        assert not mail.using(partition="bolt", delay="1m").enqueue(1001).duplicate


def test_call_is_compared_with_a_task_that_has_no_digest_of_its_options(app):
    """Versions up to 1.4 store such tasks."""
    job = app.ref("job", external_id="payout-7", delay="1h", partition="acme")
    message = job.message(7)
    (handle,) = app.enqueue_many([replace(message, body=envelope.without_option_origins(message.body))])
    assert handle.info()._options_digest is None
    assert job.enqueue(7).id == handle.id
    assert handle.id not in (job.using(delay="2h").enqueue(7).id, job.using(partition="bolt").enqueue(7).id)


def test_repeated_batch_reads_its_tasks_together(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    calls = [*((f"e{number}", 0) for number in range(20)), ("e0", 1), ("e1", 1)]
    messages = [app.ref("job", external_id=external_id).message(number) for external_id, number in calls]
    task_ids = [handle.id for handle in app.enqueue_many(messages)]
    read_sizes: list[int] = []
    get = type(app.store).get
    monkeypatch.setattr(type(app.store), "get", lambda store, ids: read_sizes.append(len(ids)) or get(store, ids))
    handles = app.enqueue_many(messages)
    assert [(handle.id, handle.duplicate) for handle in handles] == [(task_id, True) for task_id in task_ids]
    assert read_sizes[-2:] == [20, 16]
    assert len(read_sizes) <= 3  # Redis Cluster also reads before it enqueues


def test_batch_with_equal_external_ids_fills_their_slots_in_sequence(app: App) -> None:
    job = app.ref("job", external_id="shared")
    job.enqueue("a")
    handles = app.enqueue_many(job.message(name) for name in "babcb")
    slots = [external_ids.slot_id("shared", slot) for slot in (1, 0, 1, 2, 1)]
    assert [handle.id for handle in handles] == slots
    assert [handle.duplicate for handle in handles] == [False, True, True, False, True]


def test_finished_task_keeps_its_external_id_slot(app: App) -> None:
    job = app.ref("job", external_id="reused")
    job.enqueue(1).cancel()
    job.enqueue(2)
    assert [task.state for task in app.by_external_id("reused")] == [TaskState.CANCELLED, TaskState.QUEUED]


@pytest.mark.parametrize("app", ["memory"], indirect=True)
def test_task_is_stored_when_all_slots_of_its_external_id_are_taken(app: App) -> None:
    handles = [app.ref("job", external_id="busy").enqueue(number) for number in range(external_ids.SLOTS + 2)]
    assert len({handle.info().id for handle in handles}) == external_ids.SLOTS + 2


def test_aborted_tasks_are_kept_until_reported(app: App, clock: FakeClock) -> None:
    job = app.ref("job", retry=Retry(max_attempts=1), retention=0)
    job.enqueue("before the hook").cancel()
    app.on("aborted")(print)
    job.enqueue("cancelled").cancel()
    app.ref("job").enqueue("purged")
    app.queue("default").purge()
    job.enqueue("failed")
    app.store.settle(Settle(items=[Settlement(claim(app), Dead("failed", "error"))]))
    running = job.enqueue("interrupted")
    delivery = claim(app)
    running.cancel()
    app.store.settle(Settle(items=[Settlement(delivery, Defer(0))]))
    job.enqueue("lost")
    app.store.extend(Extend(items=[Renewal(claim(app), started=True)]))
    job.using(expires=1).enqueue("expired")
    app.ref("job", queue="other").enqueue("elsewhere").cancel()
    for days in (6, 10):  # the declaration lasts for seven
        clock.advance(days * 86400)
        app.store.maintain(Maintain())
    seen: list[TaskInfo] = []
    reporter = AbortedReporter(app.store, "w", lambda: ["default"], seen.append)
    assert (reporter.report_some(), reporter.report_some()) == (5, 0)
    assert {task.args[0]: task.state for task in seen} == {
        **dict.fromkeys(("cancelled", "purged", "interrupted"), TaskState.CANCELLED),
        "lost": TaskState.FAILED,
        "expired": TaskState.EXPIRED,
    }
    app.store.maintain(Maintain())
    assert [task.args for task in app.tasks()] == [["elsewhere"]]
    assert app.store.stats(["default"])[0].dead == 0


@pytest.mark.parametrize("app", ["sqlite"], indirect=True)
def test_two_workers_call_the_aborted_hook_once_for_each_task(app: App) -> None:
    seen: list[int] = []
    job = app.task(name="job")(lambda number: None)
    app.on("aborted")(lambda task: seen.append(task.args[0]))
    for number in range(50):
        job.enqueue(number).cancel()
    with app.worker(), app.worker():
        until(lambda: len(seen) >= 50)
    assert sorted(seen) == list(range(50))


@GROUP
@pytest.mark.parametrize("app", ["rabbitmq"], indirect=True)
def test_worker_rejects_the_aborted_hook_on_rabbitmq(app: App) -> None:
    app.on("aborted")(print)
    with pytest.raises(ConfigError, match="cannot call the hook"):
        app.worker(queues="default").start()


def test_declared_message_is_enqueued_while_a_worker_runs() -> None:
    app = App("memory://")
    seen: list[str] = []
    job = app.task(name="job")(lambda text: seen.append(text))
    app.declare("greet", job.message("hello"), every=1)
    with pytest.raises(ConfigError, match="two schedules"):
        app.declare("greet", job.message("again"), every=1)
    with pytest.raises(InvalidArgument, match="no external_id"):
        app.declare("other", job.using(external_id="x").message("again"), every=1)
    with app.worker() as worker:
        assert [info.id for info in app.workers()] == [worker.name]
        until(lambda: seen)
    assert seen[0] == "hello"
