"""Celery's tasks, canvas and control on a taskmq worker in this process."""

import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest
from celery import Task, chord, exceptions, group, signals
from kombu import Exchange, Queue
from kombu.common import Broadcast
from msgspec.structs import replace

from taskmq import App, ConfigError, IdempotencyConflict, InvalidArgument, Limit, TaskState, current
from taskmq._rules.lease import MAX_BLAMED
from taskmq._stores.base import Claim, Extend, Renewal
from taskmq._utils.clock import SECOND, SystemClock
from taskmq._worker.claiming.fetch import LONG_LEASE_FACTOR
from taskmq.celery import app_for, large_bodies
from taskmq.celery.worker import load
from tests.support.waiting import until
from tests.unit.celery.project import define

native = App("memory://")


def get(result: Any) -> Any:
    return result.get(timeout=30, interval=0.01)


def stored(app: Any, result: Any) -> Any:
    return app_for(app).by_external_id(result.id)[-1]


@contextmanager
def received(signal: Any) -> Iterator[list[dict[str, Any]]]:
    calls: list[dict[str, Any]] = []

    def receiver(**details: Any) -> None:
        calls.append(details)

    signal.connect(receiver)
    try:
        yield calls
    finally:
        signal.disconnect(receiver)


@pytest.fixture
def add(app: Any) -> Any:
    return define(app, "add", lambda x, y=0: x + y)


def test_task_has_celerys_id_and_readable_arguments(app: Any, add: Any) -> None:
    result = add.delay(1, y=2)
    info = app_for(app).get(result.id)
    assert (info.id, info.handler, info.queue) == (UUID(result.id).hex, "add", "celery")
    assert (info.args, info.kwargs, info.max_attempts) == ([1], {"y": 2}, 1)
    assert [task.id for task in app_for(app).tasks()] == [info.id]
    with load(app).worker():
        assert get(result) == 3


def test_arguments_that_the_caller_masks_are_not_shown(app: Any, add: Any) -> None:
    result = add.apply_async(("pass", "word"), argsrepr="(<hidden>)")
    assert stored(app, result).kwargs == {"argsrepr": "(<hidden>)", "kwargsrepr": "{}"}
    with load(app).worker():
        assert get(result) == "password"


@pytest.mark.parametrize("options", [{}, {"compression": "zlib"}, {"serializer": "pickle"}])
def test_arguments_arrive_as_the_serializer_defines(app: Any, options: dict[str, str]) -> None:
    app.conf.accept_content = ["json", "pickle"]
    show = define(app, "a task <with> an odd name", lambda *args, **kwargs: repr((args, kwargs)))
    cases = [(datetime(2027, 1, 1, tzinfo=UTC), Decimal("1.10"), 2**70, "é\0"), (float("nan"),), ("\ud800",)]
    with load(app).worker():
        for args in cases:
            assert get(show.apply_async(args, {"named": 1}, **options)) == repr((args, {"named": 1}))


@pytest.mark.parametrize("options", [{}, {"compression": "zlib"}, {"serializer": "pickle"}])
def test_secret_arguments_cannot_be_found(app: Any, options: dict[str, Any]) -> None:
    @app.task(name="login")
    def login(user: str, password: str) -> None: ...

    login.apply_async(("ada", "hunter2"), **options)
    login.apply_async(kwargs={"user": "bob", "password": "hunter2"}, **options)
    tasks = load(app).tasks
    assert (len(list(tasks(search="login"))), list(tasks(search="hunter2"))) == (2, [])


def test_pickle_is_rejected_unless_accept_content_allows_it(app: Any, add: Any) -> None:
    result = add.apply_async((1, 2), serializer="pickle")
    with load(app).worker():
        until(lambda: stored(app, result).state is TaskState.FAILED)
    assert result.state == "FAILURE"
    assert "add was sent as application/x-python-serialize: add that to accept_content" in stored(app, result).error


def test_subclass_and_signals_see_a_failure_once(app: Any) -> None:
    calls = []

    class Base(Task):  # type: ignore[misc]
        def __call__(self, *args: Any) -> Any:
            calls.append(self.request.id)
            return super().__call__(*args)

        def on_failure(self, error: Exception, *_: Any) -> None:
            calls.append(repr(error))

    @app.task(base=Base, bind=True)
    def fail(self: Any) -> None:
        raise KeyError(self.request.id)

    result = fail.apply_async(task_id="mine")
    with received(signals.task_failure) as failures, load(app).worker():
        until(lambda: stored(app, result).state is TaskState.FAILED)
    assert (calls, len(failures), result.state) == (["mine", "KeyError('mine')"], 1, "FAILURE")
    assert stored(app, result).error == "KeyError: 'mine'"


def test_retry_is_the_same_task_and_keeps_its_position(app: Any) -> None:
    runs = []

    @app.task(bind=True, max_retries=2)
    def flaky(self: Any, name: str, tries: int = 0) -> int:
        runs.append(f"{name}{self.request.retries}")
        if name == "a" and tries < 2:
            raise self.retry(args=(name, tries + 1), exc=OSError("busy"), countdown=0.05)
        return tries

    first, second = (flaky.apply_async((name,), ordered_by=7) for name in "ab")
    with load(app).worker():
        assert (get(first), get(second)) == (2, 0)
    assert runs == ["a0", "a1", "a2", "b0"]
    (info,) = app_for(app).by_external_id(first.id)
    assert (info.attempt, [attempt.error for attempt in info.attempts]) == (3, ["OSError: busy"] * 2)


def test_rejected_task_is_redelivered_or_fails(app: Any) -> None:
    @app.task(bind=True, acks_late=True)
    def picky(self: Any, requeue: bool) -> str:
        if not self.request.delivery_info["redelivered"]:
            raise exceptions.Reject("not now", requeue=requeue)
        return "again"

    with load(app).worker():
        assert get(picky.delay(True)) == "again"
        with pytest.raises(exceptions.Reject):
            get(picky.delay(False))


def test_autoretry_ends_with_the_original_error(app: Any) -> None:
    @app.task(autoretry_for=(OSError,), max_retries=2, default_retry_delay=0)
    def broken() -> None:
        raise OSError("down")

    with load(app).worker(), pytest.raises(OSError, match="down"):
        get(broken.delay())


def test_retry_in_another_queue_is_a_new_task_with_the_same_id(app: Any) -> None:
    @app.task(bind=True)
    def move(self: Any) -> str:
        if not self.request.retries:
            raise self.retry(queue="slow", countdown=0)
        return str(self.request.delivery_info["routing_key"])

    result = move.delay()
    with load(app).worker(queues="celery,slow"):
        assert get(result) == "slow"
    assert [task.queue for task in app_for(app).by_external_id(result.id)] == ["celery", "slow"]


def test_canvas_runs_with_native_options_and_replacements(app: Any, add: Any) -> None:
    total, errors = define(app, "total", lambda numbers: sum(numbers)), []
    note = define(app, "note", lambda request, error, traceback: errors.append(type(error)))

    @app.task(bind=True)
    def double(self: Any, x: int) -> None:
        raise self.replace(add.s(x, x))

    limited = add.s(1).set(limit=Limit("api", 1, rate="100/s"))
    with load(app).worker():
        chained = (add.s(1, 1) | double.s() | limited).delay()
        assert get(chained) == 5
        assert stored(app, chained).limit == Limit("api", 1, rate="100/s")
        assert get(chord(group(add.s(n, n) for n in range(5)), total.s()).delay()) == 20
        add.apply_async((1, "x"), link_error=note.s())
        until(lambda: errors == [TypeError])


def test_key_returns_the_first_result_and_rejects_other_arguments(app: Any, add: Any) -> None:
    first = add.apply_async((1, 2), key="k")
    assert add.apply_async((1, 2), key="k").id == first.id
    with pytest.raises(IdempotencyConflict):
        add.apply_async((1, 3), key="k")
    assert len(list(app_for(app).tasks())) == 1


@pytest.mark.parametrize("order", [{}, {"ordered_by": "user"}])
def test_customers_do_not_share_keys(add: Any, order: dict[str, str]) -> None:
    add.apply_async((1, 2), key="k", partition="acme", **order)
    with pytest.raises(IdempotencyConflict, match="another customer"):
        add.apply_async((1, 2), key="k", partition="bolt", **order)
    options = {"key": "s", "key_until": "started", **order}
    ids = [add.apply_async((1, 2), partition=name, **options).id for name in ("acme", "bolt", "acme")]
    assert ids[1] != ids[0] == ids[2]


def test_reused_task_id_runs_every_time(app: Any) -> None:
    runs: list[int] = []
    count = define(app, "count", lambda: runs.append(1))
    for _ in range(3):
        count.apply_async(task_id="same")
    with load(app).worker():
        until(lambda: len(runs) == 3)


def test_routes_priorities_and_rate_limits_become_options(app: Any, add: Any) -> None:
    feeds = Queue("feeds", Exchange("news", type="topic"), routing_key="feed.#")
    app.conf.update(task_queues=[Queue("celery"), feeds], task_routes={"add": {"queue": "math", "partition": "p"}})
    slow = define(app, "slow", lambda: None, rate_limit="30/m", acks_late=True, time_limit=9)
    assert (stored(app, add.delay(1)).queue, stored(app, add.delay(1)).partition) == ("math", "p")
    info = stored(app, slow.apply_async(exchange="news", routing_key="feed.rss", countdown=60))
    assert (info.queue, info.state, info.timeout, info.max_attempts) == ("feeds", TaskState.SCHEDULED, 9_000_000, 10)
    assert (info.limit.pace.count, info.limit.pace.per) == (1, 2.0)
    with pytest.raises(ConfigError, match="add has priority 2: set taskmq_priorities"):
        add.apply_async((1,), priority=2)


def test_worker_s_rate_limit_applies_to_tasks_that_are_sent_by_name(app: Any) -> None:
    results = [app.send_task("text") for _ in range(3)]
    assert [stored(app, result).limit for result in results] == [None] * 3
    define(app, "text", lambda: "sent", rate_limit="1/h")
    with load(app).worker():
        assert get(results[0]) == "sent"
        until(lambda: all(stored(app, result).parked for result in results[1:]))
    assert {stored(app, result).limit.key for result in results} == {"celery:text"}


@pytest.mark.parametrize(("order", "expected"), [("redis", [9, 7, 0]), ("rabbitmq", [0, 2, 9])])
def test_priorities_keep_the_order_of_the_old_broker(app: Any, add: Any, order: str, expected: list[int]) -> None:
    app.conf.taskmq_priorities = order
    assert [stored(app, add.apply_async((1,), priority=priority)).priority for priority in (None, 2, 10)] == expected


def test_revoked_and_expired_tasks_send_the_signal_and_fail_their_chord(app: Any, add: Any) -> None:
    waiting, expired = add.s(1).set(countdown=600), add.apply_async((1,), expires=0.01, countdown=0.02)
    member = waiting.freeze()
    callback = chord([waiting, add.s(2)], add.si(0)).delay()
    member.revoke()
    assert member.state == "REVOKED"
    with received(signals.task_revoked) as calls, load(app).worker():
        until(lambda: len(calls) == 2)
        until(lambda: callback.state == "FAILURE")
    assert {call["request"].id: call["expired"] for call in calls} == {member.id: False, expired.id: True}


def test_revoke_reaches_a_task_that_is_not_sent_yet(app: Any, add: Any) -> None:
    runs: list[int] = []
    last = (add.s(1) | define(app, "record", lambda x: runs.append(x)).s()).delay()
    app.control.revoke(last.id)
    with received(signals.task_revoked) as calls, load(app).worker():
        until(lambda: calls)
    assert (runs, last.state) == ([], "REVOKED")


def test_revoke_lets_a_running_task_finish_but_not_retry(app: Any) -> None:
    started, release, runs = threading.Event(), threading.Event(), []

    @app.task(bind=True)
    def poll(self: Any) -> None:
        runs.append(1)
        started.set()
        release.wait(30)
        raise self.retry(countdown=0)

    result = poll.delay()
    with load(app).worker():
        assert started.wait(30)
        result.revoke()
        release.set()
        until(lambda: result.state == "REVOKED")
    assert runs == [1]


def test_inspect_and_purge_read_the_store(app: Any, add: Any) -> None:
    started, release = threading.Event(), threading.Event()
    block = define(app, "block", lambda n: started.set() or release.wait(30))
    assert app.control.inspect().ping() is None
    running, delayed = block.delay(7), add.apply_async((1,), countdown=600)
    with load(app).worker(name="w"):
        assert started.wait(30)
        inspect = app.control.inspect()
        assert app.control.ping() == [{"celery@w": {"ok": "pong"}}]
        assert [(task["id"], task["args"]) for task in inspect.active()["celery@w"]] == [(running.id, [7])]
        assert [entry["request"]["id"] for entry in inspect.scheduled()["celery@w"]] == [delayed.id]
        assert inspect.query_task(running.id)["celery@w"][running.id][0] == "active"
        assert inspect.registered() == {"celery@w": ["add", "block"]}
        assert inspect.stats()["celery@w"]["pool"]["max-concurrency"] == 3
        assert app.control.inspect(["celery@other"]).ping() is None
        assert app.control.purge() == 1
        release.set()


def test_health_checks_can_read_the_length_of_a_queue(app: Any, add: Any) -> None:
    add.delay(1)
    with app.connection() as connection:
        assert connection.default_channel.client.llen("celery") == 1
        assert connection.default_channel.queue_declare("celery", passive=True).message_count == 1


def test_native_handlers_and_celery_tasks_share_a_worker(app: Any, add: Any) -> None:
    app.conf.taskmq_app = f"{__name__}:native"
    negate = native.task(name="negate", queue="native")(lambda x: -x)
    with load(app).worker():
        assert (negate.enqueue(1).result(30), get(add.delay(1, 1))) == (-1, 2)
        assert native.handle(app.send_task("negate", (5,), queue="native").id).result(30) == -5
        assert get(app.AsyncResult(str(UUID(native.handlers["add"].enqueue(2, 3).id)))) == 5


def test_unsupported_calls_name_the_way_out(app: Any, add: Any) -> None:
    with pytest.raises(ConfigError, match=r"revoke_by_stamped_headers .* revoke the tasks by id"):
        app.control.revoke_by_stamped_headers({"a": "b"})
    with pytest.raises(ConfigError, match="cannot send the signal 'SIGUSR1'"):
        app.control.revoke("id", terminate=True, signal="SIGUSR1")
    with pytest.raises(ConfigError, match="pool_grow is not available"):
        app.control.pool_grow()
    with pytest.raises(InvalidArgument, match="has the type fanout"):
        add.apply_async((1,), queue=app.amqp.queues.add(Broadcast("everyone")))
    with app.connection() as connection:
        with pytest.raises(ConfigError, match="its own connection"):
            connection.default_channel.client.lrange("celery", 0, -1)
        with pytest.raises(ConfigError, match="only accepts Celery tasks"):
            connection.Producer().publish("text", routing_key="celery")
    assert list(app_for(app).tasks()) == []


def test_app_with_another_broker_is_unaffected(app: Any, add: Any) -> None:
    app.conf.broker_url = "memory://"
    add.apply_async((1,), ordered_by="x", limit=Limit("api", 1))
    assert app.control.purge() == 1
    assert list(app_for(app).tasks()) == []


def test_debounce_is_rejected_with_the_alternative(add):
    with pytest.raises(InvalidArgument, match=r"cannot be debounced.*key_until"):
        add.apply_async((1,), debounce="5s")


def test_retry_can_change_the_priority(app):
    app.conf.taskmq_priorities = "rabbitmq"

    @app.task(bind=True, name="job")
    def job(self):
        if not self.request.retries:
            raise self.retry(priority=7, countdown=0)

    result = job.delay()
    with load(app).worker():
        get(result)
    assert stored(app, result).priority == 7


def test_retry_that_becomes_a_new_task_keeps_its_order_and_its_customer(app):
    @app.task(bind=True, name="job")
    def job(self):
        if not self.request.retries:
            raise self.retry(queue="slow", countdown=0)

    result = job.apply_async(partition="shop", ordered_by="order")
    with load(app).worker(queues="celery,slow"):
        get(result)
    first, successor = app_for(app).by_external_id(result.id)
    assert (successor.partition, successor.customer) == (first.partition, "shop")


def test_retry_that_becomes_a_new_task_keeps_its_limit_and_ignores_its_key(app):
    app.conf.task_routes = {"job": {"key": "routed"}}

    @app.task(bind=True, name="job")
    def job(self):
        if not self.request.retries:
            raise self.retry(queue="slow", countdown=0)

    result = job.apply_async(limit=Limit("api", 1))
    with load(app).worker(queues="celery,slow"):
        get(result)
    assert (stored(app, result).queue, stored(app, result).limit) == ("slow", Limit("api", 1))


def test_retry_runs_if_the_result_backend_fails(app, monkeypatch):
    finished = threading.Event()

    @app.task(bind=True)
    def job(self):
        if not self.request.retries:
            raise self.retry(countdown=0)
        finished.set()

    def fail(*args, **kwargs):
        raise ConnectionError("the result backend is down")

    job.delay()
    monkeypatch.setattr(type(app.backend), "store_result", fail)
    with load(app).worker():
        assert finished.wait(30)


@pytest.mark.parametrize("options", [{}, {"key": "k"}, {"ordered_by": "account"}])
def test_retry_without_throw_survives_the_loss_of_its_task(app, options):
    retry_counts = []

    @app.task(bind=True)
    def job(self):
        retry_counts.append(self.request.retries)
        if not self.request.retries:
            self.retry(countdown=0, throw=False)
            raise SystemExit

    load(app).queue("celery").configure(on_dead="continue")  # otherwise the lost task holds its order
    result = job.apply_async(**options)
    with load(app).worker():
        until(lambda: len(retry_counts) == 2)
    assert (retry_counts, len(app_for(app).by_external_id(result.id))) == ([0, 1], 2)


def test_retry_without_throw_keeps_its_position_if_it_is_raised(app):
    runs = []

    @app.task(bind=True)
    def job(self, name):
        runs.append(name)
        if runs == ["first"]:
            raise self.retry(countdown=0, throw=False)

    job.apply_async(["first"], ordered_by="account")
    result = job.apply_async(["second"], ordered_by="account")
    with load(app).worker() as worker:
        get(result)
        worker.drain(30)
    assert runs == ["first", "first", "second"]


def test_retry_without_throw_stays_the_same_task_if_its_queue_is_full(app):
    @app.task(bind=True)
    def job(self):
        if not self.request.retries:
            raise self.retry(countdown=0, throw=False)
        return "retried"

    result = job.delay()
    job.apply_async(countdown=3600)
    app_for(app).queue("celery").configure(max_queued=1)
    with load(app).worker():
        assert get(result) == "retried"
    assert app_for(app).get(UUID(result.id).hex).attempt == 2


def test_task_without_acks_late_runs_only_as_a_last_attempt(app):
    runs = []

    @app.task(bind=True, acks_late=True)
    def job(self):
        info = app_for(app).get(self.request.id)
        runs.append((info.max_attempts - info.attempt, self.request.delivery_info["redelivered"]))
        if not info.replays:
            raise self.retry(countdown=0, max_retries=2)

    task_id = UUID(job.delay().id).hex
    job.acks_late = False
    with load(app).worker():
        until(lambda: app_for(app).get(task_id).state is TaskState.FAILED)
        app_for(app).store.replay([task_id])
        until(lambda: app_for(app).get(task_id).state is TaskState.SUCCEEDED)
    assert runs == [(0, False)] * 4


def test_task_that_was_revoked_while_running_is_not_redelivered(app):
    runs = []

    @app.task(bind=True, acks_late=True)
    def job(self):
        runs.append(1)
        if len(runs) == 1:
            app.control.revoke(self.request.id)
            raise exceptions.Reject("not now", requeue=True)

    result = job.delay()
    with load(app).worker():
        until(result.ready)
    assert (runs, result.state) == ([1], "REVOKED")


def test_failed_task_that_was_revoked_while_running_can_be_retried_by_hand(app):
    @app.task(bind=True)
    def job(self):
        if not app_for(app).get(self.request.id).replays:
            app.control.revoke(self.request.id)
            raise OSError("down")

    task_id = UUID(job.delay().id).hex
    with load(app).worker():
        until(lambda: app_for(app).get(task_id).state is TaskState.FAILED)
        app_for(app).store.replay([task_id])
        until(lambda: app_for(app).get(task_id).state is TaskState.SUCCEEDED)


@pytest.mark.parametrize("canvas", ["chain", "group", "chord"])
def test_canvas_fails_if_a_key_suppresses_one_of_its_tasks(app, add, canvas):
    first = add.apply_async((1, 2), key="k")
    duplicate = add.si(1, 2).set(key="k")
    with load(app).worker():
        if canvas == "chain":
            result = (add.si(0) | duplicate | add.s(1)).delay()
        elif canvas == "group":
            result = group(add.si(0), duplicate).delay()
        else:
            result = chord([add.si(0), duplicate], add.si(0)).delay()
        with pytest.raises((exceptions.TaskRevokedError, exceptions.ChordError), match=f"belongs to task {first.id}"):
            get(result)
        assert get(first) == 3


@pytest.mark.parametrize("same_arguments", [True, False])
def test_replacement_is_not_suppressed_by_the_key_of_the_replaced_task(app, same_arguments):
    app.conf.task_routes = {"job": {"key": "routed"}}
    runs = []

    @app.task(bind=True, name="job")
    def job(self, page):
        runs.append(page)
        if len(runs) < 3:
            raise self.replace(job.si(page if same_arguments else page + 1))
        return len(runs)

    result = job.delay(0)
    with load(app).worker():
        assert get(result) == 3


def test_redelivered_task_does_not_repeat_a_replacement_that_has_a_key(app, add):
    runs = []

    @app.task(bind=True, acks_late=True)
    def job(self):
        runs.append(1)
        try:
            self.replace(add.si(1, 2).set(key="k", countdown=3600))
        except exceptions.Ignore:
            if len(runs) == 1:
                raise exceptions.Reject("again", requeue=True) from None
            raise

    result = job.delay()
    with load(app).worker():
        until(lambda: app_for(app).store.get([UUID(result.id).hex])[0].state is TaskState.SUCCEEDED)
    assert (len(runs), len(app_for(app).by_external_id(result.id))) == (2, 2)


def test_requeueing_uses_no_attempts_and_blocks_no_other_task(app, add):
    redelivered_flags = []

    @app.task(bind=True, acks_late=True)
    def book(self):
        redelivered_flags.append(self.request.delivery_info["redelivered"])
        if len(redelivered_flags) < 20 or not other.ready():
            raise exceptions.Reject("the ledger is down", requeue=True)

    result, other = book.delay(), add.delay(1)
    with load(app).worker(concurrency=1) as worker:
        get(result)
        worker.drain(30)
    assert (redelivered_flags[0], all(redelivered_flags[1:]), stored(app, result).attempt) == (False, True, 2)


def test_worker_applies_its_acks_late_to_a_task_that_was_sent_by_name(app):
    result = app.send_task("job")
    define(app, "job", lambda: stored(app, result).max_attempts - stored(app, result).attempt, acks_late=True)
    with load(app).worker():
        assert get(result) == MAX_BLAMED


@pytest.mark.parametrize("is_in_backend", [False, True])
def test_messages_that_celery_builds_from_results_may_exceed_max_payload(app, monkeypatch, is_in_backend):
    if is_in_backend:
        monkeypatch.setitem(large_bodies._MAX_SIZES_IN_STORE, "memory", 0)
    page = define(app, "page", lambda size: "x" * size)

    @app.task(bind=True, acks_late=True)
    def measure(self, pages):
        if not self.request.retries:
            raise self.retry(countdown=0)
        return sum(map(len, pages))

    with load(app).worker():
        assert get(chord([page.s(400_000) for _ in range(5)], measure.s()).delay()) == 2_000_000
        assert get((page.s(1_000_000) | measure.s()).delay()) == 1_000_000
        assert get((page.s(1) | measure.si(["x" * 300_000])).delay()) == 300_000


@pytest.mark.parametrize("url", ["redis://store/0", "valkey://store/0", "unix:///store.sock"])
@pytest.mark.parametrize("backend", ["cache+memory://", None])
def test_redis_holds_a_very_large_message_only_without_a_result_backend(app, url, backend):
    app.conf.result_backend = backend or "disabled"
    fields = large_bodies.pack(app, App(url), "measure", b"x" * 5 * large_bodies.MIB)
    assert list(fields) == ["body_result_id" if backend else "body"]


def test_declaring_a_queue_returns_its_tasks_and_workers(app, add):
    add.apply_async((1,), queue="slow")
    with load(app).worker(), app.connection() as connection:
        declare = connection.default_channel.queue_declare
        assert [declare(queue=name, durable=True)[1:] for name in ("slow", "celery")] == [(1, 0), (0, 1)]


def test_worker_can_have_a_node_name(app):
    describe = define(app, "describe", lambda self: self.request.hostname, bind=True)
    with received(signals.celeryd_init) as calls, load(app).worker(name="mail@%h", queues="celery,gpu"):
        node_name = f"mail@{socket.gethostname()}"
        assert get(describe.delay()) == node_name
        assert app.control.ping([node_name, f"other@{socket.gethostname()}"]) == [{node_name: {"ok": "pong"}}]
    assert calls[0]["options"]["queues"] == ["celery", "gpu"]


@pytest.mark.parametrize("store_clock_offset", [0, 3600 * SECOND])
def test_task_without_acks_late_survives_the_loss_of_its_lease(app, add, monkeypatch, store_clock_offset):
    monkeypatch.setattr(SystemClock, "now", lambda _: time.time_ns() // 1000 + store_clock_offset)

    @app.task(bind=True)
    def encode(self):
        context, store = current(), app_for(app).store
        if not self.request.retries:
            assert context._delivery.lease == LONG_LEASE_FACTOR * 30_000_000
            store.extend(Extend(items=[Renewal(replace(context._delivery, lease=1), started=True)]))
            until(lambda: store.claim(Claim(queues=["celery"], limit=1, worker="other", lease=10**6)) and is_lost())
            worker._heartbeat._renew(list(worker._settling.ledger), 0.0, {})
            context._delivery.lease_until = store.now() - 600 * SECOND
            assert not context.cancelled
            raise self.retry(countdown=0)
        return 1

    def is_lost():
        return app_for(app).get(result.parent.id).state is TaskState.FAILED

    result = (encode.s() | add.s(1)).delay()
    worker = load(app).worker(concurrency=1)
    with worker:
        until(lambda: app.backend.get_task_meta(result.id, cache=False)["result"] == 2)


@pytest.mark.parametrize("acks_late", [False, True])
def test_operators_retry_renews_celerys_retries(app: Any, acks_late: bool) -> None:
    retries: list[int] = []

    @app.task(bind=True, max_retries=2, acks_late=acks_late)
    def sync(self: Task) -> None:
        retries.append(self.request.retries)
        raise self.retry(countdown=0)

    handle = app_for(app).handle(sync.delay().id)
    with load(app).worker():
        for _ in range(2):
            until(lambda: handle.state() is TaskState.FAILED)
            assert handle.retry()
        until(lambda: handle.state() is TaskState.FAILED)
    assert retries == [0, 1, 2] * 3
