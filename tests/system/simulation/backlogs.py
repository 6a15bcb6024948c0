"""Observe the counts and ages of partitions together with the list of tasks, and purge an order or a customer."""

import time

from taskmq import App, TaskState
from tests.system.simulation.operators import persist
lazy from tests.system.simulation.run import Run


def observe_backlogs(run: Run, app: App) -> None:
    """Record the status of each queue and partition that has unfinished tasks, at the instant of a listing."""
    with run.world.atomic():
        tasks = list(app.tasks(state=[state for state in TaskState if not state.terminal]))
        keys = sorted({(task.queue, code) for task in tasks for code in (task.partition, task.customer) if code})
        infos = {key: app.partition(*key).info() for key in keys}
        stats = [app.queue(name).stats() for name in sorted({queue for queue, _ in keys})]
        if keys:
            run.history.observe("backlogs", "", (tasks, infos, stats, app.store.now()))


def purge_midway(run: Run, code: str, app: App) -> None:
    """Enqueue fillers in an order of a customer, and purge one of the two while workers run them."""
    filler = app.handlers["filler"].using(queue="work", partition="leaving", ordered_by="leaving", retention="1d")
    messages = [filler.message(0.5) for _ in range(4)]
    persist("enqueue", lambda: app.enqueue_many(messages))
    time.sleep(run.scenario.seed % 3 * 0.4)
    persist("purge", app.partition("work", code).purge)
    run.history.observe("purged", code, persist("purge", lambda: list(app.tasks(queue="work", partition=code))))


def observe_purged_tasks(run: Run, app: App) -> None:
    for item in run.history.observed("purged"):
        run.history.observe("after the purge", item.subject, list(app.tasks(queue="work", partition=item.subject)))
