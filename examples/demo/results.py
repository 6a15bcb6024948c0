"""Read the attempts of a run, check its promises, and compare the waits of two runs."""

import json
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from examples.demo.shop import FLOOD_SIZE, LARGE_CUSTOMER, SMALL_CUSTOMERS, STEPS
from taskmq import App

SLOT_COUNT = 6
MAX_STARTS_PER_WAIT = FLOOD_SIZE // 4
"""How many tasks of the flood may start during a short wait. On a busy machine, a claimed task can start late."""


class Attempt(NamedTuple):
    """One call of a handler. ``owner`` is a customer, "alert" or "charge". Times are seconds since the flood."""

    owner: str
    step: str
    slot: int
    enqueued_at: float
    started_at: float
    ended_at: float


class Run(NamedTuple):
    """The attempts of one run, by their start."""

    has_customers: bool
    attempts: Sequence[Attempt]

    @property
    def title(self) -> str:
        return "With customers" if self.has_customers else "Without customers"

    def attempts_of(self, owner: str) -> list[Attempt]:
        return [attempt for attempt in self.attempts if attempt.owner == owner]

    def wait_of(self, owner: str) -> float:
        """Return the seconds for which an owner's first task has waited."""
        first_attempt = self.attempts_of(owner)[0]
        return first_attempt.started_at - first_attempt.enqueued_at

    def find_faults(self) -> Iterator[str]:
        """Describe each broken promise."""
        flood = self.attempts_of(LARGE_CUSTOMER)
        if len(flood) != FLOOD_SIZE:
            yield f"{len(flood)} of the flood's {FLOOD_SIZE} tasks ran"
        if len(self.attempts_of("charge")) != 3:
            yield "the payment did not have three attempts"
        for customer in SMALL_CUSTOMERS:
            attempts = self.attempts_of(customer)
            has_overlap = any(earlier.ended_at > later.started_at for earlier, later in pairwise(attempts))
            if has_overlap or tuple(attempt.step for attempt in attempts) != STEPS:
                yield f"the steps of {customer} did not run in sequence"
        for owner in ("alert", *(SMALL_CUSTOMERS if self.has_customers else ())):
            first_attempt = self.attempts_of(owner)[0]
            count = sum(first_attempt.enqueued_at < other.started_at < first_attempt.started_at for other in flood)
            if count > MAX_STARTS_PER_WAIT:
                yield f"{count} tasks of the flood started while {owner} waited"


def read_run(app: App, record_files: Iterable[Path], *, has_customers: bool) -> Run:
    """Combine the records of the workers with the tasks in the store."""
    tasks = {task.id: task for task in app.tasks()}
    origin = min(task.created_at for task in tasks.values()) / 1e6
    records = [json.loads(line) for file in record_files for line in file.read_text().splitlines()]
    slots = sorted({record[0] for record in records})
    attempts = []
    for slot, task_id, started_at, ended_at in records:
        task = tasks[task_id]
        handler = task.handler.rpartition(".")[2]
        owner, step = (task.args[0], task.args[2]) if handler == "ship" else (handler, "")
        times = (time - origin for time in (task.created_at / 1e6, started_at, ended_at))
        attempts.append(Attempt(owner, step, slots.index(slot), *times))
    return Run(has_customers, sorted(attempts, key=lambda attempt: attempt.started_at))


def compare(runs: Sequence[Run]) -> Iterator[str]:
    """Yield the lines of a table with one column for each run."""
    rows = {
        "": [run.title for run in runs],
        **{f"{name} waited": [f"{run.wait_of(name):.2f} s" for run in runs] for name in SMALL_CUSTOMERS},
        f"{LARGE_CUSTOMER}'s {FLOOD_SIZE} parcels took": [
            f"{run.attempts_of(LARGE_CUSTOMER)[-1].ended_at:.2f} s" for run in runs
        ],
        "an alert of priority 9 waited": [f"{run.wait_of('alert'):.2f} s" for run in runs],
        "a failing payment had": [f"{len(run.attempts_of('charge'))} attempts" for run in runs],
    }
    for label, cells in rows.items():
        yield f"{label:30}" + "".join(f"{cell:>20}" for cell in cells)
