"""The Celery project that meets faults on both workers. It records each request, signal and effect in a file.

A *case* is a route by which a task is sent, with or without ``acks_late``, such as ``beat late``.
"""

import json
import os
import time
from pathlib import Path

from celery import Celery, signals

if os.environ["BROKER"] == "taskmq://":
    import taskmq.celery  # noqa: F401

EVENTS = Path("events")
RELEASE = Path("release")
TIME_LIMITS = {"soft_time_limit": 1, "time_limit": 3} if os.environ["FAULT"] == "time limit" else {}
TASK_NAMES = {"early": "work", "late": "work_late"}
"""The task without and with ``acks_late``."""

app = Celery("proj", broker=os.environ["BROKER"], backend=os.environ["RESULTS"], set_as_current=True)
app.conf.update(
    worker_concurrency=8,
    worker_prefetch_multiplier=1,
    worker_lost_wait=1,
    broker_connection_retry_on_startup=True,
    result_expires=None,
    beat_schedule={
        mode: {"task": name, "schedule": 1, "args": [f"beat {mode}"], "options": {"expires": 3600}}
        for mode, name in TASK_NAMES.items()
    },
)


def record(case, name, value=None):
    with EVENTS.open("a") as events:
        events.write(json.dumps([case, name, value], default=str) + "\n")


def read_events():
    *complete_lines, _ = (EVENTS.read_text() if EVENTS.exists() else "").split("\n")
    return [json.loads(line) for line in complete_lines]


def is_first_task_of(case, task_id):
    """Return whether this task represents its case. Later ticks of a schedule do not."""
    try:
        os.symlink(task_id, f"task of {case}")
    except FileExistsError:
        return os.readlink(f"task of {case}") == task_id
    return True


def work(self, case):
    if not is_first_task_of(case, self.request.id):
        return None
    is_first_run = not any(event[:2] == [case, "start"] for event in read_events())
    record(case, "start", {"pid": os.getpid(), "request": vars(self.request)})
    try:
        while is_first_run and not RELEASE.exists():
            try:
                time.sleep(0.05)
            except Exception as error:  # only the hard limit ends the task
                record(case, f"caught {type(error).__name__}")
    except SystemExit:
        record(case, "cleaned up")
        raise
    record(case, "finished")
    return case


app.task(name="work", bind=True, **TIME_LIMITS)(work)
app.task(name="work_late", bind=True, acks_late=True, reject_on_worker_lost=True, **TIME_LIMITS)(work)


@app.task(name="follow")
def follow(case):
    record(case, "chain continued")


@app.task(name="compensate")
def compensate(request, error, traceback):
    record(request.args[0], f"error link {type(error).__name__}")


def record_signal(signal, sender, request=None, task_id=None, **details):
    args = details.get("args") or (request or sender.request).args
    if sender.name in TASK_NAMES.values() and is_first_task_of(args[0], task_id or (request or sender.request).id):
        described = {name: details[name] for name in ("terminated", "expired", "signum") if name in details}
        record(args[0], signal.name, described or type(details.get("exception")).__name__)


for task_signal in (signals.task_prerun, signals.task_success, signals.task_failure, signals.task_revoked):
    task_signal.connect(record_signal)
signals.worker_ready.connect(lambda **_: record(None, "worker_ready"), weak=False)
signals.worker_shutting_down.connect(lambda **_: record(None, "worker_shutting_down"), weak=False)
