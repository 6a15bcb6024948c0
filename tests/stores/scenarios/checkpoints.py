"""The values of long tasks: fenced writes, messages that wake a suspended task, and their lifetime (model.md §14)."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest

from taskmq._model.ids import new_id
from taskmq._model.message import Delivery
from taskmq._model.queue import Limit
from taskmq._rules.checkpoints import (
    IS_REJECTED,
    MAX_TOTAL_BYTES,
    MAX_VALUE_BYTES,
    POST,
    RENEWED,
    SENT,
    SEPARATOR,
    SUSPENDED,
    topic_key,
)
from taskmq._stores.base import Maintain, Store, Wait
from taskmq._stores.values.checkpoints import Sent
from taskmq.errors import ConfigError
from taskmq.outcome import Suspend
from taskmq.state import TaskState
from tests.stores.scenarios.kit import LEASE, Kit, names, needs, us

STEP, OTHER_STEP, SLEEP = "step:charge", "step:ship", "sleep:pause"
MESSAGE, OTHER_MESSAGE = "message:approval", "message:other"
ONE, TWO = '{"value":1}', '{"value":2}'
HOUR = 3600


def _store(kit: Kit) -> Store:
    return kit.store


def _save(kit: Kit, of: str | Delivery, values: dict[str, str]) -> bool:
    return bool(_store(kit).save_checkpoints(kit.delivery(of) if isinstance(of, str) else of, values))


def _values(kit: Kit, name: str) -> dict[str, str]:
    """Return a task's values, except those that the store writes itself."""
    (values,) = _store(kit).load_checkpoints([kit.id(name)])
    return {key: data for key, data in values.items() if key not in (SENT, SUSPENDED)}


def _send(kit: Kit, name: str, key: str = MESSAGE, data: str = ONE) -> str:
    return _store(kit).send_message(kit.id(name), key, data).status


def _suspend(kit: Kit, name: str, key: str = MESSAGE, seconds: float = HOUR) -> None:
    assert kit.settle(name, Suspend(us(seconds), key=key))


def _maintain(kit: Kit) -> None:
    while kit.store.maintain(Maintain()).more:
        pass


# ── saving and loading ──


def checkpoints_are_stored_by_task_and_key(kit: Kit) -> None:
    """Each task has its own values, a later value replaces an earlier one, and one key can be read alone (§14)."""
    kit.enqueue("A", "B", "C")
    kit.claim(3)
    assert _save(kit, "A", {STEP: ONE, OTHER_STEP: ONE})
    assert _save(kit, "B", {STEP: TWO})
    assert _save(kit, "A", {OTHER_STEP: TWO})
    assert _save(kit, "A", {OTHER_STEP: TWO})
    ids = [kit.id("B"), kit.id("C"), new_id(), kit.id("A")]
    assert _store(kit).load_checkpoints(ids) == [{STEP: TWO}, {}, {}, {STEP: ONE, OTHER_STEP: TWO}]
    assert _store(kit).load_checkpoints(ids, OTHER_STEP) == [{}, {}, {}, {OTHER_STEP: TWO}]


def checkpoints_keep_any_text(kit: Kit) -> None:
    """Keys are compared as bytes, and a value of the maximum size comes back unchanged (§14)."""
    kit.enqueue("A")
    kit.claim()
    keys = ["step:a", "step:A", "step:a ", "step:ä", "step:🙂'\"\\%_:", "step:" + "é" * 100]
    values = {key: f'{{"value":"{number} é🙂\'%s\\\\\\u0000"}}' for number, key in enumerate(keys)}
    values[STEP] = '{"value":"' + "x" * (MAX_VALUE_BYTES - 2) + '"}'
    assert _save(kit, "A", values)
    assert _values(kit, "A") == values


def checkpoints_are_fenced_by_the_lease(kit: Kit) -> None:
    """A delivery that has lost its task, or has been settled, stores nothing (§14)."""
    kit.enqueue("A")
    kit.claim()
    stale = kit.delivery("A")
    assert _save(kit, stale, {STEP: ONE})
    kit.clock.advance(LEASE + 1)
    assert kit.claim() == ["A"]
    assert not _save(kit, stale, {STEP: TWO, OTHER_STEP: TWO})
    kit.defer("A", 5)
    assert not _save(kit, "A", {STEP: TWO})
    assert _values(kit, "A") == {STEP: ONE}


def checkpoints_survive_retries_and_replays(kit: Kit) -> None:
    """Values stay through a retry, a failure and a replay into another queue (§14)."""
    kit.enqueue("A")
    kit.claim()
    _save(kit, "A", {STEP: ONE})
    kit.retry("A")
    kit.claim()
    kit.die("A")
    assert _values(kit, "A") == {STEP: ONE}
    assert kit.replay("A", queue="other") == [True]
    assert kit.claim(1, "other") == ["A"]
    assert _save(kit, "A", {OTHER_STEP: TWO})
    assert _values(kit, "A") == {STEP: ONE, OTHER_STEP: TWO}


def checkpoints_are_cleared_only_for_failed_tasks(kit: Kit) -> None:
    """Starting over deletes the values of a dead letter, and leaves those of other tasks (§14)."""
    kit.enqueue("dead", "running", "done")
    for name in kit.claim(3):
        _save(kit, name, {STEP: ONE})
    _send(kit, "dead")
    kit.die("dead")
    kit.ack("done")
    _store(kit).replace_checkpoints("q", {kit.id(name): {} for name in ("dead", "running", "done")})
    assert [_values(kit, name) for name in ("dead", "running", "done")] == [{}, {STEP: ONE}, {STEP: ONE}]


def checkpoints_can_precede_a_moved_task(kit: Kit) -> None:
    """Values that were stored before their task survive maintenance, and a message then wakes the task (§14)."""
    message = kit.message("A", delay=HOUR)
    _store(kit).replace_checkpoints("q", {message.id: {STEP: ONE, SUSPENDED: f"0 {MESSAGE}"}})
    kit.clock.advance(120)
    _maintain(kit)
    kit.enqueue_all([message])
    assert _values(kit, "A") == {STEP: ONE}
    assert kit.claim() == []
    assert _send(kit, "A") == "stored"
    assert kit.claim() == ["A"]


def checkpoints_are_deleted_with_their_task(kit: Kit) -> None:
    """Values last as long as their task's record, also if its retention is 0 (§14)."""
    kit.enqueue("kept", retention=HOUR)
    kit.enqueue("not kept", retention=0)
    kit.enqueue("waits")
    for name in kit.claim(3):
        _save(kit, name, {STEP: ONE})
    kit.ack("kept", "not kept")
    _suspend(kit, "waits", seconds=3 * HOUR)
    kit.clock.advance(120)
    _maintain(kit)
    assert [_values(kit, name) for name in ("kept", "not kept")] == [{STEP: ONE}, {}]
    kit.clock.advance(HOUR)
    _maintain(kit)
    assert [_values(kit, name) for name in ("kept", "waits")] == [{}, {STEP: ONE}]


def checkpoints_are_purged_with_their_task(kit: Kit) -> None:
    """Deleting a finished task's record deletes its values immediately (§14)."""
    kit.enqueue("A", "B")
    for name in kit.claim(2):
        _save(kit, name, {STEP: ONE})
    kit.die("A")
    assert kit.store.purge([kit.id("A"), kit.id("B")]) == 1
    assert [_values(kit, "A"), _values(kit, "B")] == [{}, {STEP: ONE}]


# ── suspending ──


def suspend_consumes_no_attempt_and_holds_no_slot(kit: Kit) -> None:
    """A suspended task frees its limit, and runs again at its time with the same attempt (§14)."""
    kit.enqueue("A", "B", limit=Limit("key", 1), max_attempts=1)
    assert kit.claim(2) == ["A"]
    kit.start("A")
    _suspend(kit, "A", SLEEP, 60)
    assert kit.work_off() == ["B"]
    kit.clock.advance(59)
    assert kit.claim() == []
    kit.clock.advance(1)
    assert kit.claim() == ["A"]
    assert kit.delivery("A").attempt == 1


def suspend_of_a_cancelled_task_ends_it(kit: Kit) -> None:
    """A cancel ends a task that is suspended or about to be (§14)."""
    kit.enqueue("A", "B")
    kit.claim(2)
    _suspend(kit, "A")
    kit.cancel("A", "B")
    _suspend(kit, "B")
    assert kit.states("A", "B") == [TaskState.CANCELLED] * 2


# ── messages ──


def message_wakes_a_suspended_task(kit: Kit) -> None:
    """The message that a task waits for makes it due immediately, and it is claimed only once (§14)."""
    kit.enqueue("plain")
    kit.enqueue("parallel", partition="p")
    kit.enqueue("limited", limit=Limit("key", 1))
    for name in kit.claim(3):
        _suspend(kit, name)
    for name in ("limited", "parallel", "plain"):
        kit.clock.advance(1)
        assert _send(kit, name) == "stored"
        assert kit.state(name) is TaskState.QUEUED
        assert (kit.stats().ready, kit.stats().running) == (1, 0)
        assert kit.work_off() == [name]
    kit.clock.advance(HOUR)
    assert kit.claim() == []
    assert (kit.stats().retrying, kit.partition("p")) == (0, None)


def message_unblocks_an_ordered_partition(kit: Kit) -> None:
    """A suspended task blocks its ordered partition, and continues first when its message arrives (§14)."""
    kit.enqueue("A", "B", partition="!p")
    kit.claim()
    _suspend(kit, "A")
    assert _send(kit, "B") == "stored"
    assert kit.claim() == []
    assert _send(kit, "A") == "stored"
    assert kit.work_off() == ["A", "B"]
    assert kit.partition("!p") is None


def message_before_the_suspension_is_not_missed(kit: Kit) -> None:
    """A task that suspends itself on a message that has arrived in the meantime is due immediately (§14)."""
    kit.enqueue("plain")
    kit.enqueue("ordered", partition="!p")
    for name in kit.claim(2):
        assert _send(kit, name) == "stored"
        _suspend(kit, name)
    assert sorted(kit.work_off()) == ["ordered", "plain"]


def message_ends_no_other_delay(kit: Kit) -> None:
    """A message does not shorten a first delay, a sleep, the wait for another message, or a later retry (§14)."""
    kit.enqueue("scheduled", delay=HOUR)
    kit.enqueue("sleeps", "other", "retries")
    kit.claim(3)
    _suspend(kit, "sleeps", SLEEP)
    _suspend(kit, "other", OTHER_MESSAGE)
    _suspend(kit, "retries", seconds=1)
    kit.clock.advance(1)
    assert kit.claim() == ["retries"]
    kit.retry("retries", HOUR)
    assert [_send(kit, name) for name in ("scheduled", "sleeps", "other", "retries")] == ["stored"] * 4
    assert kit.claim() == []


def message_keeps_its_first_value(kit: Kit) -> None:
    """Neither a second message nor a timeout replaces a message, and a late message finds the timeout (§14)."""
    kit.enqueue("A")
    kit.claim()
    assert _send(kit, "A") == "stored"
    assert _store(kit).send_message(kit.id("A"), MESSAGE, TWO) == Sent("exists", ONE)
    timeout = '{"timed_out":true}'
    assert _save(kit, "A", {MESSAGE: timeout, OTHER_MESSAGE: timeout})
    assert _store(kit).send_message(kit.id("A"), OTHER_MESSAGE, TWO) == Sent("exists", timeout)
    assert _values(kit, "A") == {MESSAGE: ONE, OTHER_MESSAGE: timeout}


@needs("fairness")
def message_to_a_finished_task_is_rejected(kit: Kit) -> None:
    """A finished task takes no message unless it can be retried. An earlier message is still recognized (§14)."""
    kit.enqueue("done", "dead")
    kit.claim(2)
    _send(kit, "done")
    kit.ack("done")
    kit.die("dead")
    assert [_send(kit, "done", OTHER_MESSAGE), _send(kit, "done"), _send(kit, "dead")] == [
        "finished",
        "exists",
        "stored",
    ]
    assert _store(kit).send_message(new_id(), MESSAGE, ONE) == Sent("missing")
    assert (_values(kit, "dead"), kit.state("dead")) == ({MESSAGE: ONE}, TaskState.FAILED)


@needs("fairness")
def message_for_any_awaited_key_wakes_the_task(kit: Kit) -> None:
    """A task that waits for several keys is due when a message for one of them has arrived (§14)."""
    kit.enqueue("early", "late")
    kit.claim(2)
    _send(kit, "early", OTHER_MESSAGE)
    for name in ("early", "late"):
        _suspend(kit, name, f"{MESSAGE}\n{SLEEP}\n{OTHER_MESSAGE}")
    _send(kit, "late", "message:oth")
    assert kit.states("early", "late") == [TaskState.QUEUED, TaskState.RETRYING]
    _send(kit, "late", OTHER_MESSAGE)
    assert kit.state("late") is TaskState.QUEUED


@needs("fairness")
def message_replaces_a_rejected_one(kit: Kit) -> None:
    """A message that the task has marked as rejected can be replaced once (§14)."""
    kit.enqueue("A")
    kit.claim()
    _send(kit, "A")
    _save(kit, "A", {"rejected:approval": IS_REJECTED})
    assert [_send(kit, "A", data=TWO), _send(kit, "A")] == ["stored", "exists"]
    assert _values(kit, "A")[MESSAGE] == TWO


@needs("fairness")
def messages_of_a_topic_keep_their_order(kit: Kit) -> None:
    """Each post takes the next index of its topic, unless its key is known, and wakes a task that awaits it (§14)."""
    kit.enqueue("A")
    kit.claim()
    _suspend(kit, "A", topic_key("chat", 1))
    first, second = (f"{POST}chat{SEPARATOR}{digest}" for digest in "ba")
    assert _send(kit, "A", first) == "stored"
    assert _store(kit).send_message(kit.id("A"), first, TWO) == Sent("exists", ONE)
    assert kit.state("A") is TaskState.RETRYING
    assert (_send(kit, "A", second, TWO), kit.state("A")) == ("stored", TaskState.QUEUED)
    assert [_values(kit, "A").get(topic_key("chat", index)) for index in range(3)] == [ONE, TWO, None]


@needs("fairness")
def checkpoints_can_renew_the_retry_budget(kit: Kit) -> None:
    """After a write that renews the budget, only the running attempt counts (§14)."""
    kit.enqueue("A")
    for _ in range(2):
        kit.claim()
        kit.retry("A", 0)
    kit.claim()
    assert kit.delivery("A").attempt == 3
    assert _save(kit, "A", {STEP: ONE, RENEWED: ONE})
    kit.retry("A", 0)
    kit.claim()
    assert kit.delivery("A").attempt == 2


def messages_are_limited_in_total(kit: Kit) -> None:
    """A message that would exceed the task's limit is rejected, and the stored ones stay (§14)."""
    kit.enqueue("A")
    data = '{"value":"' + "é" * (MAX_VALUE_BYTES // 2 - 6) + '"}'
    fitting = MAX_TOTAL_BYTES // MAX_VALUE_BYTES
    assert [_send(kit, "A", f"message:{n}", data) for n in range(fitting + 1)] == ["stored"] * fitting + ["full"]
    assert len(_values(kit, "A")) == fitting


def message_wakes_a_waiting_worker(kit: Kit) -> None:
    """A worker that waits for work is woken by the message (§14)."""
    kit.enqueue("A")
    kit.claim()
    _suspend(kit, "A")
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(kit.store.wait, Wait(queues=["q"], timeout=20))
        _send(kit, "A")
        assert waiting.result()
    assert kit.claim() == ["A"]


def message_and_suspension_may_race(kit: Kit) -> None:
    """No wake-up is lost when messages arrive while their tasks are being suspended (§14)."""
    tasks = names("T", 30)
    kit.enqueue(*tasks)
    assert kit.claim(len(tasks)) == tasks
    with ThreadPoolExecutor(1) as pool:
        for name in tasks:
            sending = pool.submit(_send, kit, name)
            _suspend(kit, name)
            assert sending.result() == "stored"
    assert sorted(kit.work_off(n=len(tasks))) == sorted(tasks)


# ── running a delayed task now ──


def run_now_ends_a_delay_or_a_retry(kit: Kit) -> None:
    """A delayed or retrying task can be made due, and no other task is changed (§2)."""
    kit.enqueue("retrying", "running", "finished")
    kit.claim(3)
    kit.retry("retrying", HOUR)
    kit.ack("finished")
    kit.enqueue("delayed", "untouched", delay=HOUR)
    kit.enqueue("ready")
    ids = [kit.id(name) for name in ("retrying", "delayed", "running", "finished", "ready")]
    assert kit.store.end_delays([*ids, new_id()]) == [True, True, False, False, False, False]
    assert kit.states("retrying", "delayed") == [TaskState.QUEUED] * 2
    assert kit.work_off() == ["retrying", "delayed", "ready"]
    assert (kit.info("retrying").attempt, kit.state("untouched")) == (2, TaskState.SCHEDULED)


def run_now_keeps_the_order_of_a_partition(kit: Kit) -> None:
    """Ending the retry delay of a partition's first task unblocks the partition, and nothing overtakes it (§6)."""
    kit.enqueue("A", "B", partition="!p")
    kit.enqueue("C", partition="!p", delay=HOUR)
    kit.claim()
    kit.retry("A", HOUR)
    assert kit.store.end_delays([kit.id("B"), kit.id("C")]) == [False, True]
    assert kit.claim() == []
    assert kit.store.end_delays([kit.id("A")]) == [True]
    assert kit.work_off() == ["A", "B", "C"]


def new_task_finds_no_values_of_a_deleted_task_with_its_id(kit: Kit) -> None:
    """``forget_predecessors`` deletes what a deleted task has left, and keeps the values of existing tasks (§14)."""
    kit.enqueue("deleted", "running", retention=0)
    kit.claim(2)
    for name in ("deleted", "running"):
        assert kit.store.save_checkpoints(kit.delivery(name), {STEP: ONE})
    kit.ack("deleted")
    task_ids = [kit.id("deleted"), kit.id("running")]
    kit.store.forget_predecessors(task_ids, None)
    assert kit.store.load_checkpoints(task_ids) == [{}, {STEP: ONE}]


def only_a_server_clears_checkpoints_for_its_client(kit: Kit) -> None:
    """A server deletes the values of a failed task, and any other store rejects the call (base.py)."""
    kit.enqueue("A")
    kit.claim()
    assert kit.store.save_checkpoints(kit.delivery("A"), {STEP: ONE})
    kit.die("A")
    with nullcontext() if kit.store.facts.remote else pytest.raises(ConfigError):
        kit.store.clear_checkpoints([kit.id("A")], None)
    assert kit.store.load_checkpoints([kit.id("A")]) == [{} if kit.store.facts.remote else {STEP: ONE}]
