"""A duplicate message does not end its task, and an interrupted failure or replay loses nothing."""

from dataclasses import replace
from unittest.mock import patch

import msgspec
import pytest

from taskmq import Retry, TaskState, outcome
from taskmq._rules.schedule import HOUR
from taskmq._stores.amqp import state_db
from taskmq._stores.amqp.records import EVICTED, encode
from taskmq._stores.amqp.tables import tasks
from taskmq._stores.base import Claim, Extend, Maintain, Renewal, Settle, Settlement
from taskmq.errors import TransportUnavailable
from tests.support.rabbitmq_server import GROUP
from tests.support.waiting import until

pytestmark = GROUP
FAILURE = outcome.Dead("permanent", "OSError")
RESENT_COPY = 7


@pytest.fixture
def store(app):
    return app.store


@pytest.fixture
def send(app):
    app.queue("default").configure(on_dead="continue")
    return app.ref("send")


def claim(store):
    """Wait for the next delivery, and return it."""
    deliveries, params = [], Claim(queues=["default"], limit=1, worker="w", lease=HOUR)
    until(lambda: deliveries.extend(store.claim(params).deliveries) or deliveries)
    return deliveries[0]


def settle(store, delivery, ending):
    return store.settle(Settle(items=[Settlement(delivery, ending)]))[0]


def settle_without_acknowledgement(store, delivery, ending):
    """Settle a delivery whose message the broker then delivers again, as after the loss of a node."""
    finish = store._finish
    with patch.object(store, "_finish", lambda results: finish([replace(r, is_requeued=True) for r in results])):
        settle(store, delivery, ending)


def enqueue_twice(store, task):
    """Send a keyed task twice, as when its producer stops before it has recorded the broker's confirmation."""
    with patch.object(store._state_db, "mark_confirmed"):
        task.enqueue()
    return task.enqueue()


def claim_only_duplicates(store):
    """Claim until a message has been received, and check that no task is delivered."""
    with patch.object(store, "_finish", wraps=store._finish) as finish:

        def has_dropped_a_message():
            claimed = store.claim(Claim(queues=["default"], limit=1, worker="w", lease=HOUR))
            has_dropped = any(call.args[0] for call in finish.call_args_list)
            assert not claimed.deliveries
            if has_dropped:
                assert claimed.more  # other tasks may wait behind the duplicate
            return has_dropped

        until(has_dropped_a_message)


@pytest.mark.parametrize("is_expired", [False, True])
@pytest.mark.parametrize(
    "ending", [outcome.Retry(0, "OSError"), outcome.Defer(0), FAILURE], ids=["retry", "defer", "replay"]
)
def test_second_message_does_not_replace_the_next_run(store, send, monkeypatch, ending, is_expired):
    handle = enqueue_twice(store, send.using(key="k", expires=600))
    first = claim(store)
    if is_expired:
        monkeypatch.setattr(store, "now", lambda now=store.now: now() + HOUR)
    settle(store, first, ending)
    if ending is FAILURE:
        assert store.replay([handle.id]) == [True]
    last_id = send.enqueue().id

    second = claim(store)

    assert (second.id, second.expires_at) == (handle.id, None)
    assert settle(store, second, outcome.Ack())
    assert claim(store).id == last_id
    assert handle.state() is TaskState.SUCCEEDED


@pytest.mark.parametrize("partition", [None, "order-1"])
@pytest.mark.parametrize("is_dead_letter_sent", [False, True])
def test_interrupted_failure_leaves_one_dead_letter(store, send, is_dead_letter_sent, partition):
    handle = send.using(key="k", ordered_by=partition).enqueue()
    delivery = claim(store)
    failing_step = "_finish" if is_dead_letter_sent else "_send"
    with (
        patch.object(store, failing_step, side_effect=TransportUnavailable("lost")),
        pytest.raises(TransportUnavailable),
    ):
        settle(store, delivery, FAILURE)
    settle(store, delivery, outcome.Yield())  # the broker does the same when the worker stops

    claim_only_duplicates(store)

    assert handle.state() is TaskState.FAILED
    assert [(task.id, task.error) for task in store._dead_letters()] == [(handle.id, "OSError")]
    assert store.replay([handle.id]) == [True]
    assert claim(store).id == handle.id


@pytest.mark.parametrize("app", ["sqlite", "postgresql", "mariadb"], indirect=True)
@pytest.mark.parametrize("evicted_message", ["claimed", "second", "before-replay"])
def test_only_the_eviction_of_the_current_message_fails_a_task(store, send, evicted_message):
    handle = send.using(key="k").enqueue()
    delivery = claim(store)
    copy = RESENT_COPY if evicted_message == "second" else 0
    evicted_task = msgspec.structs.replace(delivery.token.task, copy=copy, reason=EVICTED, ended_at=store.now())
    if evicted_message == "before-replay":
        settle(store, delivery, FAILURE)
        store.replay([handle.id])
    store._queue_registry.have(dead={"default"})
    store._send([], store.now(), [store._dead_letter_message(evicted_task)])

    store._record_dead_letters(lambda task: task.reason == EVICTED, lock_timeout=0)

    assert handle.state() is (TaskState.FAILED if evicted_message == "claimed" else TaskState.QUEUED)


def interrupt_replay(store, task_id):
    """Stop a replay after it has reset the task's row. The dead letter remains."""
    with (
        patch.object(store, "_outgoing_message", side_effect=TransportUnavailable("lost")),
        pytest.raises(TransportUnavailable),
    ):
        store.replay([task_id])


def test_completed_replay_leaves_the_outbox(store, send, monkeypatch):
    monkeypatch.setattr(state_db, "OUTBOX_DELAY", -HOUR)
    handle = send.enqueue()
    settle(store, claim(store), FAILURE)
    store.replay([handle.id])
    assert store._state_db.overdue_tasks() == []


@pytest.mark.parametrize("partition", [None, "order-1"])
@pytest.mark.parametrize("repeated_when", ["never", "unsent", "sent", "running", "succeeded"])
def test_interrupted_replay_runs_the_task_once(store, send, monkeypatch, repeated_when, partition):
    def reach(stage):
        if stage == repeated_when:
            assert store.replay([handle.id]) == [True]
            assert store._dead_letters() == []

    monkeypatch.setattr(state_db, "OUTBOX_DELAY", -HOUR)
    handle = send.using(ordered_by=partition).enqueue()
    settle(store, claim(store), FAILURE)
    interrupt_replay(store, handle.id)
    reach("unsent")
    store.maintain(Maintain())
    reach("sent")
    delivery = claim(store)
    reach("running")
    other_id = send.enqueue().id
    assert claim(store).id == other_id
    assert settle(store, delivery, outcome.Ack())
    reach("succeeded")

    last_id = send.using(ordered_by=partition).enqueue().id
    assert claim(store).id == last_id
    assert handle.state() is TaskState.SUCCEEDED


@pytest.mark.parametrize("app", ["sqlite", "postgresql", "mariadb"], indirect=True)
def test_late_renewal_of_the_failed_run_does_not_undo_an_interrupted_replay(store, send, monkeypatch):
    monkeypatch.setattr(state_db, "OUTBOX_DELAY", -HOUR)
    handle = send.using(key="k").enqueue()
    delivery = claim(store)
    settle(store, delivery, FAILURE)
    interrupt_replay(store, handle.id)

    store._state_db.record_running([(delivery.token.task, delivery.epoch, "w", None)], store.now() + HOUR)

    assert handle.state() is TaskState.QUEUED
    store.maintain(Maintain())
    store.extend(Extend(items=[Renewal(claim(store), started=True)]))
    assert (handle.state(), handle.info().replays) == (TaskState.RUNNING, 1)


def test_task_with_two_dead_letters_is_replayed_once_from_its_last_failure(store, send, monkeypatch):
    monkeypatch.setattr(state_db, "OUTBOX_DELAY", -HOUR)
    handle = send.enqueue()
    settle(store, claim(store), FAILURE)
    interrupt_replay(store, handle.id)
    store.maintain(Maintain())
    settle(store, claim(store), FAILURE)

    store.replay([handle.id])
    delivery = claim(store)
    store.replay([handle.id])

    assert (delivery.epoch, handle.info().replays) == (3, 2)
    last_id = send.enqueue().id
    assert claim(store).id == last_id


def test_success_stands_against_another_message_with_the_same_epoch(store, send):
    handle = send.enqueue()
    settle_without_acknowledgement(store, claim(store), outcome.Retry(0, "OSError"))
    settlements = [Settlement(claim(store), ending) for ending in (outcome.Ack(), FAILURE)]
    assert store.settle(Settle(items=settlements)) == [True, False]
    assert handle.state() is TaskState.SUCCEEDED


def test_two_messages_of_a_task_are_renewed_together_with_separate_crash_guards(store, send):
    send.using(retry=Retry(max_attempts=1)).enqueue()
    settle_without_acknowledgement(store, claim(store), outcome.Defer(0))
    deliveries = claim(store), claim(store)
    store.extend(Extend(items=[Renewal(delivery, started=True) for delivery in deliveries]))
    assert len({delivery.token.guard for delivery in deliveries}) == 2


def test_message_from_before_a_replay_is_a_duplicate_while_the_replay_runs(store, send):
    handle = send.using(key="k").enqueue()
    delivery = claim(store)
    settle(store, delivery, FAILURE)
    store.replay([handle.id])
    claim(store)
    assert store._state_db.claim_copies([delivery.token.task]) == [False]


@pytest.mark.parametrize("copy", [0, RESENT_COPY])
def test_message_from_before_a_replay_runs_if_an_older_worker_has_claimed_it(store, send, copy):
    """A worker of version 1.1 ignores ``replays``, so it claims this copy and drops the message of the replay."""
    handle = send.using(key="k").enqueue()
    delivery = claim(store)
    settle(store, delivery, FAILURE)
    store.replay([handle.id])
    with store._state_db._database.write() as connection:
        connection.execute(tasks.update().values(copy=copy))
    assert store._state_db.claim_copies([msgspec.structs.replace(delivery.token.task, copy=copy)]) == [True]


@pytest.mark.parametrize("is_renewed", [False, True])
def test_replayed_task_keeps_its_retry_after_a_late_write_by_another_copy(store, send, is_renewed):
    handle = send.using(key="k").enqueue()
    first = claim(store)
    settle(store, first, FAILURE)
    store.replay([handle.id])
    second = claim(store)
    renewal = Extend(items=[Renewal(second, started=True)])
    store.extend(renewal)
    with store._state_db._database.write() as connection:
        connection.execute(tasks.update().values(copy=RESENT_COPY, body=encode(first.token.task)))

    if is_renewed:
        store.extend(renewal)
        assert store._state_db.claim_copies([second.token.task]) == [True]
    settle(store, second, outcome.Retry(0, "OSError"))

    send.enqueue()
    assert claim(store).id == handle.id


def test_late_renewal_of_the_failed_run_keeps_the_copy_of_the_running_replay(store, send):
    handle = send.using(key="k").enqueue()
    first = claim(store)
    settle(store, first, FAILURE)
    store.replay([handle.id])
    store.extend(Extend(items=[Renewal(claim(store), started=True)]))

    store._state_db.record_running([(first.token.task, first.epoch, "w", None)], store.now() + HOUR)

    assert handle.info().replays == 1
    assert store._state_db.claim_copies([first.token.task]) == [False]


def test_maintenance_postpones_its_scan_while_the_dead_letters_are_being_read(store, send):
    handle = send.using(key="k").enqueue()
    evicted_task = msgspec.structs.replace(claim(store).token.task, reason=EVICTED, ended_at=store.now())
    store._queue_registry.have(dead={"default"})
    store._send([], store.now(), [store._dead_letter_message(evicted_task)])

    with store._dead_letter_lock.hold(store._names.dead("default"), timeout=0):
        store._report_policies()
    assert handle.state() is TaskState.QUEUED

    store._report_policies()
    assert handle.state() is TaskState.FAILED


def test_claim_enqueues_a_missing_dead_letter_while_the_dead_letters_are_being_read(store, send):
    handle = send.using(key="k").enqueue()
    delivery = claim(store)
    store._queue_registry.have(dead={"default"})
    with patch.object(store, "_send", side_effect=TransportUnavailable("lost")), pytest.raises(TransportUnavailable):
        settle(store, delivery, FAILURE)
    settle(store, delivery, outcome.Yield())

    with store._dead_letter_lock.hold(store._names.dead("default"), timeout=0):
        claim_only_duplicates(store)

    assert [task.id for task in store._dead_letters()] == [handle.id]
