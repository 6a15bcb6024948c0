"""Two versions of some documents, each written by a step or child, while an operator stops or retries the first.

Afterwards, the operator removes the numbered changes of one order while they run.
"""

import time
from random import Random
from typing import Any

from taskmq import App, Dead, Retry, TaskState, current
from taskmq._jobs.endings.reactions import cancel_tasks
from tests.system.simulation.application import FAMILY_QUEUE
from tests.system.simulation.operators import persist
lazy from tests.system.simulation.run import Run

PLOTS = ("cancel the import", "cancel the task", "cancel the parent", "retry the step", "expire")
REMOVALS = ("cancel the parent", "cancel the tasks", "purge")
CHANGE_COUNT = 12
DOCUMENT_COUNT, PART_COUNT, DEADLINE, TIMEOUT = 3, 4, 3, 300


def add_handlers(app: App, run: Run) -> None:
    options = {"queue": FAMILY_QUEUE, "priority": 5, "retry": Retry(max_attempts=20, backoff="fixed", base=0.5)}

    def observe(kind: str, document: str, version: int) -> Any:
        task = run.read_record(current().task_id)
        if task is not None and task.state is TaskState.RUNNING and task.epoch == current().epoch:
            run.history.observe(kind, document, (version, task))
        return task

    @app.task(name="write", **options)
    def write(document: str, version: int, seconds: float, fails: bool) -> None:
        if not observe("write began", document, version).replays and fails:
            raise Dead("the part is invalid")
        time.sleep(seconds)
        observe("write ended", document, version)

    @app.task(name="edit", ordered_by=lambda document, **_: document, **options)
    def edit(document: str, version: int, plot: str) -> Any:
        fails = plot == "retry the step" and version == 1
        parts = [(document, version, 0.01 if part else DEADLINE, fails and not part) for part in range(PART_COUNT)]
        if plot != "cancel the parent":
            return [write.step(*part) for part in parts]
        return current().results([current().spawn(str(at), write.message(*part)) for at, part in enumerate(parts)])

    @app.task(name="apply", ordered_by="account", **options)
    def apply(number: int) -> None:
        run.history.observe("change applied", "account", number)
        time.sleep(0.01)

    @app.task(name="apply_all", **options)
    def apply_all() -> None:
        current().results([current().spawn(str(number), apply.message(number)) for number in range(CHANGE_COUNT)])


def produce(run: Run, app: App) -> None:
    history, edit, plot = run.history, run.inspector.handlers["edit"], PLOTS[run.scenario.seed % len(PLOTS)]
    documents = [f"{plot} {number}" for number in range(DOCUMENT_COUNT if plot == "cancel the import" else 1)]

    def wait_until(condition: Any, interval: float) -> None:
        while not condition() and history.now < TIMEOUT:
            time.sleep(interval)

    if plot == "cancel the import":
        first = run.inspector.start([edit.step(document, 1, plot) for document in documents])
    else:
        first = edit.using(deadline=DEADLINE if plot == "expire" else None).enqueue(documents[0], 1, plot)
    seconds = [edit.enqueue(document, 2, plot) for document in documents]
    version = 2 if plot == "retry the step" else 1
    wait_until(lambda: any(item.value[0] >= version for item in history.observed("write began")), 0.02)
    time.sleep(Random(run.scenario.seed).random() / 50)
    if plot == "retry the step":
        persist("family", app.handle(next(first.steps()).id).retry)
    elif plot != "expire":
        persist("family", app.handle(first.id).cancel)
    wait_until(lambda: all(handle.state().terminal for handle in (first, *seconds)), 1)
    history.observe("family", plot, [run.read_record(handle.id) for handle in (first, *seconds)])
    _remove_changes(run, app, wait_until)


def _remove_changes(run: Run, app: App, wait_until: Any) -> None:
    removal, apply = REMOVALS[run.scenario.seed % len(REMOVALS)], run.inspector.handlers["apply"]
    if removal == "cancel the parent":
        parent = run.inspector.handlers["apply_all"].enqueue()
        remove = app.handle(parent.id).cancel
    else:
        task_ids = [handle.id for handle in run.inspector.enqueue_many(map(apply.message, range(CHANGE_COUNT)))]
        purge = app.partition(FAMILY_QUEUE, "!account").purge
        remove = purge if removal == "purge" else lambda: cancel_tasks(app.store, task_ids)
    wait_until(lambda: run.history.observed("change applied"), 0.002)
    persist("family", remove)
    wait_until(lambda: all(task.state.terminal for task in run.inspector.tasks(queue=FAMILY_QUEUE)), 1)
    changes = run.inspector.tasks(queue=FAMILY_QUEUE, handler="apply")
    run.history.observe("changes removed", removal, list(changes))
