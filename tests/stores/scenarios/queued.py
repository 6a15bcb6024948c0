"""``max_queued``: the limit on waiting tasks in a queue, and how enqueues beyond it are rejected (§8)."""

from collections.abc import Callable

from taskmq._model.message import Message
from taskmq.errors import IdempotencyConflict, QueueFull
from tests.stores.scenarios.kit import LEASE, Kit, names, needs


def _full(kit: Kit, *messages: Message) -> QueueFull:
    """Enqueue a batch that does not fit in its queue, and return the QueueFull error."""
    try:
        kit.enqueue_all(messages)
    except QueueFull as refusal:
        return refusal
    raise AssertionError("the publish was accepted beyond max_queued")


def _room(kit: Kit, queue: str = "q", limit: int = 9) -> int:
    """Fill the queue and return how many tasks it accepted."""
    for number in range(limit):
        try:
            kit.enqueue(f"filler {kit.now} {number}", queue=queue, delay=3600)
        except QueueFull:
            return number
    return limit


def enqueue_beyond_max_queued_is_refused(kit: Kit) -> None:
    """An enqueue beyond max_queued raises QueueFull, which names the queue, and stores nothing (§8; base.py)."""
    kit.configure(max_queued=2)
    kit.enqueue("A", "B")
    refusal = _full(kit, kit.message("C"))
    assert (refusal.queue, refusal.max_queued, refusal.queued, refusal.retryable) == ("q", 2, 2, True)
    assert kit.look("C") is None
    assert kit.claim(9) == ["A", "B"]


def enqueue_refuses_a_batch_that_does_not_fit_as_a_whole(kit: Kit) -> None:
    """If a batch does not fit, none of its tasks is stored (§8; base.py: all or none)."""
    kit.configure(max_queued=3)
    kit.enqueue("A")
    _full(kit, *(kit.message(name) for name in "BCD"))
    assert kit.find() == ["A"]
    kit.enqueue("E", "F")
    assert kit.claim(9) == ["A", "E", "F"]


def enqueue_refuses_a_batch_for_one_full_queue_of_several(kit: Kit) -> None:
    """One full queue rejects the whole batch, including messages for other queues (base.py: all or none)."""
    kit.configure("full", max_queued=1)
    kit.enqueue("A", queue="full")
    refusal = _full(kit, kit.message("B", "free"), kit.message("C", "full"))
    assert refusal.queue == "full"
    assert kit.find() == ["A"]


def enqueue_counts_every_task_that_waits(kit: Kit) -> None:
    """Scheduled, queued, retrying, parked, blocked, paused and held tasks all count towards max_queued (§8)."""
    kit.enqueue("retrying", "blocked", partition="x", max_attempts=9)
    kit.claim(2)
    kit.retry("retrying", delay=3600)
    kit.retry("blocked", delay=3600, partition=True)
    kit.enqueue("scheduled", delay=3600)
    kit.store.pause_partition("q", "!p", True)
    kit.enqueue("paused", partition="!p")
    kit.enqueue("queued")
    kit.configure(max_queued=7)
    assert _room(kit) == 2


def enqueue_counts_nothing_that_is_in_hands_or_over(kit: Kit) -> None:
    """In-flight and finished tasks do not count towards max_queued (§8)."""
    kit.configure(max_queued=3)
    kit.enqueue("done", "dead", "running")
    kit.claim(3)
    kit.ack("done")
    kit.die("dead")
    kit.enqueue("cancelled")
    kit.cancel("cancelled")
    assert _room(kit) == 3


def enqueue_finds_the_room_that_claims_make(kit: Kit) -> None:
    """Each claimed task makes room for one more immediately (§8)."""
    kit.configure(max_queued=2)
    kit.enqueue("A", "B")
    kit.claim()
    kit.enqueue("C")
    _full(kit, kit.message("D"))
    assert kit.claim(9) == ["B", "C"]


def enqueue_finds_the_room_of_expired_tasks(kit: Kit) -> None:
    """Tasks expired by a claim or by maintenance no longer count towards max_queued (§8, §2)."""
    kit.configure(max_queued=2)
    kit.enqueue("A", "B", expires=5)
    kit.advance(5)
    kit.maintain()
    assert _room(kit) == 2


def enqueue_counts_what_came_back(kit: Kit) -> None:
    """Yielded, retried and lost tasks count towards max_queued again (§8)."""
    kit.configure(max_queued=3)
    kit.enqueue("A", "B", "C", max_attempts=9)
    kit.claim_one_by_one(3)
    kit.hand_back("A")
    kit.retry("B")
    kit.lose_leases()
    assert _room(kit) == 0


def max_queued_refuses_nobody_who_comes_back(kit: Kit) -> None:
    """A full queue still accepts retries, yields, tasks with expired leases, and replays (§8)."""
    kit.configure(max_queued=1)
    for number, end in enumerate(_requeue_methods(kit)):
        kit.store.flush()
        kit.configure(max_queued=1)
        kit.enqueue("A", max_attempts=9)
        kit.claim()
        kit.enqueue(f"full {number}", delay=3600)
        end()
        assert kit.claim(9) == ["A"], f"after requeueing with method {number}"


def _requeue_methods(kit: Kit) -> list[Callable[[], object]]:
    def replay() -> None:
        kit.die("A")
        assert kit.replay("A") == [True]

    return [
        *(lambda: kit.retry("A"), lambda: kit.defer("A", 0), lambda: kit.hand_back("A")),
        *(lambda: kit.advance(LEASE), replay),
    ]


def max_queued_knows_duplicates_before_it_counts(kit: Kit) -> None:
    """A duplicate gets a receipt even if the queue is full, because nothing new is stored (§7, §8)."""
    kit.configure(max_queued=1)
    (first,) = kit.enqueue("A", key="k")
    (duplicate,) = kit.enqueue("B", key="k")
    assert (duplicate.id, duplicate.duplicate) == (first.id, True)
    assert kit.claim(9) == ["A"]


def max_queued_lets_an_enqueue_be_sent_again(kit: Kit) -> None:
    """An enqueue whose response was lost can be repeated even if its tasks filled the queue (base.py, enqueue)."""
    kit.configure(max_queued=2)
    batch = [kit.message("A"), kit.message("B")]
    kit.enqueue_all(batch)
    assert [receipt.duplicate for receipt in kit.enqueue_all(batch)] == [True, True]


def max_queued_counts_only_what_is_new_in_a_batch(kit: Kit) -> None:
    """Duplicates of stored tasks, or within the batch, do not count towards max_queued (§7, §8)."""
    kit.configure(max_queued=3)
    kit.enqueue("A", key="a")
    batch = [kit.message(name, key=key) for name, key in (("A2", "a"), ("B", "b"), ("B2", "b"), ("C", None))]
    assert [receipt.duplicate for receipt in kit.enqueue_all(batch)] == [True, False, True, False]
    _full(kit, kit.message("A3", key="a"), kit.message("D"))
    assert kit.claim(9) == ["A", "B", "C"]


def max_queued_comes_after_a_conflict(kit: Kit) -> None:
    """A key conflict takes precedence over QueueFull, because retrying later would not help (§7)."""
    kit.configure(max_queued=1)
    kit.enqueue("A", key="k")
    try:
        kit.enqueue("B", key="k", args=[2])
    except IdempotencyConflict as refusal:
        conflict = refusal
    else:
        raise AssertionError("a conflicting key was accepted")
    assert conflict.task_id == kit.id("A")


def max_queued_keeps_no_key_of_what_it_refused(kit: Kit) -> None:
    """A rejected message does not reserve its idempotency key (§7, §8)."""
    kit.configure(max_queued=1)
    kit.enqueue("A")
    _full(kit, kit.message("B", key="k", args=[1]))
    kit.claim()
    assert not kit.enqueue("C", key="k", args=[2])[0].duplicate


def max_queued_may_change_at_any_time(kit: Kit) -> None:
    """Lowering max_queued keeps waiting tasks but rejects new ones; raising it takes effect immediately (§8)."""
    kit.enqueue(*names("T", 5))
    kit.configure(max_queued=3)
    assert _full(kit, kit.message("X")).queued == 5
    assert kit.claim(2) == ["T1", "T2"]
    _full(kit, kit.message("Y"))
    kit.claim()
    kit.enqueue("A")
    kit.configure(max_queued=4)
    kit.enqueue("B")
    kit.configure()
    kit.enqueue("C")
    assert kit.claim(9) == ["T4", "T5", "A", "B", "C"]


def max_queued_is_each_queue_s_own(kit: Kit) -> None:
    """A full queue does not affect enqueues to other queues (§8)."""
    kit.configure("a", max_queued=1)
    kit.enqueue("A", queue="a")
    kit.enqueue("B", "C", queue="b")
    assert kit.claim(9, "b") == ["B", "C"]


@needs("shared")
def max_queued_is_exact_across_stores(kit: Kit) -> None:
    """The count is in the store: two processes together do not exceed it (§8)."""
    other = kit.open()
    kit.configure(max_queued=2)
    kit.enqueue("A")
    kit.enqueue("B", store=other)
    _full(kit, kit.message("C"))
    kit.claim(store=other)
    kit.enqueue("D")
    assert _room(kit) == 0
