"""Send a task by each route, apply one fault while they all run, and print what the project has observed as JSON.

The argument is the worker's command. The environment names the fault and the Redis server, which the worker reaches
through a relay.
"""

import json
import os
import re
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, suppress

from celery import Celery

from tests.unit.celery.faults import app as project
from tests.unit.celery.faults.app import RELEASE, TASK_NAMES, app, read_events

ROUTES = ("delay", "send_task", "beat", "canvas")
CASES = [f"{route} {mode}" for route in ROUTES for mode in TASK_NAMES]
MIN_CUT_TIME = 3.0
TRANSPORT_PROPERTIES = ("delivery_tag", "body_encoding", "delivery_mode", "delivery_info")
"""The properties that each broker's transport sets in its own way."""


class Relay:
    """A Unix socket that forwards to the Redis server, unless ``is_cut`` is set."""

    def __init__(self, path, target):
        self.is_cut = False
        self._target = target
        self._listener = socket.create_server(path, family=socket.AF_UNIX)
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        while True:
            threading.Thread(target=self._forward, args=(self._listener.accept()[0],), daemon=True).start()

    def _forward(self, client):
        with suppress(OSError), client, socket.socket(socket.AF_UNIX) as server:
            server.connect(self._target)
            while not self.is_cut:
                for source in select.select([client, server], [], [], 0.1)[0]:
                    if not (data := source.recv(65536)):
                        return
                    (server if source is client else client).sendall(data)


def wait_for(condition):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline, f"timeout: {[event[:2] for event in read_events()]}"
        time.sleep(0.05)


def values_of(case, name):
    return [value for event_case, event_name, value in read_events() if (event_case, event_name) == (case, name)]


def start_worker(stack, *options, **environment):
    count = len(values_of(None, "worker_ready"))
    command = [sys.executable, *sys.argv[1:], *options]
    worker = stack.enter_context(subprocess.Popen(command, env=os.environ | environment, stdout=sys.stderr))
    stack.callback(worker.terminate)
    wait_for(lambda: len(values_of(None, "worker_ready")) > count)
    return worker


def send_tasks():
    other_service = Celery(broker=os.environ["BROKER"], backend=os.environ["RESULTS"], set_as_current=False)
    other_service._tasks = type(app.tasks)()
    for mode, name in TASK_NAMES.items():
        app.tasks[name].delay(f"delay {mode}")
        other_service.send_task(name, [f"send_task {mode}"])
        (app.tasks[name].s(f"canvas {mode}").on_error(project.compensate.s()) | project.follow.s()).delay()


def task_id_of(case):
    return os.readlink(f"task of {case}")


def has_ended(case):
    """Return whether a case has a final state, and all that follows from it has been recorded."""
    state = app.AsyncResult(task_id_of(case)).state
    names = {name for event_case, name, _ in read_events() if event_case == case}
    is_canvas = case.startswith("canvas")
    if state == "SUCCESS":
        return "task_success" in names and (not is_canvas or "chain continued" in names)
    if state == "FAILURE":
        return "task_failure" in names and (not is_canvas or any(name.startswith("error link") for name in names))
    return state == "REVOKED" and {"task_revoked", "cleaned up"} <= names


def describe_request(request):
    """Replace the values that differ between any two runs."""
    properties = {name: value for name, value in request["properties"].items() if name not in TRANSPORT_PROPERTIES}
    # Only the Redis transport repeats ``delivery_info["redelivered"]`` as a header.
    headers = {name: value for name, value in (request["headers"] or {}).items() if name != "redelivered"}
    text = json.dumps(request | {"properties": properties, "headers": headers, "redelivered": None}, sort_keys=True)
    text = re.sub(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "ID", text.replace(request["id"], "OWN ID"))
    text = re.sub(r"\d{4}-\d\d-\d\dT[\d:.]+\+00:00", "TIME", text)
    text = re.sub(r'"expiration": "\d+"', '"expiration": "MILLISECONDS LEFT"', text)
    return json.loads(re.sub(r'"(celery|gen\d+|second)@[^"]*"', '"NODE"', text))


def observe(case):
    result = app.AsyncResult(task_id_of(case))
    events = [(name, value) for event_case, name, value in read_events() if event_case == case]
    return {
        "requests": [describe_request(start["request"]) for start in values_of(case, "start")],
        "state": [result.state, type(result.result).__name__],
        "signals": sorted(json.dumps([name, value]) for name, value in events if name.startswith("task_")),
        "effects": sorted(name for name, _ in events if not name.startswith("task_")),
    }


def main(stack):
    fault, server_path = os.environ["FAULT"], os.environ["REDIS_SOCKET"]
    relay = Relay("relay", server_path)
    is_celery = sys.argv[2] == "celery"
    url_name = "BROKER" if is_celery else "TASKMQ_URL"
    through_relay = {url_name: os.environ[url_name].replace(server_path, os.path.abspath("relay"))}
    worker = start_worker(stack, *["--beat"] * is_celery, **through_relay)
    stack.callback(RELEASE.touch)
    send_tasks()
    wait_for(lambda: all(values_of(case, "start") for case in CASES))
    if fault == "child killed":
        for case in CASES:
            os.kill(values_of(case, "start")[0]["pid"], signal.SIGKILL)
    elif fault == "revoke":
        app.control.revoke([task_id_of(case) for case in CASES], terminate=True)
    elif fault == "deployment":
        worker.terminate()
        wait_for(lambda: values_of(None, "worker_shutting_down"))
        start_worker(stack, "--concurrency", "2")
        RELEASE.touch()
    elif fault == "network cut":
        start_worker(stack, "--concurrency", "2", "--hostname" if is_celery else "--name", "second@%h")
        relay.is_cut = True
        late_cases = [] if is_celery else [case for case in CASES if case.endswith("late")]
        time.sleep(MIN_CUT_TIME)
        wait_for(lambda: all(map(has_ended, late_cases)))  # their leases expire, so the second worker runs them
        relay.is_cut = False
        wait_for(lambda: all(values_of(case, "cleaned up") for case in late_cases))
        RELEASE.touch()
    elif fault == "no fault":
        RELEASE.touch()
    wait_for(lambda: all(map(has_ended, CASES)))
    json.dump({case: observe(case) for case in CASES}, sys.stdout)


if __name__ == "__main__":
    with ExitStack() as exit_stack:
        main(exit_stack)
