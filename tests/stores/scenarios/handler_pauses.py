"""A paused handler starts no task in any queue or version (model.md §8)."""

from taskmq._stores.base import Wait
from tests.stores.scenarios.kit import Kit, needs


@needs("complete")
def handler_pause_covers_all_queues_and_versions(kit: Kit) -> None:
    """A pause also covers later queues, lets a running task finish, and is harmless to repeat (§8)."""
    kit.enqueue("running", "waiting", handler="mail")
    assert kit.claim() == ["running"]
    for name in ("mail", "mail", "export"):
        kit.store.pause_handler(name, True)
    assert kit.store.paused_handlers() == ["export", "mail"]
    kit.enqueue("versioned", handler="mail", version="2")
    kit.enqueue("elsewhere", queue="r", handler="mail")
    kit.enqueue("other")
    kit.ack("running")
    assert kit.work_off("q", "r") == ["other"]
    assert not kit.store.wait(Wait(queues=["q", "r"], timeout=0))
    kit.store.pause_handler("mail", False)
    assert kit.store.paused_handlers() == ["export"]
    assert sorted(kit.work_off("q", "r")) == ["elsewhere", "versioned", "waiting"]


@needs("complete")
def handler_pause_stops_an_order_but_not_a_customer(kit: Kit) -> None:
    """A customer's other tasks pass the paused ones, which keep their sequence, and an order waits (§8)."""
    kit.store.pause_handler("mail", True)
    kit.enqueue("first", "second", handler="mail", partition="shop")
    kit.enqueue("passing", partition="shop")
    kit.enqueue("head", handler="mail", partition="!order")
    kit.enqueue("behind", partition="!order")
    assert kit.work_off() == ["passing"]
    kit.store.pause_handler("mail", False)
    started = kit.work_off()
    assert [name for name in started if name in ("first", "second")] == ["first", "second"]
    assert [name for name in started if name in ("head", "behind")] == ["head", "behind"]
