"""Budgets by key: ``limit=Limit("llm", budget="100/m", cost=30)``, and the outcome that pauses a key (§8)."""

from random import Random

from taskmq._model.cost import RunCost
from taskmq._model.queue import Limit
from taskmq._stores.base import Settle, Settlement
from taskmq.outcome import Ack, DeferLimit
from tests.stores.scenarios.kit import SECOND, Kit, names, needs, occupy, us

PERIOD = 60.5
"""How long a cost counts against a budget per minute, in seconds."""


def _cost(cost: int, n: int | None = None, rate: str | None = None) -> Limit:
    return Limit("k", n, rate, "100/m", cost)


def _report(kit: Kit, name: str, cost: int | None, started_ago: float = 0) -> None:
    item = Settlement(kit.delivery(name), Ack(), us(started_ago), None if cost is None else RunCost.of(cost))
    assert kit.store.settle(Settle(items=[item])) == [True]


@needs("complete")
def budget_bounds_the_costs_in_any_period(kit: Kit) -> None:
    """A cost counts for one period from its own start, and the next claim is told when it stops counting (§8)."""
    kit.enqueue("T1", limit=_cost(60))
    assert kit.work_off() == ["T1"]
    kit.advance(30)
    kit.enqueue("T2", "T3", "T4", "T5", limit=_cost(30))
    assert kit.work_off(n=9) == ["T2"]
    assert kit.request_claim(9).next_due == kit.store.now() + us(PERIOD - 30)
    kit.advance(PERIOD - 30.001)
    assert kit.claim(9) == []
    kit.advance(0.001)
    assert kit.work_off(n=9) == ["T3", "T4"]
    assert kit.store.limits(["k"])[0].spent == 90


@needs("complete")
def budget_is_used_in_order_and_never_exceeded(kit: Kit) -> None:
    """A backlog of mixed costs starts in order and uses nearly the whole budget (§8)."""
    random = Random(1)
    costs = {name: random.randint(10, 5000) for name in names("T", 150)}
    kit.enqueue_all([kit.message(name, limit=Limit("k", budget="60000/m", cost=cost)) for name, cost in costs.items()])
    periods = []
    for _ in range(5):
        periods.append(kit.work_off(n=7))
        kit.advance(PERIOD)
    started = [name for period in periods for name in period]
    assert started == list(costs)[: len(started)]
    spent = [sum(map(costs.__getitem__, period)) for period in periods]
    assert max(spent) <= 60_000
    assert sum(spent) >= 0.95 * 5 * 60_000


@needs("complete")
def budget_makes_small_tasks_wait_behind_a_large_one(kit: Kit) -> None:
    """Smaller tasks wait behind a large task of their partition although they would fit (§8)."""
    kit.enqueue("first", limit=_cost(40))
    assert kit.work_off() == ["first"]
    kit.enqueue("large", limit=_cost(61))
    kit.enqueue("small", limit=_cost(5))
    kit.enqueue("other", handler="another", limit=_cost(60))
    kit.enqueue("unlimited")
    # The other handler's tasks have their own turns, and a cheaper task has the earlier one.
    assert kit.work_off(n=9) == ["other", "unlimited"]
    kit.advance(PERIOD)
    assert kit.work_off(n=9)[:2] == ["large", "small"]


@needs("complete")
def budget_lets_customers_of_different_handlers_take_turns(kit: Kit) -> None:
    """A backlog of small tasks that uses the budget bit by bit does not starve a large task (§8)."""
    for name in names("early", 10):
        kit.enqueue(name, handler="a", partition="small", limit=_cost(10))
        assert kit.work_off() == [name]
        kit.advance(6)
    kit.enqueue(*names("S", 40), handler="a", partition="small", limit=_cost(10))
    kit.enqueue("L1", "L2", handler="b", partition="large", limit=_cost(80))
    started: list[str] = []
    for _ in range(60):
        kit.advance(6)
        started += kit.work_off(n=3)
    assert {"L1", "L2"} < set(started)
    assert started.index("L1") + 1 < started.index("L2")


@needs("complete")
def budget_goes_to_the_first_of_two_tasks_that_do_not_fit_together(kit: Kit) -> None:
    """Waiting tasks of different handlers do not wait for each other (§8)."""
    occupy(kit, _cost(100))
    for name in ("first", "second"):
        kit.enqueue(name, handler=name, limit=_cost(60))
        assert kit.work_off(n=9) == []
    for name in ("first", "second"):
        kit.advance(PERIOD)
        assert kit.work_off(n=9) == [name]


@needs("complete")
def budget_lets_partitions_take_turns(kit: Kit) -> None:
    """A new partition does not wait for the backlog of another (§8)."""
    kit.enqueue(*names("A", 30), partition="a", limit=_cost(25))
    assert len(kit.work_off(n=9)) == 4
    kit.enqueue("B1", "B2", partition="b", limit=_cost(20))
    kit.advance(PERIOD)
    assert sorted(kit.work_off(n=9)) == ["A5", "A6", "B1", "B2"]


@needs("complete")
def budget_serves_a_higher_priority_first(kit: Kit) -> None:
    """An urgent task that fits does not wait behind a large task of a lower priority (§8)."""
    occupy(kit, _cost(50))
    kit.enqueue("large", limit=_cost(90))
    kit.enqueue("urgent1", priority=5, limit=_cost(5))
    kit.enqueue("urgent2", priority=5, handler="another", limit=_cost(5))
    assert kit.work_off(n=9) == ["urgent1", "urgent2"]


@needs("complete")
def budget_is_not_held_by_a_task_that_cannot_start(kit: Kit) -> None:
    """Small tasks continue when the large one is cancelled, or after two periods if no worker runs it (§8)."""
    occupy(kit, _cost(50))
    kit.enqueue("gone", handler="another", limit=_cost(100))
    kit.cancel("gone")
    kit.enqueue("small1", limit=_cost(5))
    assert kit.work_off() == ["small1"]
    kit.enqueue("large", limit=_cost(100))
    kit.enqueue("small2", limit=_cost(5))
    assert kit.claim(9) == []
    kit.cancel("large")
    assert kit.work_off() == ["small2"]
    kit.enqueue("unserved", queue="idle", limit=_cost(100))
    kit.enqueue("small3", limit=_cost(5))
    for _ in range(2):
        kit.work_off()
        kit.advance(PERIOD)
    kit.work_off()
    assert kit.stats().ready == 0


@needs("complete")
def budget_is_not_held_by_a_paused_queue(kit: Kit) -> None:
    """The backlog of a paused queue leaves the budget to other queues, and starts in order after the pause (§8)."""
    occupy(kit, _cost(50))
    kit.enqueue(*names("large", 130), queue="paused", priority=5, limit=_cost(95))
    kit.store.pause_queue("paused", True)
    kit.enqueue(*names("small", 3), limit=_cost(10))
    kit.advance(PERIOD)
    assert kit.work_off("paused", "q") == names("small", 3)
    kit.store.pause_queue("paused", False)
    assert kit.work_off("paused", "q") == []
    for name in ("large1", "large2"):
        kit.advance(PERIOD)
        assert kit.work_off("paused", "q") == [name]


@needs("complete")
def budget_takes_the_reported_cost(kit: Kit) -> None:
    """A lower cost returns the difference immediately, and a higher one takes it (§8)."""
    kit.enqueue(*names("T", 4), limit=_cost(60))
    assert kit.claim(9) == ["T1"]
    _report(kit, "T1", 10)
    assert kit.claim(9) == ["T2"]
    _report(kit, "T2", 150)
    assert kit.store.limits(["k"])[0].spent == 160
    kit.advance(PERIOD)
    assert kit.claim(9) == ["T3"]
    kit.hand_back("T3")
    assert kit.store.limits(["k"])[0].spent == 0


@needs("complete")
def budget_returns_no_cost_that_has_stopped_counting(kit: Kit) -> None:
    """The late report of a long attempt does not reduce the costs of newer tasks (§8)."""
    occupy(kit, _cost(60), "long")
    kit.advance(100)
    kit.enqueue("T1", "T2", limit=_cost(60))
    assert kit.work_off() == ["T1"]
    _report(kit, "long", 0, started_ago=100)
    assert kit.claim(9) == []


@needs("complete")
def budget_counts_from_the_start_of_the_handler(kit: Kit) -> None:
    """The cost of a task that waited in its worker counts for a whole period after it started (§8)."""
    kit.enqueue("T1", "T2", limit=_cost(60))
    assert kit.claim(9) == ["T1"]
    kit.advance(10)
    _report(kit, "T1", None, started_ago=2)
    kit.advance(PERIOD - 2.001)
    assert kit.claim(9) == []
    kit.advance(0.001)
    assert kit.claim(9) == ["T2"]


@needs("complete")
def budget_goes_with_slots_and_a_rate(kit: Kit) -> None:
    """A task starts only if every bound of its limit allows it (§8)."""
    kit.enqueue(*names("T", 9), limit=_cost(10, 2, "3/m"))
    assert kit.claim(9) == ["T1", "T2"]
    kit.ack("T1", "T2")
    assert kit.work_off(n=9) == ["T3"]
    kit.advance(PERIOD)
    assert kit.work_off(n=9) == ["T4", "T5", "T6"]


@needs("complete")
def budget_keeps_the_cost_of_a_parked_task(kit: Kit) -> None:
    """A task has its own cost while it is parked, and after it has returned or was cancelled (§8)."""
    occupy(kit, _cost(100))
    limits = {"T1": _cost(70), "T2": _cost(0), "T3": _cost(30)}
    kit.enqueue_all([kit.message(name, limit=limit) for name, limit in limits.items()])
    assert {name: kit.info(name).limit for name in limits} == limits
    kit.cancel("T3")
    kit.advance(PERIOD)
    assert kit.work_off(n=9) == ["T1", "T2"]
    assert {name: kit.info(name).limit for name in limits} == limits


@needs("complete")
def defer_pauses_the_whole_key(kit: Kit) -> None:
    """``DeferLimit`` stops every kind of limit until its delay ends, and uses no attempt (§8)."""
    for limit in (Limit("k", 2), Limit("k", 2, "100/m"), _cost(1, 2)):
        kit.store.flush()
        kit.enqueue(*names("T", 4), limit=limit)
        assert kit.claim(9) == ["T1", "T2"]
        assert kit.settle("T1", DeferLimit(20 * SECOND))
        assert kit.settle("T2", DeferLimit(5 * SECOND))
        kit.enqueue("other", limit=Limit("other", 1))
        assert kit.work_off(n=9) == ["other"]
        kit.advance(19)
        assert kit.claim(9) == []
        assert kit.request_claim(9).next_due == kit.store.now() + SECOND
        kit.advance(1)
        assert sorted(kit.work_off(n=9)) == names("T", 4)
        assert kit.delivery("T1").attempt == 1
