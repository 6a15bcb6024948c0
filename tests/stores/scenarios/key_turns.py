"""Partitions and queues take turns at a limit key, weighted by the costs of their tasks (§8, §10)."""

from collections import Counter

from taskmq._model.queue import Limit
from taskmq._rules.limits import MAX_PARKED
from taskmq.outcome import DeferLimit
from tests.stores.scenarios.kit import Kit, names, needs, occupy

ONE_SLOT = Limit("k", 1)
PERIOD = 60.5
"""How long a cost counts against a budget per minute, in seconds."""


def _cost(cost: int) -> Limit:
    return Limit("k", budget="1000/m", cost=cost)


def _take_turns(kit: Kit, count: int, *queues: str) -> str:
    """Run tasks one after another, and return the first letters of their names."""
    letters = ""
    for _ in range(count):
        [name] = kit.claim(1, *queues)
        kit.ack(name)
        letters += name[0]
    return letters


@needs("complete")
def key_shares_a_budget_by_cost(kit: Kit) -> None:
    """Customers with expensive and cheap tasks spend equally, and together use nearly the whole budget (§10)."""
    kit.enqueue("first", limit=_cost(1000))
    kit.work_off()
    kit.enqueue(*names("e", 10), partition="expensive", limit=_cost(600))
    kit.enqueue(*names("c", 450), partition="cheap", limit=_cost(10))
    started = Counter[str]()
    for _ in range(8):
        kit.advance(PERIOD)
        started.update(name[0] for name in kit.work_off(n=50))
    assert abs(600 * started["e"] - 10 * started["c"]) <= 610
    assert 600 * started["e"] + 10 * started["c"] >= 0.89 * 8000


@needs("complete")
def key_applies_a_new_weight_to_parked_tasks(kit: Kit) -> None:
    """A changed weight applies from the partition's next turn, also to the tasks that are already parked (§10)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue(*names("a", 30), partition="a", limit=ONE_SLOT)
    kit.enqueue(*names("b", 30), partition="b", limit=ONE_SLOT)
    kit.ack("running")
    kit.store.change_partition("q", "b", 4, None)
    _take_turns(kit, 2)
    assert _take_turns(kit, 20).count("b") == 16


@needs("fairness")
def key_keeps_the_turn_of_a_partition_whose_task_is_cancelled(kit: Kit) -> None:
    """When a partition's first parked task is cancelled, its next task takes over the turn (§10)."""
    occupy(kit, ONE_SLOT)
    for code in "abc":
        kit.enqueue(*names(code, 9), partition=code, limit=ONE_SLOT)
    kit.ack("running")
    assert _take_turns(kit, 1) == "a"
    kit.cancel("b1")
    assert _take_turns(kit, 1) == "b"
    kit.cancel("c1", "c2")
    assert _take_turns(kit, 4) == "cabc"


@needs("fairness")
def key_keeps_the_turn_of_a_partition_whose_granted_task_is_cancelled(kit: Kit) -> None:
    """When a task is cancelled between its turn at the key and its start, the next task takes over the turn (§10)."""
    occupy(kit, ONE_SLOT)
    for code in "abc":
        kit.enqueue(*names(code, 3), partition=code, limit=ONE_SLOT)
    kit.enqueue("urgent", priority=9)
    kit.ack("running")
    assert kit.claim(1) == ["urgent"]
    kit.cancel("a1")
    assert _take_turns(kit, 3) == "abc"


@needs("fairness")
def key_leaves_room_for_all_handlers_of_another_queue(kit: Kit) -> None:
    """A queue gets its share of a key although the handler with its next turn has only one task (§10)."""
    limit = Limit("k", 6)
    kit.enqueue(*names("running", 6), queue="b", limit=limit)
    running = kit.claim(6, "b")
    kit.enqueue("single", queue="a", handler="rare", limit=limit)
    kit.enqueue(*names("a", 9), queue="a", limit=limit)
    kit.enqueue(*names("b", 9), queue="b", limit=limit)
    kit.ack(*running)
    assert len(kit.claim(6, "b")) == len(kit.claim(6, "a")) == 3


@needs("complete")
def key_saves_no_budget_for_a_paused_partition(kit: Kit) -> None:
    """A task whose partition cannot start holds back no other task (§10)."""
    kit.enqueue("first", limit=_cost(600))
    kit.work_off()
    kit.enqueue("large", partition="paused", limit=_cost(600), priority=5)
    kit.enqueue(*names("s", 3), partition="other", limit=_cost(10))
    assert kit.claim(9) == []
    kit.store.pause_partition("q", "paused", True)
    assert kit.claim(9) == ["s1", "s2", "s3"]


@needs("fairness")
def key_lets_no_new_partition_pass_a_parked_one(kit: Kit) -> None:
    """A stream of new partitions does not take the tokens for which another partition is waiting (§10)."""
    limit, started = Limit("k", rate="1/s"), []
    kit.enqueue(*names("w", 9), partition="waiting", limit=limit)
    kit.work_off()
    for number in range(8):
        kit.advance(1.001)
        kit.enqueue(f"n{number}", partition=f"!order-{number}", limit=limit)
        started += kit.work_off()
    assert len(started) == 8
    assert sum(name[0] == "w" for name in started) >= 3


@needs("fairness")
def key_is_shared_by_queues_with_separate_workers(kit: Kit) -> None:
    """A worker that frees a slot and claims immediately leaves it to a queue that has the next turn (§8, §10)."""
    occupy(kit, ONE_SLOT, queue="a")
    kit.enqueue(*names("a", 9), queue="a", limit=ONE_SLOT)
    kit.enqueue(*names("b", 9), queue="b", limit=ONE_SLOT)
    kit.ack("running")
    letters = ""
    for _ in range(8):
        [name] = kit.claim(2, "a") or kit.claim(2, "b")
        kit.ack(name)
        letters += name[0]
    assert letters == "abababab"


@needs("fairness")
def key_goes_to_the_most_urgent_queue(kit: Kit) -> None:
    """A claim leaves a free slot to a more urgent task that is parked in another queue (§8, §10)."""
    occupy(kit, ONE_SLOT, queue="a")
    kit.enqueue(*names("a", 3), queue="a", limit=ONE_SLOT)
    kit.enqueue("urgent", queue="b", limit=ONE_SLOT, priority=9)
    kit.ack("running")
    assert kit.claim(9, "a") == []
    assert kit.claim(9, "b") == ["urgent"]


def _drain_for_an_urgent_task(kit: Kit, queue: str, seconds: float) -> None:
    """Let an urgent task with one slot wait in this queue, and finish the running tasks of a backlog with two."""
    kit.enqueue(*names("t", 6), queue="a", limit=Limit("k", 2))
    assert kit.claim(2, "a") == ["t1", "t2"]
    kit.enqueue("urgent", queue=queue, limit=ONE_SLOT, priority=9)
    kit.ack("t1")
    assert kit.claim(2, "a") == []
    kit.advance(seconds)
    assert kit.claim(2, "a") == []
    kit.ack("t2")


@needs("fairness")
def key_saves_slots_for_an_urgent_task_with_fewer_slots(kit: Kit) -> None:
    """A backlog with a larger ``n`` does not keep a more urgent task waiting (§10)."""
    _drain_for_an_urgent_task(kit, "a", 5)
    assert kit.claim(2, "a") == ["urgent", "t3"]


@needs("fairness")
def key_saves_slots_for_an_urgent_task_in_another_queue(kit: Kit) -> None:
    """A claim leaves room for a more urgent task of another queue by that task's own ``n`` (§8, §10)."""
    _drain_for_an_urgent_task(kit, "b", 0.5)
    assert kit.claim(2, "a") == []
    assert kit.claim(2, "b") == ["urgent"]
    assert kit.claim(2, "a") == ["t3"]


@needs("fairness")
def key_saves_slots_once_for_an_urgent_task_without_workers(kit: Kit) -> None:
    """An urgent task with a smaller ``n`` delays the other queues by only a second if no worker claims it (§8)."""
    kit.enqueue(*names("t", 3), queue="a", limit=Limit("k", 3))
    assert kit.claim(1, "a") == ["t1"]
    kit.enqueue("urgent", queue="b", limit=ONE_SLOT, priority=9)
    claimed = kit.claim(2, "a")
    kit.advance(1.1)
    assert claimed + kit.claim(2, "a") == ["t2", "t3"]


@needs("fairness")
def key_saves_no_slots_for_an_urgent_task_that_was_cancelled(kit: Kit) -> None:
    """A list whose own ``n`` is reached is passed over once it has no more urgent task (§8)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue("ordinary", limit=ONE_SLOT)
    kit.enqueue("urgent", limit=ONE_SLOT, priority=9)
    kit.enqueue("wide", limit=Limit("k", 2))
    assert kit.claim(2) == []
    kit.cancel("urgent")
    assert kit.claim(2) == ["wide"]


@needs("fairness")
def key_waits_once_for_a_queue_without_workers(kit: Kit) -> None:
    """A queue without workers delays the other queues of its key once, by a second (§8)."""
    occupy(kit, ONE_SLOT, queue="a")
    kit.enqueue(*names("a", 5), queue="a", limit=ONE_SLOT)
    kit.enqueue("unserved", queue="b", limit=ONE_SLOT, priority=9)
    kit.ack("running")
    assert kit.request_claim(9, "a").next_due == kit.store.now() + 1_000_000
    kit.advance(1)
    assert kit.work_off("a") == names("a", 5)


@needs("fairness")
def partition_saves_no_turns_while_its_handler_has_no_worker(kit: Kit) -> None:
    """A partition that was passed over gets no turns in return when a worker for its handler starts (§10)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue(*names("a", 10), handler="rare", partition="a", limit=ONE_SLOT)
    kit.enqueue(*names("b", 30), partition="b", limit=ONE_SLOT)
    kit.ack("running")
    for _ in range(15):
        kit.ack(*kit.claim(1, handlers=[("handler", "")]))
    assert Counter(name[0] for name in kit.work_off()[:10])["a"] in (5, 6)


def _park_two_partitions(kit: Kit, *, has_new_head: bool) -> None:
    """Park three tasks of partition ``a`` and then of ``b``, and free the key's slot."""
    occupy(kit, ONE_SLOT)
    kit.enqueue(*names("a", 3), partition="a", limit=ONE_SLOT)
    if has_new_head:
        kit.enqueue("head", handler="new", partition="a", priority=1)
    kit.enqueue(*names("b", 3), partition="b", limit=ONE_SLOT)
    kit.ack("running")


def _claim_old(kit: Kit) -> list[str]:
    """Claim as a worker that lacks the handler ``new``."""
    return kit.claim(9, handlers=[("handler", "")])


def _run_in_old_worker(kit: Kit, expected_names: list[str]) -> None:
    for name in expected_names:
        assert _claim_old(kit) == [name]
        kit.ack(name)


def _give_turns(kit: Kit) -> None:
    """Make a claim that gives the key's turns, but takes another task."""
    kit.enqueue("plain", priority=9)
    assert kit.claim(1) == ["plain"]
    kit.ack("plain")


@needs("fairness")
def key_leaves_no_room_for_a_partition_behind_an_unknown_handler(kit: Kit) -> None:
    """A partition whose head a claim cannot run takes no turn at a key (§8)."""
    _park_two_partitions(kit, has_new_head=True)
    _run_in_old_worker(kit, names("b", 3))
    assert kit.work_off() == ["head", *names("a", 3)]


@needs("fairness")
def key_leaves_room_for_an_unused_turn_for_a_minute(kit: Kit) -> None:
    """A partition that has got its turn, and then a head with an unknown handler, delays the key once (§8)."""
    _park_two_partitions(kit, has_new_head=False)
    _give_turns(kit)
    kit.enqueue("head", handler="new", partition="a", priority=1)
    kit.advance(59)
    assert _claim_old(kit) == []
    kit.advance(1)
    _run_in_old_worker(kit, names("b", 3))
    assert kit.work_off() == ["head", *names("a", 3)]


@needs("fairness")
def key_ends_an_unused_turn_after_a_change_to_its_backlog(kit: Kit) -> None:
    """A change at the key does not prolong the wait for a turn that a hidden partition cannot use (§8)."""
    _park_two_partitions(kit, has_new_head=False)
    _give_turns(kit)
    kit.enqueue("head", handler="new", partition="a", priority=1)
    kit.advance(1)
    kit.cancel("b3")
    assert _claim_old(kit) == []
    kit.advance(59)
    _run_in_old_worker(kit, names("b", 2))


@needs("fairness")
def key_gives_a_turn_to_a_started_head_before_an_unknown_handler(kit: Kit) -> None:
    """A more urgent task with an unknown handler does not hide the started head of an ordered partition (§6, §8)."""
    kit.enqueue("started", partition="!a", limit=ONE_SLOT)
    assert kit.claim(1) == ["started"]
    kit.enqueue("urgent", handler="new", partition="!a", priority=1)
    kit.enqueue(*names("b", 5), partition="b", limit=ONE_SLOT)
    kit.retry("started")
    _run_in_old_worker(kit, ["b1", "b2", "started", "b3"])


@needs("fairness")
def key_serves_an_urgent_task_before_many_unused_turns(kit: Kit) -> None:
    """The unused turns of a lower priority delay no urgent task, however many they are (§10)."""
    limit = Limit("k", MAX_PARKED)
    kit.enqueue(*names("r", MAX_PARKED), limit=limit)
    running_names = kit.claim(MAX_PARKED)
    kit.enqueue(*names("low", MAX_PARKED), limit=limit)
    kit.ack(*running_names)
    for _ in range(10):  # a store may limit the turns that one claim gives
        _give_turns(kit)
    kit.enqueue(*names("u", MAX_PARKED), priority=5, limit=limit)
    assert kit.claim(MAX_PARKED) == names("u", MAX_PARKED)
    kit.enqueue("urgent", priority=5, limit=limit)
    kit.ack("u1")
    kit.enqueue("medium", priority=3)
    assert kit.claim(1) == ["urgent"]


@needs("fairness")
def key_of_the_greatest_length_continues_after_a_pause(kit: Kit) -> None:
    """A key that is too long to have a rate can still have a timer (§8)."""
    limit = Limit("k" * 512, 1)
    occupy(kit, limit)
    kit.enqueue("parked", limit=limit)
    assert kit.settle("running", DeferLimit(5_000_000))
    assert kit.claim(9) == []
    kit.advance(5)
    assert sorted(kit.work_off()) == ["parked", "running"]


@needs("fairness")
def key_is_paused_by_its_handler(kit: Kit) -> None:
    """``DeferLimit`` pauses a key with slots or a rate, also in a store without budgets (§8)."""
    for key, limit in (("a", Limit("a", 2)), ("b", Limit("b", rate="100/m"))):
        kit.enqueue(*names(key, 3), limit=limit)
        [name] = kit.claim(1)
        assert kit.settle(name, DeferLimit(20_000_000))
        kit.advance(19)
        assert kit.claim(9) == []
        kit.advance(1)
        assert sorted(kit.work_off()) == names(key, 3)
