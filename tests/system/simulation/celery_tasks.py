"""Celery's tasks in the simulated program, with Celery's own tracer and a result backend in memory."""

import time
from dataclasses import dataclass
from random import Random
from typing import Any

from celery import Celery

from taskmq import App, TaskInfo, TaskState, current
from taskmq._rules.lease import DIED
from taskmq.celery.broker import celery_id
from taskmq.celery.handlers import Handlers
from tests.system.simulation.operators import persist
lazy from tests.system.simulation.run import Run

HANDLERS = {"celery_once": False, "celery_again": True}
"""The value of ``acks_late`` for each task."""


@dataclass
class CeleryCall:
    handler: str
    seconds: float
    fails: bool
    ending: str | None
    """``cancel``, ``expires`` or ``deadline``."""


def choose_calls(random: Random) -> list[CeleryCall]:
    endings = (None, None, None, "cancel", "expires", "deadline")
    return [
        CeleryCall(
            random.choice(list(HANDLERS)), random.choice((0, 1, 7, 14)), random.random() < 0.4, random.choice(endings)
        )
        for _ in range(6)
    ]


class CeleryProgram:
    def __init__(self, run: Run) -> None:
        self._run = run
        self._celery = Celery("simulation", broker="taskmq://", backend="cache+memory://")
        self._celery.conf.task_default_queue = "other"

        def work(seconds: float, fails: bool) -> int:
            context = current()
            time.sleep(seconds)
            task = run.read_record(context.task_id)
            is_last_run = task is not None and task.epoch == context.epoch
            if is_last_run and (task.state is TaskState.RUNNING or (task.error == DIED and task.max_attempts == 1)):
                run.history.observe("celery outcome", task.id, "FAILURE" if fails else context.epoch)
            if fails:
                raise ValueError("declined")
            return context.epoch

        for name, acks_late in HANDLERS.items():
            self._celery.task(name=name, acks_late=acks_late, shared=False)(work)

    def add_to(self, app: App) -> None:
        Handlers(self._celery, app).register()

    def produce(self, calls: list[CeleryCall], app: App) -> None:
        for call in calls:
            options = {call.ending: 2} if call.ending in ("expires", "deadline") else {}
            message = app.handlers[call.handler].using(**options).message(call.seconds, call.fails)
            (handle,) = persist("enqueue", lambda message=message: app.enqueue_many([message]))
            time.sleep(self._run.random.choice((0, 1, 3)))
            if call.ending == "cancel":
                persist("cancel", handle.cancel)

    def result_of(self, task: TaskInfo) -> Any:
        """Return the result in the backend, or the state if that is not SUCCESS."""
        meta = self._celery.backend.get_task_meta(celery_id(task.id, task.external_id), cache=False)
        return meta["result"] if meta["status"] == "SUCCESS" else meta["status"]
