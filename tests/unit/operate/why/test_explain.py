"""``why``: the right reason in each situation."""

import re
from collections.abc import Callable

import pytest

from taskmq import App, Limit, QueueConfig, Rate, TaskInfo, TaskState
from taskmq._model.envelope import Envelope, Misfit, encode
from taskmq._operate.why.explain import blocking_reason, reasons, why
from taskmq._operate.why.rules.queues import describe_queue
from taskmq._stores.base import (
    Claim,
    Extend,
    LimitInfo,
    PartitionInfo,
    QueueStats,
    Renewal,
    Settle,
    Settlement,
    Store,
    WorkerInfo,
)
from taskmq._stores.facts import Facts
from taskmq.outcome import Ack, Dead, Defer, Leave, Retry
from taskmq.testing import Sandbox

Situation = Callable[[App], str]
NOON = 4_102_488_000_000_000
"""On the first day of 2100."""


def claim(app: App) -> list[Settlement]:
    claimed = app.store.claim(Claim(queues=["q"], limit=1, worker="w1"))
    return [Settlement(delivery, Ack()) for delivery in claimed.deliveries]


def end(app: App, outcome: Ack | Dead | Retry | Defer | Leave) -> None:
    (item,) = claim(app)
    app.store.settle(Settle(items=[Settlement(item.delivery, outcome)]))


def subscribe(app: App, *handlers: str, running: int = 0) -> None:
    app.store.heartbeat(
        WorkerInfo(
            id="w9",
            host="h",
            pid=1,
            queues=["q", "downloads"],
            running=running,
            pool="threads",
            concurrency=1,
            version="1",
            started_at=0,
            handlers=handlers,
        ),
        60_000_000,
    )


def put(app: App, **options: object) -> str:
    return app.ref("h", queue="q").using(**options).enqueue().id  # type: ignore[arg-type]


def not_due(app: App) -> str:
    return put(app, delay=60)


def running(app: App) -> str:
    task = put(app)
    claim(app)
    return task


def cancelled_while_running(app: App) -> str:
    task = running(app)
    app.store.cancel([task])
    return task


def succeeded(app: App) -> str:
    task = put(app)
    end(app, Ack())
    return task


def dead(app: App) -> str:
    task = put(app)
    end(app, Dead("failed", "E: boom"))
    return task


def queue_paused(app: App) -> str:
    app.queue("q").pause()
    return put(app)


def partition_paused(app: App) -> str:
    app.partition("q", "!x").pause()
    return put(app, partition="!x")


def partition_held(app: App) -> str:
    app.queue("q").configure(on_dead="hold")
    put(app, partition="!x")
    end(app, Dead("failed"))
    return put(app, partition="!x")


def partition_blocked(app: App) -> str:
    put(app, partition="!x")
    end(app, Defer(60_000_000))
    return put(app, partition="!x")


def partition_retries(app: App) -> str:
    put(app, partition="!x")
    end(app, Retry(60_000_000, "ConnectionError: down"))
    return put(app, partition="!x")


def partition_busy(app: App) -> str:
    put(app, partition="!x")
    claim(app)
    return put(app, partition="!x")


def retrying(app: App) -> str:
    task = put(app)
    end(app, Retry(60_000_000, "E: boom"))
    return task


def queue_full(app: App) -> str:
    app.queue("q").configure(max_running=1)
    put(app)
    claim(app)
    return put(app)


def no_worker(app: App) -> str:
    return put(app)


def handler_unknown(app: App) -> str:
    subscribe(app, "other", "shop.h")
    return put(app)


def handler_unknown_once_claimed(app: App) -> str:
    subscribe(app, "other")
    task = put(app)
    end(app, Defer(60_000_000))
    return task


def misfit(app: App) -> str:
    subscribe(app, "h")
    task = put(app)
    why = Misfit("w7", "h(n) cannot be called this way", NOON, 1)
    end(app, Leave("!", encode(Envelope(misfit=why)), why))
    return task


def urgent_behind_started_head(app: App) -> str:
    subscribe(app, "h")
    put(app, ordered_by="x")
    end(app, Defer(0))
    return put(app, ordered_by="x", priority=9)


def behind_others(app: App) -> str:
    subscribe(app, "h")
    put(app, priority=9)
    put(app)
    return put(app)


@pytest.mark.parametrize(
    ("situation", "expected_text"),
    [
        (not_due, "not due before"),
        (running, "is running on worker w1; unless that worker renews its lease by"),
        (cancelled_while_running, "asked to stop"),
        (succeeded, "ended SUCCEEDED"),
        (dead, r"ended FAILED at .* \(failed\): E: boom"),
        (queue_paused, "queue q is paused; to resume the queue: taskmq queue resume q"),
        (partition_paused, "order !x is paused"),
        (partition_held, "held by the failed task"),
        (partition_blocked, "order !x is blocked until"),
        (partition_retries, r"by a retry or defer of task \w+; that task's last error was ConnectionError: down"),
        (partition_busy, "order !x is held by worker w1"),
        (retrying, "attempt 1 failed; it will be retried at"),
        (queue_full, r"queue q is at its limit of 1 running task \(max_running=1\)"),
        (no_worker, "no worker subscribes to its queue q"),
        (handler_unknown, "knows the handler h: w9; they do know shop.h"),
        (handler_unknown_once_claimed, "knows the handler h: w9"),
        (misfit, r"w7 cannot call h with its arguments; .* until 2100-01-01T12:00:00.000Z, .*: h\(n\) cannot"),
        (urgent_behind_started_head, r"it is behind task \w+ in its order !x"),
        (
            behind_others,
            "1 ready task of higher .* 1 other of the same; 1 worker subscribes, with 0 of 1 slot busy",
        ),
    ],
)
@pytest.mark.parametrize("scheme", ["memory", "sqlite"])
def test_why_names_the_rule(scheme: str, situation: Situation, expected_text: str, tmp_path: object) -> None:
    url = "memory://" if scheme == "memory" else f"sqlite:///{tmp_path}/q.db"
    with App(url, queues={"q": QueueConfig()}) as app:
        task = situation(app)
        assert re.search(expected_text, app.why(task)), app.why(task)
        for reason in reasons(app.store, app.handle(task).info()):
            assert "taskmq " not in reason.summary


def test_cause_numbers_and_remedy_have_their_own_lines() -> None:
    gates = Gates(limit=limit(2, 19_745))
    assert blocking_reason(gates, PARKED).lines() == [  # type: ignore[arg-type]
        "Its limit user:7 is reached.",
        "  2 tasks with this key run and the maximum is 2.",
        "  19,745 wait until one of them finishes.",
        "To raise the maximum: taskmq limit configure user:7 --max-running N",
    ]


@pytest.mark.parametrize("queue", ["q", "downloads"])
def test_why_names_the_task_that_holds_the_only_slot(queue: str) -> None:
    with App("memory://") as app:
        hanging_task = app.ref("download", queue=queue).enqueue()
        (delivery,) = app.store.claim(Claim(queues=[queue], limit=1, worker="w9")).deliveries
        app.store.extend(Extend(items=[Renewal(delivery, started=True)]))
        subscribe(app, "h", running=1)
        assert f"task {hanging_task.id} (download) has run since" in app.why(put(app))


class Gates:
    """A store in which a task of queue q waits at a gate."""

    limit_definitions, paused_handlers = Store.limit_definitions, Store.paused_handlers
    facts = offered = Facts(records=True)
    load_checkpoints, allowances, uncounted_partition = (
        Store.load_checkpoints,
        Store.allowances,
        Store.uncounted_partition,
    )

    def __init__(
        self,
        queue: QueueStats | None = None,
        partition: PartitionInfo | None = None,
        limit: LimitInfo | None = None,
        has_worker: bool = False,
    ) -> None:
        self.has_worker = has_worker
        self.queue = queue or QueueStats(name="q", config=QueueConfig())
        self.partition, self.limit = partition, limit

    def stats(self, _names: list[str]) -> list[QueueStats]:
        return [self.queue]

    def partitions(self, _queue: str, _codes: list[str]) -> list[PartitionInfo]:
        return [self.partition] if self.partition else []

    def limits(self, keys: list[str]) -> list[LimitInfo]:
        return [self.limit] if self.limit and self.limit.key in keys else []

    def workers(self) -> list[WorkerInfo]:
        worker = WorkerInfo(
            id="w", host="h", pid=1, queues=["q"], pool="solo", concurrency=1, version="1", started_at=0
        )
        return [worker] if self.has_worker else []

    def now(self) -> int:
        return NOW


def limit(running: int, parked: int, booked_until: int | None = None) -> LimitInfo:
    return LimitInfo(key="user:7", running=running, parked=parked, booked_until=booked_until)


def waiting(**fields: object) -> TaskInfo:
    base = {"id": "0" * 32, "queue": "q", "handler": "h", "state": TaskState.QUEUED, "priority": 0, "seq": 1}
    return TaskInfo(**{**base, "attempt": 0, "max_attempts": 3, "epoch": 0, **fields})  # type: ignore[arg-type]


LIMITED = waiting(limit=Limit("user:7", 2))
PARKED = waiting(limit=Limit("user:7", 2), parked=True)
PACED = waiting(limit=Limit("user:7", 2, rate="6/m"), parked=True)
NOW = 1_700_000_000_000_000
RATED = QueueConfig(rate=Rate(count=100, per=60.0))


@pytest.mark.parametrize(
    ("task", "gates", "expected_text"),
    [
        (PARKED, Gates(limit=limit(2, 5)), "limit user:7 is reached; 2 tasks .* maximum is 2; 5 wait"),
        (LIMITED, Gates(limit=limit(3, 0)), "limit user:7 is reached; 3 tasks .* maximum is 2; 0 wait"),
        (PARKED, Gates(limit=limit(1, 5), has_worker=True), "waits its turn in the backlog of its limit user:7"),
        (PARKED, Gates(limit=limit(1, 5)), "no worker subscribes"),
        (PARKED, Gates(has_worker=True), "waits its turn"),
        (
            PACED,
            Gates(limit=limit(1, 5, NOW + 57_000_000)),
            "limit user:7 .* rate of 6 in 60 s; the next task may start at 2023-11-14T22:13:27.000Z, and 5 wait",
        ),
        (PACED, Gates(limit=limit(2, 5, NOW + 57_000_000)), "2 tasks with this key run and the maximum is 2"),
        (PACED, Gates(limit=limit(1, 5, NOW + 50_000_000), has_worker=True), "waits its turn"),
        (LIMITED, Gates(limit=limit(1, 0)), "no worker subscribes"),
        (
            waiting(partition="p"),
            Gates(
                partition=PartitionInfo(
                    queue="q", code="p", ordered=False, weight=1, waiting=4, running=20, max_running=20
                )
            ),
            r"its customer p runs 20 tasks, which is its limit \(max_running=20\)",
        ),
        (
            waiting(),
            Gates(QueueStats(name="q", config=RATED, next_start_at=1_700_000_000_500_000)),
            "its rate limit of 100 in 60 s; the next task may start at 2023-11-14T22:13:20.500Z",
        ),
        (waiting(), Gates(QueueStats(name="q", config=RATED)), "no worker subscribes"),
    ],
)
def test_why_names_limit_and_its_values(task: TaskInfo, gates: Gates, expected_text: str) -> None:
    text = why(gates, task)  # type: ignore[arg-type]
    assert re.search(expected_text, text), text


def test_reasons_go_through_all_rules_in_order() -> None:
    with App("memory://", queues={"q": QueueConfig(max_running=2)}) as app:
        subscribe(app, "h")
        put(app, partition="!x")
        task = app.handle(put(app, partition="!x", limit=Limit("k", 1))).info()
        blocking_reasons = reasons(app.store, task)
        about = ["due", "queue", "partition", "handler", "limit", "queue", "turn", "turn"]
        assert [reason.about for reason in blocking_reasons] == about
        assert [reason.rule for reason in blocking_reasons if reason.rule] == ["behind", "turn"]
        assert app.why(task.id) == blocking_reasons[-2].text
        claim(app)
        app.queue("q").pause()
        blocking_reasons = reasons(app.store, task)
        assert [reason.rule for reason in blocking_reasons if reason.rule] == ["paused", "partition_busy", "turn"]
        assert app.why(task.id) == blocking_reasons[1].text


@pytest.mark.parametrize(
    ("queue", "expected_text"),
    [
        (QueueStats(name="q", config=QueueConfig(paused=True), ready=1), "is paused"),
        (
            QueueStats(name="q", config=QueueConfig(max_running=3), ready=1, running=3),
            "is at its limit of 3 running tasks",
        ),
        (QueueStats(name="q", config=RATED, ready=1, next_start_at=NOW), "has reached its rate limit"),
        (QueueStats(name="q", config=RATED, running=3), "it has no ready tasks"),
        (QueueStats(name="other", config=RATED, ready=1), "no worker subscribes to queue other"),
        (QueueStats(name="q", config=QueueConfig(), ready=1), "its workers have 3 free slots"),
        (QueueStats(name="busy", config=QueueConfig(), ready=1), "busy in all of their 4 slots"),
    ],
    ids=["paused", "full", "rate", "empty", "nobody", "free", "busy"],
)
def test_queue_status_explains_what_blocks_it(queue: QueueStats, expected_text: str) -> None:
    common = {"host": "h", "pid": 1, "pool": "threads", "concurrency": 4, "version": "1", "started_at": 0}
    workers = [
        WorkerInfo(id="w1", queues=["q"], running=1, **common),  # type: ignore[arg-type]
        WorkerInfo(id="w2", queues=["busy"], running=4, **common),  # type: ignore[arg-type]
    ]
    assert expected_text in describe_queue(queue, workers)


@pytest.mark.parametrize("paused", ["customer", "queue", "limit"])
def test_expired_task_names_the_pause_that_still_applies(paused):
    with App("memory://") as app, Sandbox(app) as sandbox:
        remind = app.task(name="remind", partition="acme", ordered_by="7", limit=Limit("sms", 5))(lambda: None)
        control = {"customer": app.customer("acme"), "queue": app.queue("default"), "limit": app.limit("sms")}[paused]
        control.pause()
        handle = remind.using(expires="1m").enqueue()
        sandbox.run("2m")
        assert re.search(rf"ended EXPIRED .*never started; at present, its {paused} \w+ is paused", app.why(handle.id))
        control.resume()
        assert "paused" not in app.why(handle.id)
