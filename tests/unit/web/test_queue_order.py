"""The serving order that the dashboard shows."""

from taskmq import App, QueueConfig
from taskmq._stores.base import Claim
from taskmq.outcome import Ack
from taskmq.web.queue_order import order
from taskmq.web.snapshot import Snapshot
from tests.unit.web.shop import end, worker


def test_the_next_claim_takes_from_the_queue_that_is_next_in_turn() -> None:
    """Whatever weights, priorities and limits do, the next task comes from the queue that is said to be next."""
    queues = {
        "batch": QueueConfig(weight=3),
        "full": QueueConfig(max_running=1),
        "late": QueueConfig(order="aging", share=None),
        "off": QueueConfig(paused=True),
    }
    names = ["batch", "full", "late", "mail", "off"]
    with App("memory://", queues=queues) as app:
        store = app.store
        store.configure_queues(app.config.queues)
        store.heartbeat(worker(), 600_000_000)
        for name, ended in (("full", 40), ("batch", 12), ("late", 3), ("mail", 0)):
            ref = app.ref("shop.send", queue=name)
            app.enqueue_many([ref.message() for _ in range(ended + 12)])
            for _ in range(ended):
                end(app, name, Ack(b"null"), 1)
        urgent = app.ref("shop.send", priority=7)
        app.enqueue_many([urgent.using(queue=name).message() for name in ("full", "mail", "off")])
        predicted, served_queues = [], []
        while deliveries := store.claim(Claim(queues=names, limit=1, worker="w1")).deliveries:
            served_queues += [delivery.queue for delivery in deliveries]
            predicted += [entry.queue.name for entry in order(Snapshot.read(store)) if entry.words == "Next in turn"]
    assert served_queues[1:] == predicted
    assert {*served_queues} == {"full", "mail", "batch", "late"}


def test_a_full_queue_keeps_no_slot_from_the_others() -> None:
    """Where the most urgent queue runs as many as it may, those behind it are said to be next and next but one."""
    with App("memory://", queues={"full": QueueConfig(max_running=1)}) as app:
        app.store.configure_queues(app.config.queues)
        app.enqueue_many([app.ref("shop.send", queue="full", priority=7).message() for _ in range(2)])
        app.enqueue_many([app.ref("shop.send", queue=name).message() for name in ("a", "b")])
        app.store.claim(Claim(queues=["full"], limit=1, worker="w1"))
        app.store.heartbeat(worker(running=4), 600_000_000)
        labels = [(entry.queue.name, entry.words) for entry in order(Snapshot.read(app.store))]
    assert labels == [("full", "At its concurrency limit (1)"), ("a", "Next in turn"), ("b", "Second in turn")]
