"""Tasks that have both an order and a customer keep the order, and count toward the customer's share (§6, §10)."""

from typing import Any

from taskmq._jobs.endings.purges import WAITING
from taskmq._model.queue import Limit, Partition, QueueConfig
from taskmq._stores.base import Find
from taskmq.control import PartitionControl, TaskQuery
from taskmq.outcome import Dead, Retry
from taskmq.state import TaskState
from tests.stores.scenarios.kit import Kit, names, needs

SHOP = Partition("shop")


def _open_orders(kit: Kit, prefix: str, count: int, customer: Partition = SHOP, **options: Any) -> None:
    """Enqueue this many orders of one task each."""
    kit.enqueue_all(
        [kit.message(name, partition=f"!{name}", customer=customer, **options) for name in names(prefix, count)]
    )


@needs("fairness")
def customers_take_turns_whatever_their_number_of_orders(kit: Kit) -> None:
    """All orders of a customer share its turns, which follow its weight (§6, §10)."""
    _open_orders(kit, "b", 20, Partition("big"))
    _open_orders(kit, "s", 4, Partition("small", weight=2))
    assert kit.claim(6) == ["s1", "b1", "s2", "s3", "b2", "s4"]


@needs("fairness")
def customer_s_order_runs_one_task_at_a_time(kit: Kit) -> None:
    """An order keeps its sequence, whether or not its tasks name customers, and gives no runs (§6)."""
    kit.enqueue("A", partition="!x")
    kit.enqueue("B", "C", partition="!x", customer=SHOP)
    kit.enqueue("D", partition="!x", customer=Partition("other"))
    kit.enqueue("E", partition="!x")
    for name in "ABCDE":
        assert (kit.claim(9), kit.claim(9)) == ([name], [])
        assert kit.delivery(name).partition == "!x"
        kit.ack(name)
    assert kit.store.partitions("q") == []
    assert (kit.info("B").partition, kit.info("B").customer) == ("!x", "shop")


@needs("fairness")
def customer_s_max_running_and_pause_cover_its_orders(kit: Kit) -> None:
    """A customer's ``max_running`` counts its orders and its other tasks, and its pause stops both (§6)."""
    _open_orders(kit, "o", 4, Partition("shop", max_running=2))
    kit.enqueue("own", partition="shop")
    assert kit.claim(9) == ["o1", "o2"]
    kit.store.pause_partition("q", "shop", True)
    kit.ack("o1", "o2")
    assert kit.claim(9) == []
    kit.store.pause_partition("q", "shop", False)
    assert kit.store.change_partition("q", "shop", None, 3)
    assert kit.claim(9) == ["o3", "o4", "own"]


@needs("fairness")
def customer_continues_while_one_order_is_stopped(kit: Kit) -> None:
    """A retry, a hold or a pause stops only its own order (§6)."""
    kit.configure(on_dead="hold")
    for order in "rhpf":
        kit.enqueue(*names(order, 2), partition=f"!{order}", customer=SHOP)
    kit.store.pause_partition("q", "!p", True)
    assert kit.claim(2) == ["r1", "h1"]
    kit.retry("r1", 10)
    kit.die("h1")
    assert kit.work_off() == ["f1", "f2"]
    kit.advance(10)
    assert kit.store.release_partition("q", "!h")
    kit.store.pause_partition("q", "!p", False)
    assert kit.work_off() == ["r1", "r2", "h1", "h2", "p1", "p2"]


@needs("fairness")
def customer_s_order_keeps_its_sequence_after_a_lost_lease(kit: Kit) -> None:
    """A task whose lease has expired frees its customer's slot, and stays the first task of its order (§6)."""
    customer = Partition("shop", max_running=1)
    kit.enqueue("A", "B", partition="!x", customer=customer)
    assert kit.claim(9) == ["A"]
    kit.start("A")
    kit.lose_leases()
    kit.maintain()
    kit.enqueue("urgent", partition="!x", customer=customer, priority=9)
    assert kit.work_off(n=9) == ["A", "urgent", "B"]
    assert kit.store.partitions("q") == []


@needs("fairness")
def customer_is_blocked_by_a_deferral_of_its_partition(kit: Kit) -> None:
    """``Defer(partition=True)`` blocks all orders of the task's customer (§6)."""
    _open_orders(kit, "o", 2)
    assert kit.claim() == ["o1"]
    kit.defer("o1", 10, partition=True)
    assert kit.claim(9) == []
    kit.advance(10)
    assert kit.claim(9) == ["o1", "o2"]


@needs("fairness")
def customer_s_order_lets_urgent_tasks_pass_only_before_the_start(kit: Kit) -> None:
    """A more urgent task displaces the head of its order unless that head has started (§6, §10)."""
    kit.enqueue("A", partition="!x", customer=SHOP)
    kit.enqueue("urgent", partition="!x", priority=5)
    assert kit.claim(9) == ["urgent"]
    kit.ack("urgent")
    assert kit.claim(9) == ["A"]
    kit.retry("A")
    kit.enqueue("later", partition="!x", priority=9, customer=SHOP)
    assert kit.claim(9) == ["A"]
    kit.lose_leases()
    assert kit.work_off() == ["A", "later"]


@needs("fairness")
def customer_s_order_continues_after_its_head_is_removed(kit: Kit) -> None:
    """The next task of an order takes the place of a head that is cancelled, expires or is skipped (§6)."""
    kit.enqueue("A", partition="!x", customer=SHOP)
    kit.enqueue("B", partition="!x", customer=SHOP, expires=5)
    kit.enqueue("C", "D", partition="!x", customer=SHOP)
    kit.cancel("A")
    order = kit.partition("!x")
    assert order is not None
    assert (order.waiting, order.running, order.head, order.customer) == (3, 0, kit.id("B"), "shop")
    kit.advance(6)
    assert kit.claim(9, handlers=[]) == []
    assert kit.store.skip_head("q", "!x")
    assert kit.work_off() == ["D"]
    assert kit.states("A", "B", "C") == [TaskState.CANCELLED, TaskState.EXPIRED, TaskState.FAILED]


@needs("fairness")
def customers_take_turns_at_a_limit_key(kit: Kit) -> None:
    """All orders of a customer share its turns at a key (§8, §10)."""
    kit.enqueue("first", limit=Limit("k", 1))
    assert kit.claim() == ["first"]
    _open_orders(kit, "b", 6, Partition("big"), limit=Limit("k", 1))
    _open_orders(kit, "s", 2, Partition("small"), limit=Limit("k", 1))
    kit.ack("first")
    assert kit.work_off() == ["b1", "s1", "b2", "s2", "b3", "b4", "b5", "b6"]


@needs("fairness")
def customer_s_tasks_are_found_and_purged_in_all_orders(kit: Kit) -> None:
    """A search or a purge by a customer's code covers every task of its orders (§6)."""
    kit.enqueue("done", "head", "behind", partition="!x", customer=SHOP)
    kit.enqueue("delayed", partition="!y", customer=SHOP, delay=60)
    kit.enqueue("other", partition="!x", customer=Partition("other"))
    assert kit.claim() == ["done"]
    kit.ack("done")
    for look in (None, 100):
        assert sorted(kit.find(queue="q", partition="shop", look=look)) == ["behind", "delayed", "done", "head"]
    if kit.store.facts.complete:
        assert kit.store.cancel_waiting("q", "shop") == 3
        assert kit.work_off() == ["other"]


@needs("fairness")
def customer_keeps_the_settings_of_the_task_that_became_due_last(kit: Kit) -> None:
    """Older tasks that reach the heads of their orders do not restore a former ``max_running`` (§6, §10)."""
    for order in "wxyz":
        kit.enqueue(*names(order, 2), partition=f"!{order}", customer=Partition("shop", max_running=1))
    assert kit.claim(9) == ["w1"]
    kit.enqueue("new", partition="!z", customer=Partition("shop", max_running=3))
    assert kit.claim(9) == ["x1", "y1"]
    kit.ack("w1", "x1", "y1")
    assert len(kit.claim(9)) == 3


@needs("fairness")
def lent_task_gives_its_maximum_to_a_customer_that_has_none(kit: Kit) -> None:
    """A ``max_running`` applies although its task became due while the customer was empty (§6)."""
    kit.store.pause_partition("q", "!x", True)
    kit.enqueue("capped", partition="!x", customer=Partition("shop", max_running=1))
    kit.enqueue("A", "B", partition="shop")
    kit.store.pause_partition("q", "!x", False)
    assert kit.claim(9) == ["capped"]


@needs("fairness")
def customer_whose_orders_are_all_stopped_can_be_configured(kit: Kit) -> None:
    """A customer is found while its only order is paused, blocked or held, and keeps its declared settings (§6)."""
    for cause in ("pause", "retry", "hold"):
        kit.store.flush()
        kit.store.configure_queues({"q": QueueConfig(on_dead="hold")})
        kit.enqueue("T1", "T2", partition="!order", customer=Partition("shop", weight=3, max_running=4))
        if cause == "pause":
            kit.store.pause_partition("q", "!order", True)
        else:
            assert kit.claim(1) == ["T1"]
            assert kit.settle("T1", Retry(60_000_000) if cause == "retry" else Dead("error"))
        shop, unknown = (PartitionControl(kit.store, "q", code) for code in ("shop", "unknown"))
        assert unknown.info() is None
        assert _settings(shop) == (3, 4)
        assert shop.configure(max_running=1)
        assert _settings(shop) == (3, 1)
        assert shop.reset()
        assert _settings(shop) == (3, 4)
        assert kit.store.partitions("q", ["shop"]) == []


@needs("fairness")
def idle_customer_can_be_configured(kit: Kit) -> None:
    """Settings for a customer without tasks, in a queue without tasks, apply to its later tasks (§6)."""
    shop = PartitionControl(kit.store, "q", "shop")
    assert shop.configure(max_running=1)
    assert [(info.code, info.is_configured) for info in kit.store.partitions("q")] == [("shop", True)]
    assert [stats.name for stats in kit.store.stats()] == ["q"]
    _open_orders(kit, "o", 3, Partition("shop", max_running=2))
    assert kit.claim(9) == ["o1"]
    assert shop.reset()
    assert kit.claim(9) == ["o2"]


@needs("fairness")
def order_s_tasks_are_found_and_purged_with_its_head(kit: Kit) -> None:
    """A search or a purge by an order's code covers the head that waits in the customer's partition (§6)."""
    kit.enqueue("running", limit=Limit("k", 1))
    assert kit.claim() == ["running"]
    for order, limit in (("x", None), ("y", Limit("k", 1))):
        kit.enqueue(*names(order, 140), partition=f"!{order}", customer=SHOP, limit=limit)
    kit.enqueue("other", partition="!z", customer=SHOP)
    for order in "xy":
        control = PartitionControl(kit.store, "q", f"!{order}")
        query = TaskQuery(kit.store, Find(queue="q", partition=control.code, states=WAITING, look=100))
        assert sorted(kit.name(task.id) for task in query) == sorted(names(order, 140))
        assert control.purge() == 140
    kit.ack("running")
    assert kit.work_off() == ["other"]


@needs("fairness")
def customer_s_release_continues_its_held_orders(kit: Kit) -> None:
    """Releasing a customer retries the failed task of each of its held orders, and of no others (§6)."""
    kit.configure(on_dead="hold")
    _open_orders(kit, "s", 2)
    _open_orders(kit, "o", 1, Partition("other"))
    for name in kit.claim(3):
        kit.die(name)
    shop = PartitionControl(kit.store, "q", "shop")
    assert (shop.release(), shop.release()) == (True, False)
    assert kit.work_off() == ["s1", "s2"]


def _settings(control: PartitionControl) -> tuple[int, int | None] | None:
    info = control.info()
    return None if info is None else (info.weight, info.max_running)
