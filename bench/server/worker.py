"""Measure one remote worker process with 100 slots and a handler that does nothing."""

import threading
import time

from bench.server.served import Served
from bench.support.common import BODY, Median, fill, report
from bench.support.cpu import Load, Rate
from taskmq._model.ids import new_id
from taskmq._model.message import Message
from taskmq.client import Execution, Worker

CAPACITY, ROUNDS = 100, 3


def rate(at: Served, tasks: int) -> None:
    """Report the tasks per second, from the first handler's start to the last one's."""
    with at.client() as api:
        queue_id = next(iter(api.list_queues(name="initial"))).queue_id
        store = at.stores.of(at.environment)

        def once() -> float:
            fill(store, tasks, lambda i: Message(id=new_id(), queue=queue_id, handler="idle", version="v1", body=BODY))
            times: list[float] = []
            is_finished = threading.Event()

            def idle(_: Execution) -> None:
                times.append(time.perf_counter())
                if len(times) == tasks:
                    is_finished.set()

            worker = Worker(api, ["initial"], CAPACITY, handlers={"idle": idle})
            worker.start()
            load = Load()
            assert is_finished.wait(120)
            cpu_time = load.rate_of(tasks).cpu_time
            worker.drain(10)
            worker.stop()
            task_rate = (tasks - 1) / (times[-1] - times[0])
            return Rate(task_rate, cpu_time * task_rate)

        report("tasks completed by one worker process with 100 slots", at.name, Median([once() for _ in range(ROUNDS)]))
