"""Scenarios that return what a Celery project can observe. Run as a program with the worker's process id.

Each scenario is a generator, which yields once after it has sent its tasks, so that the scenarios wait side by side.
"""

import json
import os
import re
import signal
import sys
import uuid
from pathlib import Path

from celery import chord, group

from tests.unit.celery.comparison import app as project
from tests.unit.celery.comparison.app import app, read_events, wait_for

SCENARIOS = {}


def scenario(function):
    SCENARIOS[function.__name__] = function
    return function


def outcome(result):
    wait_for(result.ready)
    value = result.result
    return [result.state, type(value).__name__ if isinstance(value, BaseException) else value]


def events_of(result, last="task_postrun", count=1):
    def names():
        return [name for name, task_id, _ in read_events() if task_id == result.id]

    wait_for(lambda: names().count(last) >= count)
    return names()


def log_lines(result):
    lines = [line for line in Path("output").read_text().splitlines() if result.id in line]
    return [re.sub(r"in [\d.e-]+s", "in Ns", line.replace(result.id, "ID")) for line in lines if "taskmq" not in line]


@scenario
def success():
    result = project.add.delay(1, 2)
    yield
    return outcome(result), events_of(result), log_lines(result)


@scenario
def failure():
    result = project.fail.apply_async(link_error=project.note_error.s())
    yield
    return outcome(result), events_of(result), "KeyError" in result.traceback, log_lines(result)


@scenario
def base_exception():
    result = project.cancel_coroutine.delay()
    yield
    wait_for(result.ready)
    return result.state, type(result.result).__name__


@scenario
def process_of_a_task():
    result = project.terminate_own_process.delay()
    yield
    return outcome(result)


@scenario
def ignored():
    result = project.ignore.delay()
    yield
    return events_of(result), result.state, log_lines(result)


@scenario
def retries():
    results = project.retry.delay(2), project.retry.delay(3)
    yield
    return [(outcome(result), sorted(events_of(result, count=3))) for result in results]


@scenario
def canvas():
    add = project.add
    results = [
        (add.s(1, 1) | add.s(2) | add.s(3)).delay(),
        chord([add.s(number, number) for number in range(4)], project.total.s()).delay(),
        chord([add.s(1, 1), project.fail.s()], project.total.s()).delay(),
        project.replace.delay(),
        add.starmap([(1, 2), (3, 4)]).delay(),
    ]
    members = group(add.s(number, 1) for number in range(3)).delay()
    yield
    return [outcome(result) for result in (*results, *members.results)]


@scenario
def request():
    result = project.describe.apply_async(headers={"tenant": "acme"}, time_limit=50, soft_time_limit=40)
    yield
    return outcome(result)


@scenario
def waiting_in_a_task():
    result = project.wait_for_subtask.delay()
    yield
    return outcome(result)


@scenario
def logging():
    result = project.write_lines.delay()
    yield
    events_of(result)
    return log_lines(result), re.findall(r"^.*from (?:print|stderr)$", Path("output").read_text(), re.MULTILINE)


@scenario
def global_soft_time_limit():
    result = project.sleep.delay()
    yield
    return outcome(result), events_of(result)


@scenario
def hard_time_limit():
    result = project.ignore_soft_limit.apply_async(soft_time_limit=3, time_limit=5, link_error=project.note_error.s())
    yield
    return outcome(result), "error link TimeLimitExceeded" in events_of(result, "error link TimeLimitExceeded")


@scenario
def lost_child():
    result = project.crash.delay()
    yield
    return outcome(result), events_of(result, "task_failure")


@scenario
def expiry():
    result = project.add.apply_async((1, 1), countdown=2, expires=1)
    yield
    return outcome(result), events_of(result, "task_revoked")


@scenario
def revocation():
    task_id = str(uuid.uuid4())
    app.control.revoke(task_id)
    app.control.revoke(None)
    result = project.add.apply_async((1, 1), task_id=task_id, countdown=3)
    yield
    return outcome(result), events_of(result, "task_revoked")


@scenario
def queues():
    routed, added = project.routed.delay(), project.add.apply_async((2, 2), queue="added")
    yield
    (served,) = wait_for(lambda: app.control.inspect(limit=1, timeout=30).active_queues()).values()
    return outcome(added), routed.state, sorted(queue["name"] for queue in served)


@scenario
def inspection():
    yield
    inspect = app.control.inspect(limit=1, timeout=30)
    (registered,) = inspect.registered().values()
    return list(inspect.ping().values()), [name for name in registered if not name.startswith("celery.")]


@scenario
def id_version():
    result = project.add.delay(0, 0)
    yield
    return uuid.UUID(result.id).version


@scenario
def unknown_task():
    result = app.send_task("missing")
    following = project.add.delay(0, 0)
    yield
    outcome(following)
    return result.state


def observe_shutdown(worker_pid):
    result = project.wait_for_shutdown.delay()
    events_of(result, "before_start")
    (child_pid,) = {pid for _, task_id, pid in read_events() if task_id == result.id}

    def reported_pids():
        (tasks,) = app.control.inspect(limit=1, timeout=30).active().values()
        return [task["worker_pid"] for task in tasks if task["id"] == result.id and task["worker_pid"]]

    names_child = wait_for(reported_pids) == [child_pid]
    os.kill(worker_pid, signal.SIGTERM)
    wait_for(lambda: any(name == "worker_shutdown" for name, _, _ in read_events()))
    events = read_events()
    return {
        "shutdown": [outcome(result), names_child],
        "worker_signals": [name for name, task_id, pid in events if pid == worker_pid and task_id is None],
        "child_signals": sorted({name for name, task_id, pid in events if pid != worker_pid and task_id is None}),
    }


def finish(run):
    try:
        next(run)
    except StopIteration as end:
        return end.value
    except Exception as error:
        return f"raised {error!r}"


if __name__ == "__main__":
    wait_for(lambda: any(name == "worker_ready" for name, _, _ in read_events()))
    runs = {name: function() for name, function in SCENARIOS.items()}
    for started_run in runs.values():
        next(started_run)
    observations = {name: finish(run) for name, run in runs.items()}
    print(json.dumps(observations | observe_shutdown(int(sys.argv[1]))))
