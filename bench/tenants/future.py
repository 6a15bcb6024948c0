"""Measure claims among many tasks that are due later."""

from bench.server.claims import FEW, ROUNDS, claims
from bench.server.served import Served
from bench.support.common import BODY, alternate, duration, fill, report
from taskmq._model.durations import Moment
from taskmq._model.ids import new_id
from taskmq._model.message import Message


def among_scheduled(at: Served, tasks: int) -> None:
    """Measure a claim of ten tasks, relative to a queue without scheduled tasks."""
    store = at.store()

    def message(queue: str, delay_seconds: int = 0) -> Message:
        due = Moment(round((3600 + delay_seconds) * 1e6), relative=True) if delay_seconds else None
        return Message(id=new_id(), queue=queue, handler="bench", version="v1", body=BODY, run_after=due)

    fill(store, tasks, lambda i: message("later", 1 + i))
    for queue in ("now", "later"):
        fill(store, FEW, lambda i, queue=queue: message(queue))  # type: ignore[misc]
    now, with_future_tasks = alternate([lambda: claims(store, "now"), lambda: claims(store, "later")], ROUNDS)
    report(
        f"claiming ten tasks with {tasks:,} tasks scheduled for later, relative to none",
        at.name,
        with_future_tasks,
        duration,
        with_future_tasks.over(now),
    )
