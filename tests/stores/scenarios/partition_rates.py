"""The rate of a parallel partition (model.md §6)."""

from msgspec.structs import replace

from taskmq._model.queue import Limit, Partition, Rate
from taskmq.control import PartitionControl
from taskmq.outcome import Defer, Yield
from tests.stores.scenarios.kit import Kit, names, needs

TWO_A_MINUTE = Rate.parse("2/m")


def _enqueue(kit: Kit, *task_names: str, rate: Rate = TWO_A_MINUTE, limit: Limit | None = None) -> None:
    partition = Partition("p", rate=rate)
    kit.enqueue_all([replace(kit.message(name, limit=limit), partition=partition) for name in task_names])


@needs("fairness")
def partition_rate_limits_only_its_own_starts(kit: Kit) -> None:
    """A partition without a token waits, and reports its rate as the cause (§6)."""
    _enqueue(kit, "a", "b", "c", "d", "e")
    kit.enqueue("other", partition="other")
    assert sorted(kit.work_off(n=5)) == ["a", "b", "other"]
    (info,) = kit.store.partitions("q", ["p"])
    assert (info.rate, info.waits_for_rate, info.waiting) == (TWO_A_MINUTE, True, 3)
    kit.advance(59)
    assert kit.claim(5) == []
    kit.advance(2)
    assert kit.work_off(n=5) == ["c", "d"]


@needs("complete")
def tokens_return_if_the_handler_was_not_called(kit: Kit) -> None:
    """The rates of a plan, a limit and a queue count only the claims that call the handler (§8)."""
    for number, rate in enumerate((TWO_A_MINUTE, Rate(count=2, per=60, burst=2))):
        for owner in ("plan", "order", "limit", "queue"):
            queue = f"{owner}{number}"
            kit.configure(queue, rate=rate if owner == "queue" else None)
            plan = Partition("p", rate=rate)
            limit = Limit(queue, rate=rate) if owner == "limit" else None
            messages = [kit.message(f"{queue} {name}", queue=queue, limit=limit) for name in "abc"]
            if owner == "plan":
                messages = [replace(message, partition=plan) for message in messages]
            elif owner == "order":
                messages = [replace(message, partition=Partition("!x"), customer=plan) for message in messages]
            kit.enqueue_all(messages)
            for outcome in (Yield(), Defer(0)) * 3:
                (name,) = kit.claim(1, queue)
                kit.delivery(name)._is_uncalled = True
                assert kit.settle(name, outcome)
            for _ in range(2):  # the handler defers the task itself, which a plan counts only once
                (name,) = kit.claim(1, queue)
                (kit.defer if owner in ("limit", "queue") else kit.retry)(name, 0)
            assert kit.claim(1, queue) == [], queue


@needs("fairness")
def partition_rate_outlasts_an_empty_partition(kit: Kit) -> None:
    """Starts count against the rate although the partition was empty in between (§6)."""
    for name in ("a", "b"):
        _enqueue(kit, name)
        assert kit.work_off() == [name]
    assert kit.store.partitions("q") == []
    _enqueue(kit, "c")
    assert kit.claim(1) == []
    kit.advance(61)
    assert kit.work_off() == ["c"]
    kit.advance(61)
    assert kit.claim(1) == []
    assert kit.store.stats(["q"])[0].partitions == 0


@needs("fairness")
def partition_rate_covers_the_orders_of_a_customer(kit: Kit) -> None:
    """All orders of a customer share its rate (§6)."""
    customer = Partition("p", rate=TWO_A_MINUTE)
    orders = {"x1": "!x", "x2": "!x", "y1": "!y", "z1": "!z"}
    kit.enqueue_all([kit.message(name, partition=code, customer=customer) for name, code in orders.items()])
    assert kit.work_off(n=5) == ["x1", "y1"]
    kit.advance(61)
    assert sorted(kit.work_off(n=5)) == ["x2", "z1"]


@needs("fairness")
def partition_rate_collects_no_tokens_behind_a_full_key(kit: Kit) -> None:
    """A partition's rate applies together with a limit, and counts a task when the task starts (§6, §8)."""
    limit = Limit("provider", 10)
    kit.enqueue(*names("busy", 10), limit=limit)
    running = kit.claim(10)
    _enqueue(kit, *names("p", 8), rate=Rate(count=2, per=5), limit=limit)
    for _ in range(4):
        assert kit.claim(10) == []
        kit.advance(5)
    kit.ack(*running)
    assert kit.work_off(n=10) == names("p", 8)[:2]
    kit.advance(5)
    assert kit.work_off(n=10) == names("p", 8)[2:4]


@needs("fairness")
def operator_s_partition_rate_applies_until_it_is_reset(kit: Kit) -> None:
    """An operator can set, remove and reset the rate, even for an idle partition (§6)."""
    control = PartitionControl(kit.store, "q", "p")
    assert control.configure(rate="1/h")
    _enqueue(kit, *names("p", 9))
    assert len(kit.work_off(n=5)) == 1
    assert control.configure(rate=None)
    assert len(kit.claim(3)) == 3
    assert control.reset()
    (info,) = kit.store.partitions("q", ["p"])
    assert (info.rate, info.is_configured) == (TWO_A_MINUTE, False)
    assert len(kit.claim(5)) <= 2
