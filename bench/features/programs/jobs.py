"""One step, child, checkpoint, event or message of a job. A large job has SIZE of them.

DBOS polls its queues every 20 ms. Its counterpart of a step or a child is a workflow in a queue.
"""

# mypy: ignore-errors
import os

from bench.features.programs.meter import SETTINGS, SIZE, TIMEOUT, is_wanted, measurement

JOBS = {
    "30 chains of 10 steps": ("chain", 10, 30, True),
    "one chain of 10 steps": ("chain", 10, 5, False),
    "30 fan-outs of 5 steps": ("fan_out", 5, 30, True),
    f"one fan-out of {SIZE} steps": ("fan_out", SIZE, 1, False),
    "30 tasks with 5 children": ("children", 5, 30, True),
    f"one task with {SIZE} children": ("children", SIZE, 1, False),
    "one awaited child after another": ("awaited_children", 10, 4, False),
    "30 tasks with 10 checkpoints": ("checkpoints", 10, 30, True),
    f"one task with {SIZE} checkpoints": ("checkpoints", SIZE, 1, False),
    f"one task with {SIZE} events": ("events", SIZE, 1, False),
    "30 tasks with 5 messages": ("messages", 5, 30, True),
}
"""The handler, its number of units, the number of jobs, and whether these run concurrently."""


def measure_jobs(start, wait, handlers):
    for row, (name, units, count, is_concurrent) in JOBS.items():
        if is_wanted(row) and name in handlers:
            assert wait(start(handlers[name], 2)) == 2
            with measurement(row, count * units):
                handles = (start(handlers[name], units) for _ in range(count))
                assert list(map(wait, list(handles) if is_concurrent else handles)) == [units] * count


def with_taskmq():
    from bench.features.programs import shop

    def start(task, units):
        handle = task.enqueue(units)
        for number in range(units if task is shop.messages else 0):
            handle.send(f"message-{number}", 1)
        return handle

    with shop.worker(f"--concurrency {SETTINGS['slots']}"):
        measure_jobs(start, lambda handle: handle.result(timeout=TIMEOUT), vars(shop))


def with_dbos():
    from dbos import DBOS

    DBOS(config={"name": "shop", "system_database_url": os.environ["TASKMQ_URL"], "log_level": "ERROR"})
    step = DBOS.step(name="step")(lambda: 1)

    def wait(handle):
        return handle.get_result(polling_interval_sec=0.05)

    @DBOS.workflow()
    def add_one(number):
        return number + 1

    @DBOS.workflow()
    def chain(length):
        value = 0
        for _ in range(length):
            value = units.enqueue(add_one, value).get_result(polling_interval_sec=0.02)
        return value

    @DBOS.workflow()
    def fan_out(width):
        return sum(map(wait, [units.enqueue(add_one, 0) for _ in range(width)]))

    @DBOS.workflow()
    def checkpoints(length):
        return sum(step() for _ in range(length))

    DBOS.launch()
    options = {"worker_concurrency": SETTINGS["slots"], "polling_interval_sec": 0.02}
    jobs, units = (DBOS.register_queue(name, **options) for name in ("jobs", "units"))
    handlers = {"chain": chain, "awaited_children": chain, "fan_out": fan_out, "children": fan_out}
    measure_jobs(jobs.enqueue, wait, handlers | {"checkpoints": checkpoints})
    DBOS.destroy()


with_dbos() if SETTINGS["is_peer"] else with_taskmq()
