"""Parcels whose packing fails during an outage of the printer, and an operator who tidies up and retries in bulk.

Each parcel has an order, in which it is packed and then shipped. ``promises/failures.py`` has the checks.
"""

import time
from functools import partial
from random import Random
from typing import Any, NamedTuple

from taskmq import App, Dead, Retry, TaskFailed, TaskState, current, ended, failed, optional
from tests.system.simulation.application import FAMILY_QUEUE, FAN_OUT_QUEUE
from tests.system.simulation.operators import persist
lazy from tests.system.simulation.run import Run

CHOICES_TO_CONTINUE = ("optional", "follow-up in the order", "caught")
SHAPES = ("alone", "expires", "deadline", "step", "alarm", "cleanup", "child", *CHOICES_TO_CONTINUE)
BULK_ACTIONS = ("delete all", "retry all", "retry all in another queue")
TIME_LIMIT, OUTAGE_TIME, TIMEOUT = 20, 45, 400


class Parcel(NamedTuple):
    name: str
    shape: str
    customer: str | None


def add_handlers(app: App, run: Run) -> None:
    history, policy = run.history, Retry(max_attempts=50, backoff="fixed", base=3)

    @app.task(name="handle_parcel", queue=FAN_OUT_QUEUE, retry=policy)
    def handle(name: str, stage: str, is_final: bool = True) -> None:
        task = run.read_record(current().task_id)
        is_current = task is not None and task.state is TaskState.RUNNING and task.epoch == current().epoch
        has_failed = stage == "pack" and not history.observed("printer repaired")
        if is_current:
            history.observe("parcel", name, "failed" if has_failed else stage)
        if has_failed:
            raise Dead("the printer is broken") if is_final else OSError("the printer is offline")

    @app.task(name="prepare_parcel", queue=FAN_OUT_QUEUE, retry=policy)
    def prepare(name: str, catches: bool) -> None:
        child = current().spawn("pack", handle.using(ordered_by=name).message(name, "pack"))
        try:
            current().result(child)
        except TaskFailed as error:
            if not catches:
                raise Dead("the parcel is not packed") from error


def produce(run: Run, app: App) -> None:
    history, random = run.history, Random(f"outage {run.scenario.seed}")
    handle = app.handlers["handle_parcel"]
    parcels = [Parcel(f"parcel-{at}", shape, random.choice(("acme", "bolt", None))) for at, shape in enumerate(SHAPES)]

    def has_reached(parcel: Parcel, stage: str) -> bool:
        return any(item.value == stage for item in history.observed("parcel", parcel.name))

    def is_packing_over(parcel: Parcel) -> bool:
        """Return whether packing has failed, or its time has passed before a worker could start it."""
        return has_reached(parcel, "failed") or history.now > started_at + 3 * TIME_LIMIT

    for parcel in random.sample(parcels, len(parcels)):
        history.observe("parcel sent", parcel.name, parcel)
        started_at = history.now
        persist("outage", partial(_start_packing, app, parcel))
        while not is_packing_over(parcel):
            time.sleep(0.5)
        if has_reached(parcel, "failed"):
            shipping = handle.using(ordered_by=parcel.name, partition=parcel.customer).message(parcel.name, "ship")
            persist("outage", partial(app.enqueue_many, [shipping]))
            history.observe("shipping sent", parcel.name)
    time.sleep(OUTAGE_TIME)
    failures = app.tasks(queue=FAN_OUT_QUEUE, state="FAILED")
    actions = (failures.purge_all, failures.retry_all, partial(failures.retry_all, FAMILY_QUEUE))
    for name, action in random.sample(list(zip(BULK_ACTIONS, actions, strict=True)), 2):
        history.observe("bulk action", name)
        persist("outage", action)
        time.sleep(5)
    history.observe("printer repaired", "")
    deadline = history.now + TIMEOUT
    shipped_parcels = [parcel for parcel in parcels if history.observed("shipping sent", parcel.name)]
    while history.now < deadline and not all(has_reached(parcel, "ship") for parcel in shipped_parcels):
        persist("outage", failures.retry_all)
        for task in persist("outage", partial(list, failures)):  # a bulk retry leaves out a step that has an alarm
            if task.args[:1] == [parcels[SHAPES.index("alarm")].name]:
                persist("outage", app.handle(task.id).retry)
        time.sleep(10)


def _start_packing(app: App, parcel: Parcel) -> Any:
    name, shape, customer = parcel
    handle = app.handlers["handle_parcel"].using(partition=customer)
    ordered = handle.using(ordered_by=name)
    if shape in ("alone", "expires", "deadline"):
        options = {} if shape == "alone" else {shape: TIME_LIMIT}
        return ordered.using(key=name, **options).enqueue(name, "pack", shape == "alone")
    if shape in ("child", "caught"):
        return app.handlers["prepare_parcel"].using(key=name, partition=customer).enqueue(name, shape == "caught")
    packing = ordered.step(name, "pack")
    steps = {
        "step": [packing],
        "optional": [[optional(packing)]],
        "alarm": [packing, handle.using(after=failed(packing)).step(name, "alarm")],
        "cleanup": [packing, handle.using(after=ended(packing)).step(name, "cleanup")],
        "follow-up in the order": [packing, ordered.using(after=failed(packing)).step(name, "unpack")],
    }
    return app.start(*steps[shape], key=name)
