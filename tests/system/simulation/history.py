"""Everything that handlers, hooks, producers and operators saw in one run. The promises read nothing else.

Times are simulated seconds since the start of the run.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from datetime import datetime
from math import inf
from typing import Any

from taskmq import TaskInfo, TaskState
from taskmq._model.ids import is_step, number_of, workflow_of
from tests.system.simulation.runtime import EPOCH, World

STORE = "the store"
"""The target of an incident that concerns all processes."""
PROMPT_START_DELAY = 0.6
"""The seconds by which a prompt start may follow its claim, because of latency and preemption."""


def seconds_of(time: int | datetime) -> float:
    """Convert a time of the store, in microseconds, or a datetime to the time of the run."""
    return time.timestamp() - EPOCH if isinstance(time, datetime) else time / 1e6 - EPOCH


@dataclass
class TaskSpec:
    """One task of the workload, and what its producer saw. ``features.py`` fills it in."""

    name: str
    seconds: float
    features: list[str] = field(default_factory=list)
    handler: str = "work"
    wrapper: str | None = None
    """The handler that creates the task, if the producer does not."""
    route: str = "enqueue"
    """The producer's call: ``enqueue``, ``start`` or ``schedule``."""
    options: dict[str, Any] = field(default_factory=lambda: {"queue": "work"})
    entry_options: dict[str, Any] = field(default_factory=dict)
    """Options for the producer's call: of the task, its parent or its workflow."""
    limit: dict[str, Any] = field(default_factory=dict)
    first_actions: list[Callable[..., Awaitable[None]]] = field(default_factory=list)
    last_actions: list[Callable[..., Awaitable[None]]] = field(default_factory=list)
    """What the handler does before and after it works for ``seconds``."""
    follow_ups: list[Callable[..., None]] = field(default_factory=list)
    """What operators do after the submission."""
    endings: set[TaskState] = field(default_factory=lambda: {TaskState.SUCCEEDED})
    """The states in which the task may end if no worker is lost."""
    submitted_at: float = inf
    acknowledged_at: float = inf
    entry_ids: list[str] = field(default_factory=list)
    """The ids that the producer's calls have returned."""

    @property
    def is_direct(self) -> bool:
        """Whether the producer enqueues the task itself."""
        return self.wrapper is None and self.route == "enqueue"

    def has(self, *features: str) -> bool:
        """Return whether the task has one of these features."""
        return any(feature in self.features for feature in features)


@dataclass
class WorkerProcess:
    name: str
    release: int
    pool: str
    slots: int
    prefetch: int | str
    started_at: float = inf
    stop_requested_at: float = inf
    ended_at: float = inf
    error: BaseException | None = None
    """The exception with which the worker has stopped."""
    tasks_left_running: list[str] = field(default_factory=list)
    """The tasks that the store listed for the worker just after its shutdown."""


@dataclass
class Attempt:
    """One call of a handler for one task."""

    spec: TaskSpec
    item: Any
    context: Any
    worker: WorkerProcess
    started_at: float
    ended_at: float = inf
    error: BaseException | None = None
    result: Any = None
    was_told_to_stop: bool = False

    @property
    def is_batched(self) -> bool:
        return self.spec.has("Batch")

    @property
    def has_succeeded(self) -> bool:
        """Whether the handler has returned a result that the worker should store."""
        return self.result is not None and not self.was_told_to_stop

    @property
    def lease_until(self) -> float:
        """The end of the lease after the last renewal that the worker has seen."""
        return seconds_of(self.context.lease_until)

    @property
    def held_until(self) -> float:
        """The time until which the handler ran, in a live process and with a valid lease."""
        return min(self.ended_at, self.worker.ended_at, self.lease_until)

    def __str__(self) -> str:
        return f"{self.spec.name} (epoch {self.context.epoch} on {self.worker.name} at {self.started_at:.3f})"


@dataclass
class Incident:
    """A fault, or a pause by an operator. ``target`` is a process's name, ``STORE``, or the paused object."""

    kind: str
    target: str
    start: float
    end: float = inf


@dataclass
class Observation:
    """A value that a handler, hook or client saw. ``subject`` is the name of a spec or the id of a task."""

    time: float
    process: str
    kind: str
    subject: str
    value: Any


class History:
    def __init__(self, world: World, lease: float, grace: float) -> None:
        self.miscounts: list[str] = []
        self._world = world
        self.lease = lease
        self.grace = grace
        self.specs: dict[str, TaskSpec] = {}
        self.workers: dict[str, WorkerProcess] = {}
        self.attempts: list[Attempt] = []
        self.generated_tasks: dict[int, Any] = {}
        """The tasks of ``generated_handlers.py``, by the seeds of their programs."""
        self.changes: list[TaskInfo] = []
        """The record of each task of ``fan_outs.py`` at each of its starts."""
        self.incidents: list[Incident] = []
        self.pauses: list[Incident] = []
        self.observations: list[Observation] = []
        self.records: dict[str, TaskInfo] = {}
        """The last record of each task that ``app.tasks()`` has returned, also if the task was deleted later."""
        self.read_records: dict[str, TaskInfo] = {}
        """The record that a worker or client has read last of each task, also if no listing has shown the task."""
        self.final_records: dict[str, list[TaskInfo]] = defaultdict(list)
        """The records of each task in a terminal state, one for each change."""
        self.stored_ids: set[str] = set()
        """The tasks of the last listing."""
        self.running_tasks: list[tuple[float, list[TaskInfo]]] = []
        """The time of each listing, and its RUNNING tasks."""
        self.listings: list[tuple[float, dict[str, TaskInfo]]] = []
        """The time of each listing, and its tasks by id."""

    @property
    def now(self) -> float:
        return self._world.now

    @property
    def escaped_errors(self) -> list[tuple[str, BaseException]]:
        """The exceptions that have ended a thread, with the thread's name."""
        return self._world.escaped_errors

    @property
    def start_count(self) -> int:
        """The number of calls of the handlers whose starts the promises check."""
        return len(self.attempts) + sum(
            len(self.observed(kind))
            for kind in ("generated run", "booking", "posting", "member began", "parcel", "paid call")
        )

    def observe(self, kind: str, subject: str, value: Any = None) -> None:
        self.observations.append(Observation(self.now, self._world.current.process.name, kind, subject, value))

    def observed(self, kind: str, subject: str | None = None) -> list[Observation]:
        return [item for item in self.observations if item.kind == kind and subject in (None, item.subject)]

    def add_listing(self, tasks: list[TaskInfo]) -> None:
        tasks = _without_abandoned_steps(tasks)
        self.stored_ids = {task.id for task in tasks}
        self.listings.append((self.now, {task.id: task for task in tasks}))
        self.running_tasks.append((self.now, [task for task in tasks if task.state is TaskState.RUNNING]))
        for task in tasks:
            previous = self.records.get(task.id)
            if previous is None or (previous.state, previous.epoch) != (task.state, task.epoch):
                self.observe("record", task.id, f"{spec_name(task)} {task.handler} {task.state} epoch {task.epoch}")
            if task.state.terminal and (previous is None or _outcome(previous) != _outcome(task)):
                self.final_records[task.id].append(task)
            self.records[task.id] = task

    def attempts_of(self, spec: TaskSpec) -> list[Attempt]:
        return [attempt for attempt in self.attempts if attempt.spec is spec]

    def records_of(self, spec: TaskSpec) -> list[TaskInfo]:
        """Return the records of the spec's own handler, without those of its parent or other steps."""
        return [task for task in self.records.values() if task.handler == spec.handler and spec_name(task) == spec.name]

    def was_retried(self, task: TaskInfo) -> bool:
        """Return whether an operator has retried or skipped the task, or one of the steps that it waits for."""
        prefixes = (task.id, task.returned.workflow) if task.returned else (task.id,)
        retried_ids = [item.subject for item in self.observed("retry")]
        nested_tasks = [other for other in self.records.values() if other.returned and other.id[:26] in prefixes]
        return any(task_id.startswith(prefixes) for task_id in retried_ids) or any(
            self.was_retried(other) for other in nested_tasks if other.id != task.id
        )

    def had_incident(self, start: float, end: float, *targets: str, kinds: tuple[str, ...] | None = None) -> bool:
        """Return whether an incident overlaps this period. Without targets, any incident counts."""
        return any(
            incident.start <= end and start <= incident.end
            for incident in self.incidents
            if (not targets or incident.target in targets) and (kinds is None or incident.kind in kinds)
        )

    def may_have_lost_leases(self, worker: WorkerProcess) -> bool:
        """Return whether a worker was killed, frozen or cut off, or could not reach the store when it stopped."""
        if self.had_incident(0, inf, worker.name, kinds=("kill", "freeze", "cut")):
            return True
        return self.had_incident(worker.stop_requested_at - 3, worker.ended_at, STORE) and worker.ended_at < inf

    def is_prompt(self, attempt: Attempt) -> bool:
        """Return whether nothing can have delayed an attempt between its claim and its start."""
        was_in_crash = any(
            entry.outcome == "lease expired" for task in self.records_of(attempt.spec) for entry in task.attempts
        )
        if attempt.is_batched or attempt.worker.prefetch not in (0, "auto") or was_in_crash:
            return False
        return not self.had_incident(attempt.started_at - 4, attempt.started_at, attempt.worker.name, STORE)


def spec_name(task: TaskInfo) -> str | None:
    """Return the name in a task's argument. A workflow's root and a step that takes a result have none."""
    return task.args[0].get("name") if task.args and isinstance(task.args[0], dict) else None


def _outcome(task: TaskInfo) -> tuple[object, ...]:
    return task.state, task.epoch, task.replays, task.result, task.finished_at


def _without_abandoned_steps(tasks: list[TaskInfo]) -> list[TaskInfo]:
    """Leave out the unstarted steps that a task has stored without beginning to wait. Maintenance deletes them."""
    workflows = {task.returned.workflow for task in tasks if task.returned is not None}
    workflows |= {workflow_of(task.id) for task in tasks if is_step(task.id) and number_of(task.id) == 0}
    return [task for task in tasks if task.epoch or not is_step(task.id) or workflow_of(task.id) in workflows]
