"""Enqueueing without the queue lock on database servers, and the claims and listings that follow it."""

import pytest

from taskmq import App, IdempotencyConflict, Limit, QueueFull
from taskmq._model.queue import QueueConfig
from taskmq._stores.base import Enqueue, Line, Maintain, Receipt
from taskmq._stores.sql.operations import appending, promotion
from taskmq.state import TaskState
from tests.stores.sql.fleet_kit import add_live_worker, query, while_locked
from tests.stores.sql.helpers import acknowledge, claim, enqueue_all, work_off

TASK = App("memory://").ref("h", queue="q")
ORDER = {"partition": "acme", "ordered_by": "order", "limit": Limit("acme", 2)}


def enqueue(store, *arguments, **options):
    return store.enqueue(Enqueue(messages=[TASK.using(**options).message(*arguments)]))[0]


def count_appended(store):
    return query(store, "SELECT count(*) FROM taskmq_tasks WHERE due_at=0")[0][0]


@pytest.fixture
def producer(open_process):
    """Return a store with a live worker and registered handlers, which waits for a lock for only two seconds."""
    store = open_process(read_timeout="3")
    enqueue_all(store, TASK.message(), TASK.using(**ORDER).message())
    work_off(store)
    return add_live_worker(store)


def test_enqueues_do_not_wait_for_the_lock(producer, open_process):
    enqueue(producer, partition="other")
    producer.maintain(Maintain())
    kinds = [{}, {}, {"partition": 1}, {"ordered_by": 1}, {"limit": Limit("api", rate="9/s")}, ORDER]

    def enqueue_each_kind():
        for number, options in enumerate(kinds):
            enqueue(producer, **options)
            enqueue_all(producer, *(TASK.using(**options).message() for _ in range(2)))
            receipt = enqueue(producer, key=f"k{number}", **options)
            duplicate = enqueue(producer, key=f"k{number}", **options)
            assert (duplicate.id, duplicate.duplicate, receipt.duplicate) == (receipt.id, True, False)
            with pytest.raises(IdempotencyConflict):
                enqueue(producer, "other argument", key=f"k{number}", **options)

    while_locked(open_process(read_timeout="120"), enqueue_each_kind)
    assert count_appended(producer) == 4 * len(kinds)


def test_nothing_is_appended_without_a_live_worker(open_process):
    store = open_process()
    for _ in range(3):
        enqueue(store, **ORDER)
        assert count_appended(store) == 0


def test_max_queued_counts_appended_tasks(producer):
    enqueue(producer, **ORDER)
    producer.configure_queues({"q": QueueConfig(max_queued=2)}, overwrite=True)
    enqueue(producer, **ORDER)
    with pytest.raises(QueueFull):
        enqueue(producer, **ORDER)


@pytest.mark.parametrize("options", [{}, ORDER, {"delay": 60}], ids=["plain", "ordered", "delayed"])
def test_max_queued_accepts_and_rejects_without_the_lock(producer, open_process, options):
    producer.configure_queues({"q": QueueConfig(max_queued=5)}, overwrite=True)

    def fill():
        enqueue(producer, key="k", **options)
        enqueue_all(producer, *(TASK.using(**options).message() for _ in range(2)))
        with pytest.raises(QueueFull):
            enqueue_all(producer, *(TASK.using(**options).message() for _ in range(3)))
        enqueue(producer, **options)
        enqueue(producer, **options)
        for key in (None, "other", None):
            with pytest.raises(QueueFull) as full:
                enqueue(producer, key=key, **options)
            assert full.value.queued == 5
        assert enqueue(producer, key="k", **options).duplicate

    while_locked(open_process(read_timeout="120"), fill)
    assert query(producer, "SELECT (SELECT count(*) FROM taskmq_tasks), count(*) FROM taskmq_keys") == [(5, 1)]


def test_full_queue_still_recognizes_duplicates_after_a_rejection(producer):
    producer.configure_queues({"q": QueueConfig(max_queued=1)}, overwrite=True)
    finished = TASK.message()
    enqueue_all(producer, finished)
    work_off(producer)
    waiting = TASK.using(key="k").message()
    enqueue_all(producer, waiting)

    for repeated, original in [(finished, finished), (waiting, waiting), (TASK.using(key="k").message(), waiting)]:
        for options in ({}, {"key": "new"}, ORDER):
            with pytest.raises(QueueFull) as rejection:
                enqueue(producer, **options)
            assert (rejection.value.queue, rejection.value.max_queued, rejection.value.queued) == ("q", 1, 1)
        assert producer.enqueue(Enqueue(messages=[repeated])) == [Receipt(original.id, duplicate=True)]


@pytest.mark.parametrize("max_queued", [2, None])
def test_queue_accepts_a_task_once_another_process_has_raised_its_bound(producer, open_process, max_queued):
    producer.configure_queues({"q": QueueConfig(max_queued=1)}, overwrite=True)
    enqueue(producer)
    with pytest.raises(QueueFull):
        enqueue(producer)

    open_process().configure_queues({"q": QueueConfig(max_queued=max_queued)}, overwrite=True)

    assert not enqueue(producer).duplicate


def test_rejection_names_the_first_full_queue_of_the_batch(producer):
    producer.configure_queues(dict.fromkeys("ab", QueueConfig(max_queued=1)), overwrite=True)
    enqueue_all(producer, *(TASK.using(queue=name).message() for name in "ab"))
    for names in ("ab", "ba"):
        with pytest.raises(QueueFull) as full:
            enqueue_all(producer, *(TASK.using(queue=name).message() for name in names))
        assert full.value.queue == names[0]


def heavy_messages(task=TASK):
    return [task.using(**ORDER).message("x" * (appending.HEAVY_BYTES // 100)) for _ in range(101)]


@pytest.mark.parametrize("handler", ["h", "new"])
def test_heavy_batch_does_not_take_the_lock(producer, open_process, handler):
    messages = heavy_messages(App("memory://").ref(handler, queue="q"))
    while_locked(open_process(read_timeout="120"), lambda: enqueue_all(producer, *messages))
    assert claim(producer, 1)[0].id == messages[0].id


@pytest.mark.parametrize("key", [None, "import"])
def test_heavy_workflow_does_not_take_the_lock(producer, open_process, key):
    app = App("memory://")
    app._store = producer
    work = app.task(name="h", queue="q", ordered_by="order")(lambda text: None)
    steps = [work.step("x" * (appending.HEAVY_BYTES // 10)) for _ in range(11)]
    while_locked(open_process(read_timeout="120"), lambda: app.start(steps, key=key))
    assert count_appended(producer) == len(steps)


def test_heavy_batch_is_stored_completely_or_not_at_all_under_max_queued(producer):
    producer.configure_queues({"q": QueueConfig(max_queued=201)}, overwrite=True)
    enqueue_all(producer, *heavy_messages())
    assert count_appended(producer) == 101
    with pytest.raises(QueueFull):
        enqueue_all(producer, *heavy_messages())
    assert query(producer, "SELECT count(*) FROM taskmq_tasks")[0][0] == 101


def test_plain_task_is_ready_although_another_task_is_due(producer):
    enqueue(producer, delay=1)
    producer._clock.advance(2)
    for _ in range(3):
        enqueue(producer)
    assert count_appended(producer) == 0


def test_listings_of_another_process_show_appended_tasks(producer, open_process):
    reader = open_process()
    first = enqueue(producer, partition="a", limit=Limit("api", 1))
    assert [partition.code for partition in reader.partitions("q")] == ["a"]
    second = enqueue(producer, partition="b")
    assert [(stats.ready, stats.scheduled, stats.partitions) for stats in reader.stats()] == [(2, 0, 2)]
    urgent = enqueue(producer, partition="c", priority=9)
    tasks = reader.line(Line(queue="q", state=TaskState.QUEUED)).tasks
    assert [task.id for task in tasks] == [urgent.id, first.id, second.id]
    claim(producer)
    enqueue(producer, limit=Limit("api", 1))
    assert [limit.parked for limit in reader.limits()] == [1]


def test_listing_works_while_the_lock_is_held(producer, open_process, monkeypatch):
    monkeypatch.setattr(promotion, "MAX_READ_DELAY", 0.05)
    receipt = enqueue(producer, **ORDER)
    page = while_locked(open_process(), lambda: producer.line(Line(queue="q", state=TaskState.QUEUED)))
    assert [task.id for task in page.tasks] == [receipt.id]


def test_repeated_id_is_appended_once(producer):
    message = TASK.using(**ORDER).message("100% '\\ @now")
    request = Enqueue(messages=[message])
    assert [producer.enqueue(request)[0].duplicate for _ in range(2)] == [False, True]
    (delivery,) = claim(producer)
    assert delivery.body == message.body
    acknowledge(producer, [delivery])
    assert producer.enqueue(request)[0].duplicate
    assert [(stats.ready, stats.scheduled) for stats in producer.stats()] == [(0, 0)]


def test_batches_promote_a_backlog_instead_of_extending_it(producer):
    counts = []
    for _ in range(4):
        enqueue_all(producer, *(TASK.using(partition=1).message() for _ in range(appending.MAX_APPENDED)))
        counts.append(count_appended(producer))
    assert counts == [100, 200, 0, 100]


@pytest.mark.parametrize("has_worker", [False, True])
def test_plain_task_takes_its_turn_in_a_queue_with_partitions(open_process, has_worker):
    """The first plain task must join the serving order under the lock, and later ones need not."""
    store = open_process()
    enqueue(store)
    work_off(store)
    receipts = [enqueue(store, partition="a")]
    if has_worker:
        add_live_worker(store)
    receipts += [enqueue(store), enqueue(store)]
    assert count_appended(store) == 2 * has_worker
    store.maintain(Maintain())
    receipts.append(enqueue(store))
    assert count_appended(store) == 0
    assert [(stats.ready, stats.scheduled) for stats in store.stats()] == [(4, 0)]
    assert [delivery.id for delivery in claim(store)] == [receipt.id for receipt in receipts]


def test_plain_task_follows_a_due_task_without_a_live_worker(open_process):
    store = open_process()
    delayed = enqueue(store, delay=1)
    store._clock.advance(2)
    plain = enqueue(store)
    assert query(store, "SELECT count(*) FROM taskmq_tasks WHERE lane IS NOT NULL")[0][0] == 2
    assert [delivery.id for delivery in claim(store)] == [delayed.id, plain.id]
