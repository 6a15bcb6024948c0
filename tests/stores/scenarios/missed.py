"""A free slot of a limit key is never left idle: if the unparked task cannot use it, another task does (§8)."""

from taskmq._model.queue import Limit
from tests.stores.scenarios.kit import Kit, occupy

ONE_SLOT = Limit("k", 1)


def _free(kit: Kit) -> None:
    """Free the slot, then unpark the first parked task with a claim that fills the queue's max_running."""
    kit.ack("running")
    kit.configure(max_running=kit.stats().running + 1)
    kit.enqueue("blocker", priority=9)
    assert kit.claim(1, lease=36_000) == ["blocker"]
    assert kit.claim(9) == []
    kit.configure()


def slot_missed_by_a_cancelled_task_goes_to_the_next(kit: Kit) -> None:
    """If an unparked task is cancelled, its slot goes to the next task (_rules/limits.py)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue("A", "B", limit=ONE_SLOT)
    _free(kit)
    kit.cancel("A")
    assert kit.claim(9) == ["B"]


def slot_missed_by_an_expired_task_goes_to_the_next(kit: Kit) -> None:
    """If an unparked task expires, its slot goes to the next task (_rules/limits.py)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue("A", limit=ONE_SLOT, expires=5)
    kit.enqueue("B", limit=ONE_SLOT)
    _free(kit)
    kit.advance(5)
    assert kit.claim(9) == ["B"]


def slot_missed_by_a_skipped_head_goes_to_the_next(kit: Kit) -> None:
    """If an unparked partition head is skipped, its slot goes to the next task (_rules/limits.py)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue("A", partition="!x", limit=ONE_SLOT)
    assert kit.claim(9) == []
    kit.enqueue("B", limit=ONE_SLOT)
    _free(kit)
    assert kit.store.skip_head("q", "!x")
    assert kit.claim(9) == ["B"]


def slot_missed_by_a_paused_partition_goes_to_another(kit: Kit) -> None:
    """Tasks of a paused partition leave their slots to others, whether paused before or after unparking (§8)."""
    for early in (True, False):
        kit.store.flush()
        occupy(kit, ONE_SLOT)
        kit.enqueue("A", partition="x", limit=ONE_SLOT)
        kit.enqueue("B", limit=ONE_SLOT)
        if early:
            kit.store.pause_partition("q", "x", True)
        _free(kit)
        kit.store.pause_partition("q", "x", True)
        assert kit.claim(9) == ["B"]
        kit.store.pause_partition("q", "x", False)
        assert kit.claim(9) == []
        kit.ack("B")
        assert kit.claim(9) == ["A"]


def slot_missed_by_a_blocked_partition_goes_to_another(kit: Kit) -> None:
    """While a retry blocks a whole partition, slots go to tasks outside that partition (§8, §6)."""
    for early in (True, False):
        kit.store.flush()
        kit.enqueue("first", partition="x", max_attempts=9)
        kit.claim(lease=36_000)
        occupy(kit, ONE_SLOT)
        kit.enqueue("A", partition="x", limit=ONE_SLOT)
        kit.enqueue("B", limit=ONE_SLOT)
        if early:
            kit.retry("first", delay=60, partition=True)
        _free(kit)
        if not early:
            kit.retry("first", delay=60, partition=True)
        assert kit.claim(9, lease=36_000) == ["B"]
        kit.ack("B")
        kit.advance(60)
        assert kit.claim(9) == ["first", "A"]


def slot_missed_by_a_full_partition_goes_to_another(kit: Kit) -> None:
    """While a partition is at its max_running, slots go to tasks outside that partition (§8, §6)."""
    for early in (True, False):
        kit.store.flush()
        if early:
            kit.enqueue("first", partition="x", most=1)
            kit.claim(lease=36_000)
        occupy(kit, ONE_SLOT)
        kit.enqueue("A", partition="x", limit=ONE_SLOT, most=1)
        kit.enqueue("B", limit=ONE_SLOT)
        _free(kit)
        if not early:
            kit.enqueue("first", partition="x", priority=5)
            assert kit.claim() == ["first"]
        assert kit.claim(9) == ["B"]
        kit.ack("B", "first")
        assert kit.claim(9) == ["A"]


def slot_missed_by_a_head_that_was_overtaken_goes_to_another(kit: Kit) -> None:
    """If a higher-priority task overtakes an unparked head, the head's slot goes to another task (§8, §6)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue("A", partition="!x", limit=ONE_SLOT)
    assert kit.claim(9) == []
    kit.enqueue("B", limit=ONE_SLOT)
    _free(kit)
    kit.enqueue("urgent", partition="!x", priority=5)
    assert kit.claim(9) == ["urgent", "B"]
    kit.ack("B", "urgent")
    assert kit.claim(9) == ["A"]


def slot_missed_by_a_more_urgent_task_of_its_key_is_taken_by_that(kit: Kit) -> None:
    """A higher-priority task with the same key takes the slot, and the unparked task waits again (§8, §4)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue("A", limit=ONE_SLOT)
    _free(kit)
    kit.enqueue("urgent", limit=ONE_SLOT, priority=5)
    assert kit.claim(9) == ["urgent"]
    assert kit.limit("k") == (1, 1)
    kit.ack("urgent")
    assert kit.claim(9) == ["A"]


def slot_missed_in_one_queue_goes_to_another_queue(kit: Kit) -> None:
    """A slot that a stopped partition cannot use is available to the key's tasks in other queues (§8)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue("A", partition="x", limit=ONE_SLOT)
    kit.enqueue("B", queue="other", limit=ONE_SLOT)
    _free(kit)
    kit.store.pause_partition("q", "x", True)
    assert kit.claim(9, "q", "other") == ["B"]


def slot_freed_while_its_partition_is_held_goes_to_another(kit: Kit) -> None:
    """With on_dead="hold", a dead head's slot goes to a task outside the held partition (§8, §6)."""
    kit.configure(on_dead="hold")
    kit.enqueue("A", "A2", partition="!x", limit=ONE_SLOT)
    kit.enqueue("B", limit=ONE_SLOT)
    assert kit.claim(9) == ["A"]
    kit.die("A")
    assert kit.claim(9) == ["B"]


def slot_missed_by_a_head_that_was_overtaken_while_parked_goes_to_another(kit: Kit) -> None:
    """If a higher-priority task overtakes a parked head, the head's slot goes to another task (§8, §6)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue("A", partition="!x", limit=ONE_SLOT)
    assert kit.claim(9) == []
    kit.enqueue("B", limit=ONE_SLOT)
    kit.enqueue("urgent", partition="!x", priority=5)
    kit.ack("running")
    assert kit.claim(9) == ["urgent", "B"]


def slot_hidden_from_a_claim_goes_to_what_it_can_run(kit: Kit) -> None:
    """An unparked task that a claim cannot run does not block runnable tasks with the same key (§8)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue("A", limit=ONE_SLOT, handler="cannot")
    kit.enqueue("B", limit=ONE_SLOT, handler="can")
    kit.ack("running")
    assert kit.claim(9, handlers=[("can", "")]) == ["B"]
