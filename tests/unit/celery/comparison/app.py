"""The Celery project that the comparison runs on both workers. It records every signal and call in a file."""

import asyncio
import json
import os
import sys
import time
from contextlib import suppress
from pathlib import Path

import billiard
from celery import Celery, Task, exceptions, signals
from celery.utils.log import get_task_logger

if os.environ["BROKER"] == "taskmq://":
    import taskmq.celery  # noqa: F401

app = Celery("proj", broker=os.environ["BROKER"], backend=os.environ["RESULTS"], set_as_current=True)
app.conf.update(
    task_routes={"routed": {"queue": "gpu"}},
    task_soft_time_limit=3,
    task_track_started=True,
    worker_concurrency=4,
    worker_prefetch_multiplier=1,
    worker_lost_wait=1,
    worker_log_format="[%(levelname)s] %(message)s",
    worker_task_log_format="[%(levelname)s] %(task_name)s[%(task_id)s]: %(message)s",
    broker_connection_retry_on_startup=True,
    taskmq_priorities="redis",
)
logger = get_task_logger(__name__)

EVENTS = Path("events")
WORKER_SIGNALS = (
    *("celeryd_init", "worker_init", "after_setup_logger", "after_setup_task_logger", "celeryd_after_setup"),
    *("worker_process_init", "worker_ready", "worker_shutting_down", "worker_shutdown"),
)
TASK_SIGNALS = ("task_prerun", "task_postrun", "task_success", "task_retry", "task_failure", "task_revoked")


def record(name, task_id=None):
    with EVENTS.open("a") as events:
        events.write(json.dumps([name, task_id, os.getpid()]) + "\n")


def read_events():
    *complete_lines, _ = (EVENTS.read_text() if EVENTS.exists() else "").split("\n")
    return [json.loads(line) for line in complete_lines]


def wait_for(condition):
    deadline = time.monotonic() + 90
    while not (value := condition()):
        assert time.monotonic() < deadline, "timeout"
        time.sleep(0.02)
    return value


def record_signal(signal, sender=None, task_id=None, request=None, **_):
    if signal.name in TASK_SIGNALS:
        task_id = task_id or (request or sender.request).id
    record(signal.name, task_id)


for signal_name in (*WORKER_SIGNALS, *TASK_SIGNALS):
    getattr(signals, signal_name).connect(record_signal)


@signals.celeryd_after_setup.connect
def add_queue(instance, **_):
    instance.app.amqp.queues.select_add("added")


class Recording(Task):
    def before_start(self, task_id, *_):
        record("before_start", task_id)

    def on_success(self, _, task_id, *__):
        record("on_success", task_id)

    def on_retry(self, _, task_id, *__):
        record("on_retry", task_id)

    def on_failure(self, _, task_id, *__):
        record("on_failure", task_id)

    def after_return(self, _, __, task_id, *___):
        record("after_return", task_id)


def task(function=None, **options):
    if function is None:
        return lambda function: task(function, **options)
    return app.task(name=function.__name__, base=Recording, **{"soft_time_limit": 100, **options})(function)


@task
def add(x, y):
    return x + y


@task
def total(numbers):
    return sum(numbers)


@task
def routed():
    return "ran"


@task
def fail():
    raise KeyError("missing")


@task
def cancel_coroutine():
    raise asyncio.CancelledError


@task
def terminate_own_process():
    has_started = billiard.Event()

    def wait_for_signal():
        has_started.set()
        for _ in range(600):  # Python handles a signal that arrives just before a sleep only after that sleep
            time.sleep(0.1)

    process = billiard.Process(target=wait_for_signal)
    process.start()
    has_started.wait()
    process.terminate()
    process.join(30)
    return process.is_alive()


@task
def ignore():
    raise exceptions.Ignore


@task(bind=True, max_retries=2)
def retry(self, successful_attempt):
    # Celery sends a retry before it stores the state RETRY, which could then overwrite the retry's FAILURE.
    postrun = ["task_postrun", self.request.id]
    wait_for(lambda: sum(event[:2] == postrun for event in read_events()) >= self.request.retries)
    if self.request.retries < successful_attempt:
        raise self.retry(countdown=0, exc=OSError("busy"))
    return self.request.retries


@task(bind=True)
def replace(self):
    raise self.replace(add.s(20, 22))


@task(soft_time_limit=None)
def sleep():
    time.sleep(60)


@task
def ignore_soft_limit():
    with suppress(exceptions.SoftTimeLimitExceeded):
        time.sleep(60)
    time.sleep(60)


@task
def crash():
    os._exit(3)


@task
def note_error(request, error, traceback):
    record(f"error link {type(error).__name__}", request.id)


@task
def write_lines():
    logger.warning("from the logger")
    print("from print")
    print("from stderr", file=sys.stderr)


@task(bind=True)
def describe(self):
    request, process = self.request, billiard.current_process()
    return {
        "fields": [
            request.retries,
            request.is_eager,
            request.called_directly,
            request.parent_id,
            request.get("tenant"),
        ],
        "is root": request.root_id == request.id == request.correlation_id,
        "routing key": request.delivery_info["routing_key"],
        "host": request.hostname.partition("@")[0],
        "time limits": list(request.timelimit),
        "has index": process.index in range(4) and process.name.startswith("ForkPoolWorker-"),
    }


@task
def wait_for_subtask():
    return add.delay(1, 1).get()


@task
def wait_for_shutdown():
    wait_for(lambda: any(name == "worker_shutting_down" for name, _, _ in read_events()))
    return "finished"
