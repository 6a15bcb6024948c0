"""Delays and retries in real time."""

import time

import pytest

from taskmq._model.durations import Moment
from taskmq._stores.amqp import delay_queues
from taskmq._stores.base import Find
from taskmq.outcome import Retry
from taskmq.state import TaskState
from tests.stores.amqp.real_time import RealTime
from tests.stores.scenarios.kit import SECOND, names, us
from tests.support.rabbitmq_server import GROUP

pytestmark = GROUP


def test_claim_waits_for_the_due_time(kit: RealTime) -> None:
    due = {}
    for delay in (0.05, 0.1, 0.25, 0.4, 0.7):
        due[str(delay)] = time.monotonic() + delay - 0.02  # the broker counts milliseconds, and rounds
        kit.enqueue(str(delay), delay=delay)
    early = []
    for _ in due:
        (name,) = kit.soon(1)
        if time.monotonic() < due[name]:
            early.append(name)
    assert early == []


def test_claim_takes_a_time_in_the_past_for_now(kit: RealTime) -> None:
    kit.enqueue("A", run_after=Moment(kit.now - 3600 * SECOND, relative=False))
    assert kit.claim() == ["A"]


def test_claim_passes_over_what_is_not_due(kit: RealTime) -> None:
    kit.enqueue("urgent", priority=9, delay=3600)
    kit.enqueue("ready")
    assert kit.claim(9) == ["ready"]


def test_claim_loses_nothing_when_many_fall_due_at_once(kit: RealTime) -> None:
    task_names = names("T", 300)
    kit.enqueue(*task_names, delay=0.3)
    assert sorted(kit.soon(300)) == sorted(task_names)


def test_claim_keeps_delayed_tasks_of_every_queue(kit: RealTime) -> None:
    kit.enqueue("A", queue="one", delay=0.1)
    kit.enqueue("B", queue="two", delay=0.1)
    assert (kit.soon(1, "one"), kit.soon(1, "two")) == (["A"], ["B"])


def test_claim_tells_when_a_blocked_partition_goes_on(kit: RealTime) -> None:
    kit.enqueue("A", partition="!x")
    assert kit.soon(1) == ["A"]
    kit.retry("A", delay=7)
    due = kit.request_claim().next_due
    assert due is not None
    assert kit.now < due <= kit.now + 7 * SECOND


def test_retry_runs_again_after_the_delay(kit: RealTime) -> None:
    kit.enqueue("A")
    kit.claim()
    begun = time.monotonic()
    kit.retry("A", delay=0.3)
    assert kit.soon(1) == ["A"]
    assert time.monotonic() - begun > 0.28
    assert kit.delivery("A").attempt == 2


def test_retry_without_delay_is_available_at_once(kit: RealTime) -> None:
    kit.enqueue("A")
    kit.claim()
    kit.retry("A")
    assert kit.claim() == ["A"]


def test_retry_records_the_attempt(kit: RealTime) -> None:
    kit.enqueue("A")
    for number, worker in ((1, "w1"), (2, "w2")):
        kit.claim(worker=worker)
        kit.settle("A", Retry(0, f"E: {number}", f"Traceback {number}"))
    kit.claim(worker="w3")
    kit.die("A", error="E: 3")
    (info,) = kit.store.find(Find(states=[TaskState.FAILED])).tasks
    assert [(a.attempt, a.outcome, a.error, a.worker) for a in info.attempts] == [
        (1, "retry", "E: 1", "w1"),
        (2, "retry", "E: 2", "w2"),
        (3, "dead", "E: 3", "w3"),
    ]
    assert [a.epoch for a in info.attempts] == sorted({a.epoch for a in info.attempts})


def test_retry_history_follows_a_task_to_the_dead_letters(kit: RealTime) -> None:
    kit.enqueue("A", partition="!x")
    kit.soon(1)
    kit.retry("A", error="E: first")
    kit.soon(1)
    kit.die("A", error="E: last")
    (info,) = kit.store.find(Find(states=[TaskState.FAILED])).tasks
    assert [(a.outcome, a.error) for a in info.attempts] == [("retry", "E: first"), ("dead", "E: last")]


def test_retry_history_stays_short(kit: RealTime) -> None:
    kit.enqueue("A", max_attempts=1000)
    for number in range(1, 50):
        kit.claim()
        kit.retry("A", error=f"E: {number}")
    kit.claim()
    kit.die("A")
    (info,) = kit.store.find(Find(states=[TaskState.FAILED])).tasks
    attempts = [attempt.attempt for attempt in info.attempts]
    assert (attempts[0], attempts[-1]) == (1, 50)
    assert len(attempts) < 50


def test_retry_delays_its_own_task_only(kit: RealTime) -> None:
    kit.enqueue("A", "B")
    kit.claim()
    kit.retry("A", delay=60)
    assert kit.work_off() == ["B"]


def test_retry_of_a_partition_without_one_is_a_retry(kit: RealTime) -> None:
    kit.enqueue("A", "B", "C")
    assert kit.claim(2) == ["A", "B"]
    kit.retry("A", delay=60, partition=True)
    assert kit.work_off() == ["C"]
    kit.retry("B", delay=0.2, partition=True)
    assert kit.soon(1) == ["B"]


def test_retry_of_many_at_once_comes_back_complete(kit: RealTime) -> None:
    """No task returns early or waits behind a longer delay. A busy broker may swap tasks with similar delays."""
    delays = {"last": 60.0} | {name: 1.4 - 0.2 * n for n, name in enumerate(names("T", 6))}
    kit.enqueue(*delays)
    kit.claim(7)
    begun = time.monotonic()
    assert all(kit.settle_all([(name, Retry(us(delay))) for name, delay in delays.items()]))
    while len(delays) > 1:
        (name,) = kit.soon(1)
        assert time.monotonic() - begun > delays.pop(name) - 0.02


def test_retry_blocks_an_ordered_partition_in_place(kit: RealTime) -> None:
    kit.enqueue("A", "B", "C", partition="!x")
    assert kit.soon(1) == ["A"]
    for _ in range(2):
        begun = time.monotonic()
        kit.retry("A", delay=0.2)
        assert kit.soon(1) == ["A"]
        assert time.monotonic() - begun >= 0.2
    for finished_name, next_name in ("AB", "BC"):
        kit.ack(finished_name)
        assert kit.soon(1) == [next_name]


def test_defer_blocks_an_ordered_partition_in_place(kit: RealTime) -> None:
    kit.enqueue("A", "B", partition="!x")
    kit.soon(1)
    begun = time.monotonic()
    kit.defer("A", delay=0.2)
    assert kit.soon(1) == ["A"]
    assert time.monotonic() - begun >= 0.2
    assert kit.delivery("A").attempt == 1


def test_defer_runs_again_after_the_delay(kit: RealTime) -> None:
    kit.enqueue("A")
    kit.claim()
    begun = time.monotonic()
    kit.defer("A", delay=0.3)
    assert kit.soon(1) == ["A"]
    assert time.monotonic() - begun > 0.28


def test_delay_can_exceed_longest_delay_queue(kit: RealTime, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(delay_queues, "MAX_DELAY", 200_000)
    begun = time.monotonic()
    kit.enqueue("A", delay=0.7)
    assert kit.soon(1) == ["A"]
    assert time.monotonic() - begun > 0.65
