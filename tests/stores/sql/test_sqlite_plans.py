"""SQLite's work does not grow with a backlog. Its versions choose different plans, so the tests count steps."""

from contextlib import closing
from itertools import count

import pytest

from taskmq import App, TaskState
from taskmq._stores.base import Claim, Line

CALLS = {
    "claim": lambda app: app.store.claim(Claim(queues=["q"], limit=1, worker="w")),
    "stats": lambda app: app.store.stats(["q"]),
    "line": lambda app: app.store.line(Line(queue="q", state=TaskState.QUEUED, limit=5)),
    "turns": lambda app: app.store.partitions("q", by="turn", limit=5),
    "stopped partitions": lambda app: app.store.partitions("q", stopped=True, limit=5),
    "queues with stopped partitions": lambda app: app.store.queues_with_stopped_partitions(["q"]),
    "held partitions": lambda app: app.store.held_codes("q", 5),
}


def count_steps(app, call):
    """Return the hundreds of steps that SQLite takes for a call."""
    steps, connection = count(), app.store._engine._connection
    connection.set_progress_handler(lambda: next(steps) and 0, 100)
    call(app)
    connection.set_progress_handler(None, 0)
    return next(steps)


@pytest.mark.parametrize("order", ["strict", "aging"])
def test_calls_cost_the_same_with_ten_times_the_backlog(order):
    def count_each_call(size):
        with closing(App("memory://")) as app:
            app.queue("q").configure(order=order)
            task = app.ref("h", queue="q")
            app.enqueue_many(task.using(partition=name).message() for n in range(size) for name in (f"c{n}", None))
            CALLS["claim"](app)
            return {name: count_steps(app, call) for name, call in CALLS.items()}

    small, large = count_each_call(200), count_each_call(2000)
    assert {name: (small[name], large[name]) for name in CALLS if large[name] > 2 * small[name] + 5} == {}


def test_reading_a_backlog_costs_the_same_with_ten_times_the_tasks_of_an_order():
    def count_read(size):
        with closing(App("memory://")) as app:
            app.enqueue_many(app.ref("h", queue="q").using(ordered_by="account").message() for _ in range(size))
            return count_steps(app, lambda app: app.store.queue_backlogs(["q"], reads_startable=True))

    assert count_read(2000) <= 2 * count_read(200) + 5
