"""The shape "groups" on Procrastinate, with a lock for each customer."""

# mypy: ignore-errors
import asyncio
import logging
import sys

import procrastinate
from workload import SETTINGS, aproduce, backlog, produce, record, run_processes, task_duration

logging.disable(logging.WARNING)
app = procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=SETTINGS["url"], min_size=1, max_size=4))


@app.task(name="ship")
async def ship(order, step):
    record("start", order, step)
    await asyncio.sleep(task_duration())
    record("end", order, step)


def run_worker(_number):
    record("ready")
    app.run_worker(concurrency=SETTINGS["slots"], fetch_job_polling_interval=0.1)


async def run_coroutines(number):
    async with app.open_async():
        await aproduce(number, lambda order, step: ship.configure(lock=order).defer_async(order=order, step=step))


def run_producer(number):
    if SETTINGS["is_async"]:
        asyncio.run(run_coroutines(number))
    else:
        with app.open():
            produce(number, lambda order, step: ship.configure(lock=order).defer(order=order, step=step))


if sys.argv[1] == "fill":
    with app.open():
        app.schema_manager.apply_schema()
        jobs = [ship.configure(lock=order).make_new_job(order=order, step=step) for order, step in backlog()]
        app.job_manager.batch_defer_jobs(jobs)
else:
    run_processes(run_worker, run_producer)
