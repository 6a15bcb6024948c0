"""The app that the workers of incidents.py run. Each incident copies this file into its own folder."""

import itertools
import os
import signal
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from taskmq import App, QueueConfig, current
from taskmq._app.inbox.table import InboxTable

FOLDER = Path(os.environ["INCIDENT_FOLDER"])

app = App(queues={name: QueueConfig(max_running=3) for name in os.environ.get("INCIDENT_LIMITED", "").split()})


def record(*values: object) -> None:
    with (FOLDER / "events").open("a") as events:
        events.write(" ".join(map(str, values)) + "\n")


@app.task(name="hold")
def hold(label: str) -> None:
    record("start", label, current().attempt)
    while not (FOLDER / "release").exists():
        time.sleep(0.05)


@app.task(name="convert")
def convert(label: str, seconds: float) -> None:
    record("start", label, current().attempt)
    time.sleep(seconds)
    if label == "broken":
        os.kill(os.getpid(), signal.SIGKILL)


@app.task(name="repeat")
def repeat(text: str, count: int) -> str:
    return text * count


@app.task(name="publish", queue="pages")
def publish(label: str) -> None:
    record("published", label)


@app.task(name="ingest")
def ingest(number: int) -> Any:
    """Wait for a child, and then return a step."""
    task = current()
    task.result(task.spawn("child", publish.message(f"child-{number}")))
    return publish.step(f"step-{number}")


@app.batch(name="repeat_all", size=100, wait=1)
def repeat_all(counts: list[int]) -> list[str]:
    return ["x" * count for count in counts]


@app.task(name="edit", ordered_by=lambda document, **_: document)
def edit(document: int, version: int, is_doomed: int) -> None:
    record("edit", document, version, is_doomed, current().task_id, current().epoch)


def die_at_deletion(number: int) -> None:
    """Die just before or after deleting this many batches of rows, whose tasks are then enqueued."""
    delete, counter = InboxTable.delete, itertools.count(1)

    def delete_or_die(table: InboxTable, row_ids: Sequence[int]) -> None:
        is_fatal = bool(row_ids) and next(counter) == number
        if not is_fatal or number % 2:
            delete(table, row_ids)
        if is_fatal:
            record("death")
            os.kill(os.getpid(), signal.SIGKILL)

    InboxTable.delete = delete_or_die  # type: ignore[method-assign, assignment]


if fatal_deletion := os.environ.get("INCIDENT_FATAL_DELETION"):
    die_at_deletion(int(fatal_deletion))


def tick(name: str) -> None:
    record("tick", name)


if os.environ.get("INCIDENT_SCHEDULES"):
    app.every("1s", name="declared", args=("declared",))(app.task(name="tick")(tick))
    app.schedule("created", app.handlers["tick"].message("created"), every="1s")
