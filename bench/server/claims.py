"""Measure the server's claims, which name handlers, among many tasks that are due later or have other handlers."""

import statistics

from bench.server.served import Served
from bench.support.common import BODY, CLAIMS, alternate, duration, fill, report, seconds
from taskmq._model.durations import Moment
from taskmq._model.ids import new_id
from taskmq._model.message import Delivery, Message
from taskmq._stores.base import Claim
from taskmq._stores.common.server_store import HandBack, ServingStore

FEW, BATCH, ROUNDS = 1000, 10, 5
LATER = Moment(round(30 * 86_400e6), relative=True)


def among_many(at: Served, tasks: int) -> None:
    """Measure a claim of ten tasks, which are returned immediately."""
    store = at.store()

    def other_message(i: int) -> Message:
        return _message("many", "bench", LATER) if i % 2 else _message("many", "other")

    fill(store, tasks, other_message)
    for queue in ("few", "many"):
        fill(store, FEW, lambda i, queue=queue: _message(queue, "bench"))  # type: ignore[misc]
    few, many = alternate([lambda: claims(store, "few"), lambda: claims(store, "many")], ROUNDS)
    report("claiming ten tasks from a large backlog, relative to a small one", at.name, many, duration, many.over(few))


def _message(queue: str, handler: str, run_after: Moment | None = None) -> Message:
    return Message(id=new_id(), queue=queue, handler=handler, version="v1", body=BODY, run_after=run_after)


def claims(store: ServingStore, queue: str) -> float:
    """Return the median seconds of a claim of ten tasks from this queue."""
    request = Claim(
        queues=[queue], limit=BATCH, worker="w", handlers=(("bench", "v1"),), keys=False, reservation=True, runs=False
    )

    def time_claim() -> float:
        deliveries: list[Delivery] = []
        took = seconds(lambda: deliveries.extend(store.claim(request).deliveries))
        assert len(deliveries) == BATCH
        store.steps("w", [HandBack(delivery.id, delivery.epoch) for delivery in deliveries])
        return took

    return statistics.median(time_claim() for _ in range(CLAIMS))
