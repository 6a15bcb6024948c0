"""The budgets of customers: reservations, fixed periods, credits, and moving their usage (§6)."""

from datetime import UTC, datetime, timedelta, timezone

from taskmq._model.cost import RunCost
from taskmq._model.queue import Budget, Limit, Partition
from taskmq._rules.run_cost import COST, CostRecord, History, record_text
from taskmq._stores.base import PartitionInfo, Settle, Settlement
from taskmq._stores.common.inheritance import finish_inheritance
from taskmq._stores.values.releases import ANY_RELEASE, PLANS_RELEASE
from taskmq.outcome import Ack
from tests.stores.scenarios.kit import LEASE, SECOND, Kit, names, needs

DAY = 86_400


def _estimate(cost: int) -> Limit:
    return Limit("k", budget="1000000/d", cost=cost)


def _usage(kit: Kit, code: str = "acme", queue: str = "q") -> PartitionInfo:
    info = kit.partition(code, queue)
    assert info is not None
    return info


def _end(kit: Kit, name: str, cost: RunCost) -> None:
    assert kit.store.settle(Settle(items=[Settlement(kit.delivery(name), Ack(), 0, cost)])) == [True]


def _spend(kit: Kit, amount: int, queue: str = "q") -> None:
    kit.enqueue("paid", partition="acme", queue=queue)
    assert kit.claim(1, queue) == ["paid"]
    _end(kit, "paid", RunCost.of(amount))


def _set_budget(kit: Kit, budget: Budget | None) -> None:
    kit.store.change_partition("q", "acme", None, None, Partition("acme"), None, budget or 0)


def _now(kit: Kit) -> datetime:
    return datetime(1970, 1, 1, tzinfo=UTC) + timedelta(microseconds=kit.store.now())


def _advance_to(kit: Kit, time: datetime) -> None:
    kit.advance((time - _now(kit)).total_seconds())


@needs("complete")
def claim_reserves_estimates_until_the_runs_end(kit: Kit) -> None:
    """A customer starts tasks while its allowance is above its reservations, and an ending releases one (§6)."""
    kit.configure(partition_budget="1000/d")
    kit.enqueue(*names("T", 5), partition="acme", limit=_estimate(400))
    assert kit.claim(9) == ["T1", "T2", "T3"]
    assert (kit.claim(9), _usage(kit).spent, _usage(kit).reserved) == ([], 0, 1200)
    _end(kit, "T1", RunCost.of(100))
    assert (_usage(kit).spent, _usage(kit).reserved, kit.claim(9)) == (100, 800, ["T4"])
    kit.hand_back("T2")
    kit.retry("T3", delay=60)
    kit.ack("T4")
    assert (_usage(kit).spent, _usage(kit).reserved) == (500, 0)


@needs("complete")
def task_without_an_estimate_reserves_the_last_charge(kit: Kit) -> None:
    """Before the first charge, such a task reserves an eighth of the budget, and it never pays that (§6)."""
    kit.configure(partition_budget="800/d")
    kit.enqueue(*names("T", 20), partition="acme")
    started = kit.claim(20)
    assert (len(started), _usage(kit).reserved) == (8, 800)
    _end(kit, "T1", RunCost.of(300))
    kit.ack(*started[1:])
    assert (len(kit.claim(20)), _usage(kit).spent, _usage(kit).reserved) == (2, 300, 600)
    kit.enqueue(*names("free", 12), partition="bolt", limit=_estimate(0))
    assert len(kit.claim(20)) == 12


@needs("complete")
def own_budget_reserves_no_default_in_a_queue_without_one(kit: Kit) -> None:
    """A budget for all queues does not slow a customer in a queue whose tasks cost nothing (§6)."""
    _set_budget(kit, Budget(800, DAY))
    kit.enqueue(*names("T", 12), partition="acme")
    assert (len(kit.claim(20)), _usage(kit).reserved) == (12, 0)


@needs("complete")
def expired_lease_charges_the_stored_cost_of_its_run(kit: Kit) -> None:
    """After a crash the customer pays what that run has stored, and the key at least the estimate (§8)."""
    kit.configure(partition_budget="10000/d")
    kit.enqueue("plain", partition="acme", limit=_estimate(400), max_attempts=9)
    kit.enqueue("ordered", partition="!chat", customer=Partition("acme"), limit=_estimate(400), max_attempts=9)
    assert len(kit.claim(2)) == 2
    for name, amount in (("plain", 100), ("ordered", 1000)):
        record = CostRecord(kit.delivery(name).epoch, RunCost.of(amount), History())
        assert kit.store.save_checkpoints(kit.delivery(name), {COST: record_text(record)})
    for key_spent in (400 + 1000 + 800, 400 + 1000 + 1600):  # the second crash has stored nothing
        kit.advance(LEASE + 1)
        assert len(kit.claim(2)) == 2
        assert (_usage(kit).spent, _usage(kit).reserved, kit.store.limits(["k"])[0].spent) == (1100, 800, key_spent)


@needs("complete")
def month_ends_on_the_day_of_its_anchor(kit: Kit) -> None:
    """The 31st becomes the last day of a shorter month, and an overdraft ends with its period (§6)."""
    zone = timezone(timedelta(hours=-5))
    _set_budget(kit, Budget(1000, "month", datetime(2024, 1, 31, 22, 30, tzinfo=zone)))
    _advance_to(kit, datetime(2031, 12, 15, tzinfo=UTC))
    for year, month, day in ((2031, 12, 31), (2032, 1, 31), (2032, 2, 29), (2032, 3, 31), (2032, 4, 30)):
        end = datetime(year, month, day, 22, 30, tzinfo=zone)
        _spend(kit, 2500)
        kit.enqueue("waiting", partition="acme")
        _advance_to(kit, end - timedelta(seconds=1))
        assert (kit.claim(), _usage(kit).spent, _usage(kit).resets_at) == ([], 2500, end)
        assert kit.request_claim().next_due == kit.store.now() + SECOND
        kit.advance(1)
        assert (kit.work_off(), _usage(kit).remaining) == (["waiting"], 1000)


@needs("complete")
def monthly_usage_outlasts_a_customer_without_tasks(kit: Kit) -> None:
    """The plan of a queue resets on the first of the month in UTC, and the record is deleted afterwards (§6)."""
    kit.configure(partition_budget="1000/month")
    _advance_to(kit, datetime(2031, 2, 1, tzinfo=UTC))
    _spend(kit, 600)
    kit.advance(27 * DAY)
    assert kit.claim() == []
    assert (_usage(kit).remaining, _usage(kit).resets_at) == (400, datetime(2031, 3, 1, tzinfo=UTC))
    assert kit.stats().config.partition_budget == Budget(1000, "month")
    kit.advance(DAY)
    assert (kit.claim(), kit.partition("acme"), kit.store.customers_with_usage("q")) == ([], None, [])


@needs("complete")
def changed_plan_counts_the_usage_of_its_current_period(kit: Kit) -> None:
    """An upgrade, an unlimited plan and a reset keep what was spent, and a new subscription starts at 0 (§6)."""
    since = _now(kit)
    kit.configure(partition_budget=Budget(1000, "month", since))
    _spend(kit, 1200)
    kit.advance(5 * DAY)
    _set_budget(kit, Budget(5000, "month", since))
    _spend(kit, 300)
    assert (_usage(kit).spent, _usage(kit).remaining) == (1500, 3500)
    _set_budget(kit, None)
    _spend(kit, 100)
    assert (_usage(kit).spent, _usage(kit).remaining, _usage(kit).resets_at) == (400, None, None)
    kit.advance(5 * DAY)
    kit.store.reset_partition("q", "acme")
    assert (_usage(kit).spent, _usage(kit).budget) == (1600, Budget(1000, "month", since))
    _set_budget(kit, Budget(5000, "month", since))
    _spend(kit, 50)
    kit.advance(1)
    _set_budget(kit, Budget(9000, "month", _now(kit)))
    _spend(kit, 7)
    assert _usage(kit).spent == 7


@needs("complete")
def usage_stays_when_no_budget_applies(kit: Kit) -> None:
    """Neither a reset nor the removal of a queue's plan deletes the recent charges (§6)."""
    _set_budget(kit, Budget(1000, DAY))
    _spend(kit, 600)
    kit.store.reset_partition("q", "acme")
    _spend(kit, 5)  # which is not counted
    kit.store.change_queue("q", {"partition_budget": "1000/d"})
    _spend(kit, 100)
    kit.store.change_queue("q", {"partition_budget": None})
    _spend(kit, 5)
    assert _usage(kit).spent == 700
    kit.advance(DAY + 1)
    assert (kit.claim(), kit.store.customers_with_usage("q")) == ([], [])


@needs("complete")
def later_queue_inherits_a_fixed_budget(kit: Kit) -> None:
    """A customer's record keeps a fixed budget, until a sliding one replaces it (§6)."""
    budget = Budget(1000, 40, datetime(2024, 1, 31, 22, 30, tzinfo=timezone(timedelta(hours=-5))))
    kit.store.change_customer("acme", {"budget": budget})
    kit.enqueue("T1", partition="acme")
    assert (kit.claim(), _usage(kit).budget, kit.store.customer_records("")["acme"].budget) == (["T1"], budget, budget)
    for replacement in (Budget(5, 60), budget, 0):
        kit.store.change_customer("acme", {"budget": replacement})
        assert kit.store.customer_record("acme").budget == replacement
    finish_inheritance(kit.store, "later", creates_queue=True)
    assert _usage(kit, queue="later").budget is None
    kit.store.change_customer("acme", {"budget": None})
    assert kit.store.customer_records("") == {}


@needs("complete")
def credit_pays_after_the_budget_and_does_not_expire(kit: Kit) -> None:
    """A credit lets waiting tasks start, and only the part that the budget has paid counts as spent (§6)."""
    kit.configure(partition_budget="1000/d")
    _spend(kit, 1000)
    kit.enqueue("waiting", partition="acme")
    assert kit.claim() == []
    assert kit.store.add_credit("q", "acme", 5000, "payment")
    assert kit.claim() == ["waiting"]
    _end(kit, "waiting", RunCost.of(1200))
    assert (_usage(kit).spent, _usage(kit).credit, _usage(kit).remaining) == (1000, 3800, 3800)
    kit.advance(400 * DAY)
    _spend(kit, 1500)
    assert (_usage(kit).spent, _usage(kit).credit) == (1000, 3300)
    assert kit.store.add_credit("q", "acme", -9000, "refund")
    assert (_usage(kit).credit, _usage(kit).remaining) == (0, 0)


@needs("complete")
def credit_key_counts_once_in_thirty_days(kit: Kit) -> None:
    """A key belongs to one customer in one queue, also without a budget, and erasing forgets it (§6)."""
    for queue, code in (("q", "acme"), ("q", "acme2"), ("other", "acme")):
        assert kit.store.add_credit(queue, code, 100, "payment")
    _spend(kit, 5)
    kit.advance(30 * DAY - 1)
    assert not kit.store.add_credit("q", "acme", 700, "payment")
    kit.advance(1)
    assert kit.store.add_credit("q", "acme", 100, "payment")
    assert (_usage(kit).credit, _usage(kit).remaining) == (200, None)
    kit.store.forget_usage("q", "acme")
    assert (kit.partition("acme"), kit.store.customers_with_usage("q")) == (None, ["acme2"])
    assert kit.store.add_credit("q", "acme", 100, "payment")
    assert kit.store.delete_queue("other")
    assert kit.store.customers_with_usage("other") == []


@needs("complete")
def refunded_estimate_returns_to_the_credit_that_paid_it(kit: Kit) -> None:
    """A refund undoes the latest payments, so a credit does not turn into budget that expires (§6)."""
    kit.configure(partition_budget="1000/d")
    kit.store.add_credit("q", "acme", 5000, "payment")
    _spend(kit, 1300)
    kit.enqueue("T1", partition="acme", limit=_estimate(500))
    kit.claim()
    _end(kit, "T1", RunCost(key_amount=100, customer_amount=100, customer_estimates=-1))
    assert (_usage(kit).spent, _usage(kit).credit) == (900, 5000)


@needs("complete")
def moved_usage_is_added_once(kit: Kit) -> None:
    """Each step of a move can be repeated, and a credit that arrives meanwhile stays for the next move (§6)."""
    _advance_to(kit, datetime(2031, 2, 1, tzinfo=UTC))
    for queue in ("q", "target"):
        kit.configure(queue, partition_budget="1000/month")
    _spend(kit, 600)
    kit.store.add_credit("q", "acme", 5000, "first")
    kit.advance(3 * DAY)
    _spend(kit, 50, "target")
    kit.store.merge_usage("target", "acme", kit.store.begin_usage_move("q", "acme"))
    kit.advance(1)
    kit.store.add_credit("q", "acme", 70, "second")
    for source_credit, target_credit in ((70, 5000), (0, 5070)):
        kit.advance(1)
        kit.store.merge_usage("target", "acme", kit.store.begin_usage_move("q", "acme"))
        kit.store.finish_usage_move("q", "acme")
        source, target = kit.partition("acme"), _usage(kit, queue="target")
        assert (source.credit if source else 0, target.credit, target.spent) == (source_credit, target_credit, 650)
    assert not any(kit.store.add_credit(queue, "acme", 1, "first") for queue in ("q", "target"))


@needs("complete")
def oldest_writer_is_recorded(kit: Kit) -> None:
    """Any release may write to a new store, until a program raises its record (writers.py)."""
    assert kit.store.oldest_writer() == ANY_RELEASE
    for _ in range(2):
        kit.store.raise_oldest_writer(PLANS_RELEASE)
    assert kit.store.oldest_writer() == PLANS_RELEASE


@needs("complete")
def customers_near_their_budgets_are_ranked_by_what_is_left(kit: Kit) -> None:
    """A customer is listed with at most a fifth of its own budget left, until its charges have expired (§6)."""
    kit.configure(partition_budget="1000/d")
    _set_budget(kit, Budget(5000, DAY))
    for customer, amount in (("acme", 4500), ("bolt", 1200), ("cato", 790), ("dune", 800)):
        kit.enqueue(customer, partition=customer)
        assert kit.claim() == [customer]
        _end(kit, customer, RunCost.of(amount))
    assert kit.store.customers_near_budget("q", 9) == ["bolt", "acme", "dune"]
    assert (kit.store.customers_near_budget("q", 1), kit.store.customers_near_budget("unknown", 1)) == (["bolt"], [])
    kit.advance(2 * DAY)
    assert kit.store.customers_near_budget("q", 9) == []
