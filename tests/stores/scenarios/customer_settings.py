"""The records of customers, which later queues inherit, and the erasure of a customer's usage (model.md §6)."""

from taskmq._model.queue import Budget, Partition, Rate
from taskmq._stores.common.inheritance import all_records
from taskmq._stores.values.customer_settings import NO_RECORD, SLICE, CustomerSettings
from tests.stores.scenarios.kit import Kit, names, needs

HOURLY = Rate.parse("1/h")


def customer_record_changes_only_in_the_given_fields(kit: Kit) -> None:
    """A change keeps the other fields of a record, and a record without settings is deleted (§6)."""
    assert kit.store.customer_record("shop") == NO_RECORD
    kit.store.change_customer("shop", {"weight": 3, "rate": HOURLY})
    kit.store.change_customer("shop", {"paused": True, "max_running": 2})
    kit.store.change_customer("unlimited", {"max_running": 0, "rate": 0})
    assert kit.store.customer_record("shop") == CustomerSettings(True, 3, 2, HOURLY)
    assert kit.store.customer_record("unlimited") == CustomerSettings(max_running=0, rate=0)
    kit.store.change_customer("shop", {"paused": False, "weight": None, "max_running": None, "rate": None})
    assert list(kit.store.customer_records("")) == ["unlimited"]
    assert kit.store.customer_records("unlimited") == {}


@needs("complete")
def customer_record_can_have_only_a_budget(kit: Kit) -> None:
    """A budget is stored independently of the rate, and a later queue applies it (§6)."""
    budget = Budget(10, 3600)
    kit.store.change_customer("shop", {"rate": HOURLY})
    kit.store.change_customer("shop", {"budget": budget})
    assert kit.store.customer_record("shop") == CustomerSettings(rate=HOURLY, budget=budget)
    kit.store.change_customer("shop", {"rate": None})
    assert kit.store.customer_record("shop") == CustomerSettings(budget=budget)
    kit.enqueue("A", partition="shop")
    assert kit.claim() == ["A"]
    assert [info.budget for info in kit.store.partitions("q")] == [budget]
    kit.store.change_customer("shop", {"budget": None})
    assert kit.store.customer_records("") == {}


def later_queue_inherits_pauses_and_plans(kit: Kit) -> None:
    """The first claim from a new queue already respects the records, for a customer's orders too (§6)."""
    kit.store.change_customer("paused", {"paused": True})
    kit.store.change_customer("capped", {"max_running": 1})
    kit.store.change_customer("rated", {"rate": HOURLY})
    for customer in ("paused", "capped", "rated"):
        kit.enqueue(*names(customer, 2), partition=customer)
    kit.enqueue("ordered", partition="!order", customer=Partition("paused"))
    assert sorted(kit.claim(9)) == ["capped1", "rated1"]
    kit.ack("capped1", "rated1")
    assert kit.work_off() == ["capped2"]


def inheritance_never_undoes_a_change_of_one_queue(kit: Kit) -> None:
    """A customer that is resumed in one queue stays so, even if that queue did not exist yet (§6)."""
    kit.store.change_customer("shop", {"paused": True})
    kit.store.pause_partition("q", "shop", False)
    kit.enqueue("A", partition="shop")
    kit.enqueue("B", queue="r", partition="shop")
    assert kit.work_off("q", "r") == ["A"]


@needs("complete")
def records_are_inherited_in_slices(kit: Kit) -> None:
    """A queue has inherited only after its last slice, and a claim copies the remaining slices first (§6)."""
    codes = sorted(names("customer", SLICE + 1))
    for code in codes:
        kit.store.change_customer(code, {"paused": True})
    assert [list(page) for page in all_records(kit.store)] == [codes[:SLICE], codes[SLICE:]]
    assert not kit.store.inherit_slice("q", creates_queue=False)
    assert kit.store.queue_names() == []
    assert kit.store.inherit_slice("q", creates_queue=True)
    assert kit.store.inherited_queues(["q", "unknown"]) == set()
    kit.enqueue("paused", partition=codes[-1])
    kit.enqueue("other", partition="other")
    assert kit.work_off() == ["other"]
    assert kit.store.inherited_queues(["q", "unknown"]) == {"q"}
    assert not kit.store.inherit_slice("q", creates_queue=False)


@needs("complete")
def forgotten_usage_no_longer_counts(kit: Kit) -> None:
    """``forget_usage`` lets a customer start again although it has used its rate, and changes no other (base.py)."""
    kit.configure(partition_rate=HOURLY)
    for customer in ("erased", "other"):
        kit.enqueue(f"{customer}1", partition=customer)
    assert kit.work_off() == ["erased1", "other1"]
    for queue, customer in (("q", "erased"), ("q", "unknown"), ("unknown", "erased")):
        kit.store.forget_usage(queue, customer)
    assert kit.partition("erased") is None
    for customer in ("erased", "other"):
        kit.enqueue(f"{customer}2", partition=customer)
    assert kit.work_off() == ["erased2"]
