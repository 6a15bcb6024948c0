"""Run an application in a separate process that submits and completes tasks as fast as it can.

The process has a low priority, because in production the clients run on other machines.

python -m bench.tenants.flood URL TOKEN    until its input ends; then it prints how many tasks it has done a second
"""

import os
import subprocess
import sys
import threading
import time
from types import TracebackType

from bench.server.served import Served
from bench.support.common import ARGUMENT
from taskmq._model.ids import new_id
from taskmq._protocol.credentials import Credentials
from taskmq.client import Client, Execution, Worker
from taskmq.errors import TaskMQError

PRODUCERS, BATCH, SLOTS, AHEAD = 2, 100, 100, 5000
"""``AHEAD`` is the maximum number of waiting tasks. More would only make the database larger."""


class Flood:
    """After the flood has ended, ``rate`` holds its tasks per second."""

    def __init__(self, at: Served, application: str) -> None:
        self.rate = 0.0
        self._command = [sys.executable, "-m", "bench.tenants.flood", at.url, at.new_token(application)]

    def __enter__(self) -> Flood:
        self._process = subprocess.Popen(self._command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert self._process.stdout is not None
        assert self._process.stdout.readline() == "begun\n"
        return self

    def __exit__(self, *_: type[BaseException] | TracebackType | BaseException | None) -> None:
        self.rate = float(self._process.communicate(timeout=60)[0])


def main(url: str, token: str) -> None:
    """Flood the server, and print the rate."""
    os.nice(10)
    is_finished, done, submitted = threading.Event(), [0], [0]
    with Client(url, Credentials(token=token), timeout=60) as api:

        def produce() -> None:
            while not is_finished.is_set():
                if submitted[0] - done[0] > AHEAD:
                    time.sleep(0.01)
                    continue
                items = [
                    {"queue": "initial", "handler": "flood", "payload": ARGUMENT, "key": new_id()} for _ in range(BATCH)
                ]
                submitted[0] += sum(not isinstance(result, TaskMQError) for result in api.submit_tasks(items))

        def work(_: Execution) -> None:
            done[0] += 1

        worker = Worker(api, ["initial"], SLOTS, handlers={"flood": work})
        worker.start()
        producers = [threading.Thread(target=produce) for _ in range(PRODUCERS)]
        for producer in producers:
            producer.start()
        while done[0] < BATCH:
            time.sleep(0.01)
        before, began = done[0], time.perf_counter()
        print("begun", flush=True)
        sys.stdin.read()
        print((done[0] - before) / (time.perf_counter() - began), flush=True)
        is_finished.set()
        for producer in producers:
            producer.join()
        worker.stop()


if __name__ == "__main__":
    main(*sys.argv[1:])
