"""Partitions whose tasks differ in priority, limit or handler (model.md §6, §8)."""

from collections import Counter

from taskmq._model.queue import Limit, Partition
from taskmq.state import TaskState
from tests.stores.scenarios.kit import Kit, names, needs, occupy

ONE_SLOT = Limit("erp", 1)
DAY = 86_400


def _run_tasks(kit: Kit, count: int) -> list[str]:
    """Run single tasks, and return their names."""
    started = []
    for _ in range(count):
        started += kit.claim(1)
        kit.ack(started[-1])
    return started


def _shares_with_urgent_tasks(kit: Kit, max_running: int | None) -> Counter[str]:
    """Run four backlogs for ten rounds, while partition ``a`` gets an urgent task more often than a turn."""
    for code in "abcd":
        kit.enqueue(*names(code, 12), partition=code, most=max_running)
    counts = Counter[str]()
    for urgent_name in names("urgent", 20):
        kit.enqueue(urgent_name, partition="a", priority=5)
        counts.update(name[0] for name in _run_tasks(kit, 3))
    return counts


@needs("fairness")
def urgent_tasks_cost_their_partition_no_turn(kit: Kit) -> None:
    """A partition keeps its place at each priority (§6)."""
    assert _shares_with_urgent_tasks(kit, None) == {"u": 20, "a": 10, "b": 10, "c": 10, "d": 10}


@needs("fairness")
def urgent_tasks_that_fill_their_partition_cost_it_no_turn(kit: Kit) -> None:
    """A partition keeps its places while it is at its ``max_running`` (§6)."""
    assert _shares_with_urgent_tasks(kit, 1) == {"u": 20, "a": 10, "b": 10, "c": 10, "d": 10}


def _check_backlog_stops_no_key(kit: Kit, partition: str | None, *, backlog_delay: float | None) -> None:
    occupy(kit, ONE_SLOT)
    kit.enqueue(*names("thumbnail", 40), partition=partition, delay=backlog_delay)
    kit.enqueue(*names("a", 3), partition=partition, limit=ONE_SLOT)
    kit.enqueue(*names("b", 6), partition="b", limit=ONE_SLOT)
    kit.advance(1)
    kit.ack("running")
    started = _run_tasks(kit, 24)
    assert [name for name in started if name[0] == "b"] == names("b", 6)
    assert [name for name in started + kit.work_off() if name[0] == "a"] == names("a", 3)


@needs("fairness")
def unrelated_backlog_stops_no_shared_key(kit: Kit) -> None:
    """A task joins the line of its key only from the front of its partition (§8)."""
    _check_backlog_stops_no_key(kit, "a", backlog_delay=None)


@needs("fairness")
def unrelated_backlog_that_becomes_due_stops_no_shared_key(kit: Kit) -> None:
    """A task that has had its turn at a key returns to the front of its partition (§8)."""
    _check_backlog_stops_no_key(kit, "a", backlog_delay=1)


@needs("fairness")
def unpartitioned_backlog_stops_no_shared_key(kit: Kit) -> None:
    """The unpartitioned tasks of a queue with partitions follow the same rule at a key (§8)."""
    _check_backlog_stops_no_key(kit, None, backlog_delay=1)


@needs("fairness")
def granted_task_that_is_cancelled_is_not_claimed(kit: Kit) -> None:
    """The turn of a cancelled task passes to the next task of its partition (§8)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue("older", partition="a", delay=1)
    kit.enqueue("granted", "next", partition="a", limit=ONE_SLOT)
    kit.advance(1)
    kit.ack("running")
    kit.enqueue("urgent", priority=9)
    assert kit.claim(1) == ["urgent"]
    kit.cancel("granted")
    assert kit.work_off() == ["next", "older"]


def _run_without_new_handler(kit: Kit) -> list[str]:
    """Run all tasks as the only worker, which lacks the handler ``new``."""
    started: list[str] = []
    while claimed := kit.claim(9, without=[("new", "")], set_aside=[("q", "new", "")], runs=False):
        kit.ack(*claimed)
        started += claimed
    return started


@needs("fairness")
def task_without_a_worker_does_not_stop_its_partition(kit: Kit) -> None:
    """Tasks that no worker can run are set aside, and return to their positions for a worker that can (§8)."""
    kit.enqueue(*names("new", 250), handler="new", partition="a")
    kit.enqueue(*names("a", 3), partition="a")
    assert _run_without_new_handler(kit) == names("a", 3)
    assert (kit.state("new1"), kit.info("new1").attempt) == (TaskState.RETRYING, 0)
    kit.advance(3600)
    assert kit.work_off(n=50) == names("new", 250)
    assert kit.partition("a") is None


@needs("fairness")
def task_without_a_worker_stops_only_its_own_order(kit: Kit) -> None:
    """The other orders of a customer continue while one head is set aside (§8)."""
    kit.enqueue("new", handler="new", partition="!first", customer=Partition("a"))
    kit.enqueue("behind", partition="!first", customer=Partition("a"))
    kit.enqueue(*names("other", 2), partition="!second", customer=Partition("a"))
    assert _run_without_new_handler(kit) == names("other", 2)
    assert kit.work_off() == ["new", "behind"]


@needs("fairness")
def order_whose_head_is_set_aside_continues_after_a_change(kit: Kit) -> None:
    """A more urgent task passes a head that is set aside, and cancelling that head frees the order (§8)."""
    kit.enqueue("new", handler="new", partition="!order")
    kit.enqueue("behind", partition="!order")
    assert _run_without_new_handler(kit) == []
    kit.enqueue("urgent", partition="!order", priority=9)
    assert _run_without_new_handler(kit) == ["urgent"]
    kit.cancel("new")
    assert _run_without_new_handler(kit) == ["behind"]


@needs("fairness")
def order_whose_head_is_set_aside_is_unaffected_by_a_delayed_task(kit: Kit) -> None:
    """Cancelling a task that has not entered its order yet leaves the head for a worker that can run it (§8)."""
    kit.enqueue("new", handler="new", partition="!order")
    kit.enqueue("later", partition="!order", delay=DAY)
    assert _run_without_new_handler(kit) == []
    kit.cancel("later")
    assert kit.work_off() == ["new"]


@needs("fairness")
def tasks_that_are_set_aside_cause_no_work_for_a_day(kit: Kit) -> None:
    """Claims do not examine a task again after it has been set aside, and the task keeps its expiry (§8)."""
    kit.enqueue(*names("new", 3), handler="new", partition="a", expires=2 * DAY)
    assert _run_without_new_handler(kit) == []
    kit.advance(DAY - 60)
    reserved = kit.request_claim(1, without=[("new", "")], set_aside=[("q", "new", "")])
    assert (reserved.deliveries, reserved.more) == ([], False)
    kit.advance(2 * DAY)
    assert kit.claim(1) == []
    assert kit.state("new1") is TaskState.EXPIRED
