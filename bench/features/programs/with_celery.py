"""One task of a Celery app, on taskmq's worker or on Celery's, with two processes. SIZE tasks arrive singly."""

# mypy: ignore-errors
import os

from bench.features.programs.meter import SETTINGS, background_process, measure_arrivals, record_task

if not SETTINGS["is_peer"]:
    import taskmq.celery  # noqa: F401

from celery import Celery

app = Celery("shop", broker=os.environ["TASKMQ_URL"].partition("?")[0] if SETTINGS["is_peer"] else "taskmq://")


@app.task(name="plain")
def plain(user, sale):
    record_task()


if __name__ == "__main__":
    command = f"taskmq worker {__spec__.name}:app --log-level error --concurrency 2"
    if SETTINGS["is_peer"]:
        command = f"celery -q -A {__spec__.name} worker -l error -c 2 --without-mingle --without-gossip"
    with background_process(command, C_FORCE_ROOT="1", PYTHONWARNINGS="ignore"):
        measure_arrivals("Celery", plain.delay)
        measure_arrivals("Celery, 55 KB", plain.delay, 700)
