"""The backlogs of queues and customers, held orders, and recently finished tasks (values/backlogs.py)."""

from collections import Counter

from taskmq._model.queue import Limit, Partition
from taskmq._stores.values.backlogs import PartitionBacklog, QueueBacklog
from tests.stores.scenarios.kit import Kit, names, needs, occupy, us

SHOP = Partition("shop")
SLOT = Limit("slot", 1)


def _enqueue_now(kit: Kit, *task_names: str, **options: object) -> int:
    """Enqueue tasks a second after the previous ones, and return that time."""
    kit.advance(1)
    kit.enqueue(*task_names, **options)  # type: ignore[arg-type]
    kit.maintain()
    return kit.now


@needs("complete")
def queue_backlog_separates_priorities_and_stopped_partitions(kit: Kit) -> None:
    """Each priority and each customer has the time of its oldest task, and a pause counts apart (backlogs.py)."""
    occupy(kit, SLOT)
    parked_at = _enqueue_now(kit, "parked", partition="limited", limit=SLOT)
    assert kit.claim() == []
    kit.store.pause_partition("q", "paused", True)
    paused_at = _enqueue_now(kit, "paused", partition="paused")
    low_at = _enqueue_now(kit, "low", partition="shop", priority=1)
    high_at = _enqueue_now(kit, "high", partition="shop", priority=7)
    since_by_customer = {"limited": parked_at, "paused": paused_at, "shop": low_at}
    assert kit.store.queue_backlogs(["q", "unknown"], reads_startable=False) == {
        "q": QueueBacklog({1: low_at, 7: high_at}, paused_at, since_by_customer),
        "unknown": QueueBacklog({}, None, {}),
    }


@needs("complete")
def queue_backlog_lists_the_tasks_that_could_start(kit: Kit) -> None:
    """An order counts once, a customer up to its maximum, and a due task before its promotion (backlogs.py)."""
    _enqueue_now(kit, *names("plain", 2))
    _enqueue_now(kit, "limited", limit=SLOT)
    _enqueue_now(kit, *names("ordered", 3), partition="!order")
    _enqueue_now(kit, *names("capped", 4), partition="capped", most=2)
    _enqueue_now(kit, *names("shop", 3), partition="shop")
    _enqueue_now(kit, "later", delay=3600)
    _enqueue_now(kit, "overdue", delay=5)
    kit.advance(5)
    startable = kit.store.queue_backlogs(["q"], reads_startable=True)["q"].startable
    assert Counter(startable) == {None: 2 + 1 + 2 + 3 + 1, SLOT: 1}


@needs("complete")
def partition_backlog_completes_a_customer_s_count(kit: Kit) -> None:
    """The backlog adds the tasks in a customer's orders, and its age includes parked tasks (backlogs.py)."""
    occupy(kit, SLOT)
    parked_at = _enqueue_now(kit, "parked", partition="limited", limit=SLOT)
    assert kit.claim() == []
    ordered_at = _enqueue_now(kit, *names("ordered", 3), partition="!order", customer=SHOP)
    _enqueue_now(kit, *names("own", 2), partition="shop")
    backlogs = kit.store.partition_backlogs({"q": ["shop", "limited", "unknown"]}, None)["q"]
    (shop,) = kit.store.partitions("q", ["shop"])
    assert (shop.waiting + backlogs["shop"].omitted_count, backlogs["shop"].since) == (5, ordered_at)
    assert (backlogs["limited"], backlogs["unknown"]) == (PartitionBacklog(0, parked_at), PartitionBacklog())


@needs("complete")
def largest_customers_count_their_orders(kit: Kit) -> None:
    """Customers are ranked by all their waiting tasks, and an order is no customer (base.py)."""
    _enqueue_now(kit, "small", partition="small")
    _enqueue_now(kit, *names("medium", 5), partition="medium")
    _enqueue_now(kit, *names("ordered", 9), partition="!order", customer=SHOP)
    largest = kit.store.largest_customers(["q", "unknown"], 2)
    assert (sorted(largest["q"]), largest["unknown"]) == (["medium", "shop"], [])
    assert kit.store.largest_customers(["q"], 1) == {"q": ["shop"]}


@needs("complete")
def held_codes_name_the_orders_of_failed_tasks(kit: Kit) -> None:
    """Only held orders are listed, by code, up to a limit or for one customer (base.py)."""
    kit.configure(on_dead="hold")
    kit.enqueue("A", partition="!a")
    kit.enqueue("B", partition="!b", customer=SHOP)
    kit.enqueue("C", partition="!c", customer=SHOP)
    kit.store.pause_partition("q", "!paused", True)
    assert sorted(kit.claim(3)) == ["A", "B", "C"]
    kit.die("B")
    kit.die("A")
    assert kit.store.held_codes("q", None) == ["!a", "!b"]
    assert kit.store.held_codes("q", 1) == ["!a"]
    assert kit.store.held_codes("q", None, "shop") == ["!b"]
    assert kit.store.held_codes("q", None, "other") == kit.store.held_codes("unknown", None) == []


@needs("complete")
def recently_finished_tasks_come_latest_first(kit: Kit) -> None:
    """The successes and failures of one queue within the period are listed, up to the count (base.py)."""
    kit.enqueue("old", "succeeded", "failed", "running")
    kit.enqueue("elsewhere", queue="r")
    kit.claim(5, "q", "r", lease=3600)
    kit.ack("old")
    kit.advance(100)
    kit.ack("succeeded", "elsewhere")
    kit.advance(1)
    kit.die("failed")
    assert kit.store.recently_finished("q", us(60), 9) == [kit.id("failed"), kit.id("succeeded")]
    assert kit.store.recently_finished("q", us(60), 1) == [kit.id("failed")]
