"""Why does this task not run now? Each rule that a claim asks, in words, and what would change it.

One list for everybody: ``reasons`` goes through the rules in the order in which a task meets them and says of each how
it stands. ``why`` is the first that holds the task back, a server's API gives all that do, a dashboard shows the rest.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from taskmq._diagnostics.blockers import WorkflowView, describe_deadlock, find_deadlock, partition_holder
from taskmq._utils.ids import number_of
from taskmq._utils.text import counted
from taskmq._utils.validation import covers
from taskmq._workflows.runtime import IN_DEADLOCK, waits_for
from taskmq.errors import ConfigError
from taskmq.policy import key_rate
from taskmq.policy.order import Key, sort_key
from taskmq.policy.quota import Allowance
from taskmq.queue import Rate
from taskmq.state import UNKNOWN, TaskInfo, TaskState
from taskmq.transport.base import Line, PartitionInfo, QueueStats, Store, WorkerInfo

MAX_NESTING = 20
"""Levels of returned steps that one explanation follows."""


class Reason(NamedTuple):
    """How one rule stands for a task.

    ``about``    what it asks: ``state`` ``due`` ``queue`` ``partition`` ``handler`` ``limit`` ``workers``
                 ``application`` or ``turn``
    ``text``     how that stands, in words
    ``rule``     the name of the rule that holds the task back; None: this one lets it go
    ``until``    when it will let it go, if that is known, in microseconds
    ``running``  how many tasks the rule counts
    """

    about: str
    text: str
    rule: str | None = None
    until: int | None = None
    running: int = 0


def why(store: Store, task: TaskInfo) -> str:
    """One sentence about a task as it stands: how it ended, who runs it, or what it waits for."""
    return next(reason.text for reason in _reasons(store, task) if reason.rule is not None)


def reasons(store: Store, task: TaskInfo) -> list[Reason]:
    """Each rule that decides when this task runs, in the order in which it meets them.

    Of a task that has ended, runs, or waits for steps of its workflow, this is the only one.
    """
    return list(_reasons(store, task))


def standing(queue: QueueStats, workers: Sequence[WorkerInfo]) -> str:
    """One sentence about a queue: what holds it back, or how busy its workers are."""
    for reason in (_open(queue), *_room(queue)):
        if reason.rule is not None:
            return reason.text
    if not queue.ready:
        return "nothing is ready in it"
    mine = [worker for worker in workers if covers(worker.queues, queue.name)]
    if not mine:
        return f"no worker subscribes to queue {queue.name}"
    free = sum(max(0, worker.concurrency - worker.running) for worker in mine)
    if not free:
        return f"all slots of its workers are busy: {sum(worker.concurrency for worker in mine)}"
    return f"free slots of its workers: {free}"


def _reasons(store: Store, task: TaskInfo) -> Iterator[Reason]:
    if task.state.terminal:
        yield Reason("state", _ended(task), "ended")
        return
    if task.state is TaskState.RUNNING:
        yield Reason("state", _runs(task), "runs", task.lease_until)
        return
    if task.state is TaskState.WAITING:
        yield Reason("state", _waits(store, task), "steps")
        return
    due = _time(task.available_at)
    if task.state is TaskState.SCHEDULED:
        yield Reason("due", f"it is not due before {due}", "not_due", task.available_at)
    elif task.state is TaskState.QUEUED:
        yield Reason("due", f"it is due since {due}")
    (queue,) = store.stats([task.queue])
    yield _open(queue)
    partition = next(iter(store.partitions(task.queue, [task.partition])), None) if task.partition else None
    yield from _stopped(store, task, partition)
    workers = [worker for worker in store.workers() if covers(worker.queues, task.queue)]
    if workers:
        yield _known(task, workers)
    if task.state is TaskState.RETRYING:
        yield Reason("due", _retried(task), "not_due", task.available_at)
    yield from _limited(store, task)
    if partition is not None and partition.max_running is not None:
        yield _full_partition(partition)
    yield from _room(queue)
    yield from _quota(store)
    if not workers:
        yield Reason("workers", f"no worker subscribes to its queue {task.queue}", "no_worker")
    elif task.misfit is not None and task.misfit.epoch == task.epoch:
        yield Reason("workers", _misfit(task), "arguments", task.misfit.until)
    if partition is not None and (first := _first(store, task, partition, queue.config.aging_us)) is not None:
        text = f"it stands behind task {first} in its ordered partition {partition.code}: ask why of that one"
        yield Reason("turn", text, "behind")
    yield Reason("turn", _turn(task, queue, partition, workers), "turn")


def _waits(store: Store, task: TaskInfo) -> str:
    text = waits_for(store, task)
    return text if text.startswith(IN_DEADLOCK) else text + _active_step(store, task)


def _active_step(store: Store, task: TaskInfo) -> str:
    """Say why one of the steps that a task waits for has not finished, following the steps that steps have returned."""
    step = task
    for _ in range(MAX_NESTING):
        if step.state is not TaskState.WAITING or step.returned is None:
            break
        active = next(WorkflowView(store, step.returned.workflow).active_steps(), None)
        if active is None:
            break
        step = active
    if step is task:
        return ""
    reason = waits_for(store, step) if step.state is TaskState.WAITING else why(store, step)
    return f"; step {number_of(step.id)}, {step.handler} ({step.id}): {reason}"


def _holder(store: Store, partition: PartitionInfo) -> str:
    """Name the task that blocks a partition while it waits for steps, and its deadlock if it is in one."""
    holder = partition_holder(store, partition.queue, partition.code)
    if holder is None:
        return ""
    cycle = find_deadlock(store, holder)
    return f", in a deadlock: {describe_deadlock(cycle)}" if cycle else f": ask why of task {holder.id}"


def _ended(task: TaskInfo) -> str:
    reason = f" ({task.reason})" if task.reason else ""
    error = f": {task.error}" if task.error else ""
    return f"it ended {task.state} at {_time(task.finished_at)}{reason}{error}"


def _runs(task: TaskInfo) -> str:
    asked = ", and is asked to stop" if task.cancel_requested else ""
    lost = f"if that worker is not heard of by {_time(task.lease_until)}, its lease ends and another one may start it"
    return f"it runs on worker {task.worker}{asked}; {lost}"


def _open(queue: QueueStats) -> Reason:
    if queue.config.paused:
        return Reason("queue", f"its queue {queue.name} is paused: taskmq queue resume {queue.name}", "paused")
    return Reason("queue", f"its queue {queue.name} is not paused")


def _room(queue: QueueStats) -> Iterator[Reason]:
    """Whether as many tasks of the queue as may run at once, or start in a while, do so."""
    most, rate = queue.config.max_running, queue.config.rate
    if most is not None and queue.running >= most:
        text = f"its queue {queue.name} runs {counted(queue.running, 'task')}, as many as it may (max_running={most})"
        yield Reason("queue", text, "max_running", running=queue.running)
    elif most is not None:
        yield Reason(
            "queue", f"its queue {queue.name} runs {queue.running} of {counted(most, 'task')}", running=queue.running
        )
    if isinstance(rate, Rate) and queue.next_start_at is not None:
        text = (
            f"its queue {queue.name} has started as many tasks as its rate allows, {rate}; "
            f"the next one may start at {_time(queue.next_start_at)}"
        )
        yield Reason("queue", text, "start_rate", queue.next_start_at)
    elif isinstance(rate, Rate):
        yield Reason("queue", f"its queue {queue.name} may start another task by its rate, {rate}")


def _quota(store: Store) -> Iterator[Reason]:
    """Whether the application of a server's environment has as many tasks running, or started, as it may."""
    if not hasattr(store, "allowances"):
        return
    starts: Allowance
    try:
        _, starts = store.allowances()
    except ConfigError:  # no server has tables in this database
        return
    running, opens_at = starts.current, starts.opens_at(store.now())
    if starts.most is not None and running >= starts.most:
        text = f"its application runs {counted(running, 'task')}, as many as it may: "
        text += f"its quota is max_running={starts.most}"
        yield Reason("application", text, "application_max_running", running=running)
    elif starts.most is not None:
        yield Reason(
            "application", f"its application runs {running} of {counted(starts.most, 'task')}", running=running
        )
    if opens_at is not None:
        text = (
            f"its application has started as many tasks as its quota allows, {starts.rate}; the next one may start at "
            f"{_time(opens_at)}"
        )
        yield Reason("application", text, "application_start_rate", opens_at)


def _stopped(store: Store, task: TaskInfo, partition: PartitionInfo | None) -> Iterator[Reason]:
    """Whether its partition does not go on at all."""
    if partition is None:
        text = "it has no partition" if task.partition is None else f"nothing stops its partition {task.partition}"
        yield Reason("partition", text)
        return
    what = f"its partition {partition.code}"
    held = partition.paused or partition.held_by is not None
    if partition.paused:
        text = f"{what} is paused by an operator: taskmq partition resume {task.queue} '{partition.code}'"
        yield Reason("partition", text, "partition_paused")
    elif partition.held_by is not None:
        text = f"{what} is held by the dead task {partition.held_by}: release it, skip it or replay that task"
        yield Reason("partition", text, "partition_held")
    if partition.blocked_until is not None and partition.blocked_until >= UNKNOWN:
        text = f"{what} waits for the steps that its first task has returned{_holder(store, partition)}"
        yield Reason("partition", text, "partition_blocked", partition.blocked_until)
    elif partition.blocked_until is not None:
        text = f"{what} is blocked until {_time(partition.blocked_until)} by a retry or defer"
        yield Reason("partition", text, "partition_blocked", partition.blocked_until)
    if not held and partition.ordered and partition.running:
        text = f"{what} is ordered and held by worker {partition.worker}, with {partition.running} of its tasks"
        yield Reason("partition", text, "partition_busy", running=partition.running)
    elif not held and partition.blocked_until is None:
        yield Reason("partition", f"nothing stops {what}")


def _known(task: TaskInfo, workers: Sequence[WorkerInfo]) -> Reason:
    """Whether one of the workers of its queue can run it, whatever became of it before."""
    if any(not worker.handlers or task.handler in worker.handlers for worker in workers):
        return Reason("handler", f"a worker of its queue knows the handler {task.handler}")
    names = ", ".join(worker.id for worker in workers)
    text = f"no worker of its queue knows the handler {task.handler}: {names}{_namesakes(task.handler, workers)}"
    return Reason("handler", text, "handler_unknown")


def _retried(task: TaskInfo) -> str:
    if not task.attempts or task.attempts[-1].attempt != task.attempt or task.attempts[-1].epoch != task.epoch:
        return f"its handler asked to be run later; it is next at {_time(task.available_at)}"
    return f"its attempt {task.attempt} failed; it is tried again at {_time(task.available_at)}"


def _limited(store: Store, task: TaskInfo) -> Iterator[Reason]:
    """Whether as many tasks as may run at once, or start in a while, have its limit's key."""
    if task.limit is None:
        return
    key, most, rate = task.limit.key, task.limit.n, task.limit.pace
    info = next(iter(store.limits([key])), None)
    running, parked = (0, 0) if info is None else (info.running, info.parked)
    full = most is not None and running >= most
    if full:
        text = (
            f"its limit {key} is reached: {counted(running, 'task with this key runs', 'tasks with this key run')} "
            f"and it lets {most} run at once; {counted(parked, 'is parked', 'are parked')} until one of them ends"
        )
        yield Reason("limit", text, "resource_key", running=running)
    opens_at = (
        None
        if info is None or rate is None
        else key_rate.opens_at(rate, info.booked_until or 0, store.now(), info.windows)
    )
    if opens_at is not None:
        text = (
            f"its limit {key} has let as many tasks start as its rate allows, {rate}; the next one may start at "
            f"{_time(opens_at)}, and {counted(parked, 'is parked', 'are parked')} until then"
        )
        yield Reason("limit", text, "resource_rate", opens_at)
    elif task.parked and not full:
        terms = rate if most is None else f"n={most}"
        text = f"it was parked because its limit {key} ({terms}) was reached; a slot is free, it returns in its turn"
        yield Reason("limit", text, "parked")
    elif not full:
        text = f"its limit {key} has room: {counted(running, 'task with this key runs', 'tasks with this key run')}"
        yield Reason("limit", text, running=running)


def _full_partition(partition: PartitionInfo) -> Reason:
    what, most = f"its partition {partition.code} runs", partition.max_running
    if most is not None and partition.running >= most:
        text = f"{what} {counted(partition.running, 'task')}, as many as it may (max_running={most})"
        return Reason("partition", text, "partition_full", running=partition.running)
    return Reason("partition", f"{what} {partition.running} of {counted(most or 0, 'task')}", running=partition.running)


def _misfit(task: TaskInfo) -> str:
    assert task.misfit is not None
    return (
        f"worker {task.misfit.worker} cannot call {task.handler} with its arguments; it waits for one that can "
        f"until {_time(task.misfit.until)}, and is dead then: {task.misfit.error}"
    )


def _first(store: Store, task: TaskInfo, partition: PartitionInfo, aging_us: int) -> str | None:
    """The task that is before this one in its ordered partition, and waits like it."""
    if not partition.ordered or partition.head in (None, task.id):
        return None
    if partition.running or partition.held_by is not None:
        waiting = store.line(Line(queue=task.queue, state=TaskState.QUEUED, partition=partition.code, limit=1)).tasks
    else:
        waiting = [head for head in store.get([partition.head or ""]) if head is not None]
    return next((first.id for first in waiting if _key(first, aging_us) < _key(task, aging_us)), None)


def _key(task: TaskInfo, aging_us: int) -> Key:
    """Its place in line, which a retry does not change, though its ``available_at`` does."""
    return sort_key(aging_us, task.priority, task.dispatch_at + task.priority * aging_us, task.seq)


def _turn(task: TaskInfo, queue: QueueStats, partition: PartitionInfo | None, workers: Sequence[WorkerInfo]) -> str:
    """Nothing holds it; it waits for its turn."""
    above = sum(count for priority, count in queue.by_priority.items() if priority > task.priority)
    same = queue.by_priority.get(task.priority, 0)
    busy, slots = sum(worker.running for worker in workers), sum(worker.concurrency for worker in workers)
    beside = ""
    if partition is not None and partition.waiting > 1:
        beside = f"; {counted(partition.waiting - 1, 'other waits', 'others wait')} in its partition {partition.code}"
    return (
        f"it waits for its turn: queue {task.queue} has {counted(above, 'ready task')} of higher priority "
        f"and {counted(max(0, same - 1), 'other')} of the same; "
        f"{counted(len(workers), 'worker subscribes', 'workers subscribe')}, "
        f"with {busy:,} of {counted(slots, 'slot')} busy at the last report{beside}"
    )


def _namesakes(handler: str, workers: Sequence[WorkerInfo]) -> str:
    """The same function's name in other modules: a module may have been run, or imported, under two names."""
    function = handler.rpartition(".")[2]
    known = sorted({name for worker in workers for name in worker.handlers if name.rpartition(".")[2] == function})
    return f"; known is {', '.join(known)}: one module under two names?" if known else ""


def _time(us: int | None) -> str:
    when = TaskInfo.when(us)
    return "?" if when is None else when.isoformat(timespec="milliseconds").replace("+00:00", "Z")
