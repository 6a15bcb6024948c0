"""How schedules are read from a store, decided and written back.

The rules are those of ``policy/schedule.py``. Whoever changes a schedule reads it, works out what it is to be, and
writes that with the revision that it has read; if somebody was faster, it begins again.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import lru_cache, partial
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from taskmq._diagnostics import schedule_health as health
from taskmq._utils import envelope
from taskmq._utils.durations import as_datetime
from taskmq._utils.ids import new_id
from taskmq.errors import InvalidArgument, QueueFull, TaskMQError, TransportUnavailable
from taskmq.message import Message
from taskmq.policy import schedule as policy
from taskmq.policy.schedule import Decision, Definition, State, Version
from taskmq.state import TaskInfo
from taskmq.transport import batching
from taskmq.transport.base import Store, WorkerInfo
from taskmq.transport.scheduling import LookForDue, ScheduleRow, WriteSchedule, scheduling

log = logging.getLogger("taskmq.schedule")

BATCH = 500
"""Schedules that are decided in one transaction."""
TRIES = 50
"""How often a change is tried again that others come before."""
AGAIN = 1_000_000
"""Microseconds until a tick is tried again whose queue was full."""
_HORIZON = policy.HOUR + policy.MINUTE

_encode = msgspec.json.Encoder().encode
_decode_versions = msgspec.json.Decoder(tuple[Version, ...]).decode
_decode_state = msgspec.json.Decoder(State).decode


# ── in the store ─────────────────────────────────────────────────────────────────────────────────────────────────────


class Stored(NamedTuple):
    """A schedule and the row that it was read from."""

    row: ScheduleRow
    schedule: policy.Schedule


def read(row: ScheduleRow) -> Stored:
    """The schedule of a row; raises InvalidArgument for a damaged one."""
    try:
        return Stored(row, policy.Schedule(row.name, _decode_versions(row.versions), _read_state(row.state)))
    except (msgspec.DecodeError, ValueError) as error:
        text = f"schedule {row.name} is damaged ({error}) and does not run: delete it and make it again"
        raise InvalidArgument(text) from error


def _read_state(text: str) -> State:
    history, brace, rest = text.partition("{")
    return replace(_decode_state(brace + rest), history=history)


def _state_text(state: State) -> str:
    """The history goes first: PyMySQL's way through a text is a hundred times as long from the first quote on."""
    return state.history + _encode(replace(state, history="")).decode()


def read_all(store: Store, names: Sequence[str] = ()) -> list[Stored]:
    """The schedules of these names, or all, ordered by name; what is damaged is left out."""
    return [stored for row in scheduling(store).schedules(names) if (stored := _read_or_tell(row)) is not None]


def _read_or_tell(row: ScheduleRow) -> Stored | None:
    try:
        return read(row)
    except InvalidArgument as error:
        log.error("%s", error)
        return None


def declared_by(workers: Iterable[WorkerInfo]) -> dict[str, set[str]]:
    """Return the digests of the versions that these workers declare, by schedule name."""
    found: dict[str, set[str]] = {}
    for worker in workers:
        for name, digest in worker.schedules.items():
            found.setdefault(name, set()).add(digest)
    return found


def writing(
    seen: Stored | None, name: str, schedule: policy.Schedule | None, due_at: int | None, messages: Sequence[Message]
) -> WriteSchedule:
    """``schedule`` instead of what was seen."""
    revision, queue = (None, "") if seen is None else (seen.row.revision, seen.row.queue)
    if schedule is None:
        return WriteSchedule(name=name, seen=revision, queue=queue, row=None)
    same = seen is not None and schedule.versions is seen.schedule.versions
    row = ScheduleRow(
        name=name,
        queue=schedule.queue,
        revision=random.getrandbits(53),
        due_at=due_at,
        versions="" if same else _encode(schedule.versions).decode(),
        state=_state_text(schedule.state),
    )
    return WriteSchedule(name=name, seen=revision, queue=queue, row=row, messages=messages)


Change = Callable[[policy.Schedule | None, int], policy.Schedule | None]
"""What a schedule is to be, given what it is and the time; None: as it is."""


def change(store: Store, name: str, wanted: Change) -> policy.Schedule | None:
    """Change a schedule, whoever else does; the next who looks at it works out its next tick. What it is now.

    Raises InvalidArgument for a damaged one.
    """
    keeper = scheduling(store)
    for _ in range(TRIES):
        stored = next(map(read, keeper.schedules([name])), None)
        now = store.now()
        schedule = None if stored is None else stored.schedule
        changed = wanted(schedule, now)
        if changed is None:
            return schedule
        if keeper.write_schedules([writing(stored, name, changed, now, ())]) == [True]:
            return changed
    raise TransportUnavailable(f"schedule {name} is changed by others all the time; nothing was stored, try again")


def delete(store: Store, name: str, check: Callable[[ScheduleRow], None] | None = None) -> bool:
    """Forget a schedule; False if there is none. ``check`` may raise what forbids it."""
    keeper = scheduling(store)
    while rows := keeper.schedules([name]):
        if check is not None:
            check(rows[0])
        gone = WriteSchedule(name=name, seen=rows[0].revision, queue=rows[0].queue, row=None)
        if keeper.write_schedules([gone]) == [True]:
            return True
    return False


def declare(store: Store, definitions: Mapping[str, Definition]) -> None:
    """Add what a worker declares, where it is new. Its row must be written before: only what is declared runs."""
    rows = {row.name: row for row in scheduling(store).schedules(list(definitions))}
    workers, began = store.workers(), store.now()
    declared = declared_by(workers)
    for name, definition in definitions.items():
        wanted = partial(_declare, name, definition, declared.get(name, set()))
        try:
            known = read(rows[name]).schedule if name in rows else None
            if wanted(known, began) is not None:
                known = change(store, name, wanted)
            if known is not None:
                _warn_about_declaration(known, workers)
        except InvalidArgument as error:  # this one is damaged: the others run
            log.error("%s", error)


def _warn_about_declaration(schedule: policy.Schedule, workers: Sequence[WorkerInfo]) -> None:
    if schedule.state.moved is not None:
        log.warning("schedule %s stays paused in this store because it was moved to another one", schedule.name)
    elif (conflict := health.find_conflict(schedule, workers)) is not None:
        _log_once(logging.WARNING, f"schedule {schedule.name}: {conflict}; {health.CONFLICT_FIX}")


def mark_created_on_import(store: Store, names: Collection[str]) -> None:
    """Record that a worker's code calls ``app.schedule`` for these names, so that doctor notices a removed call."""

    def marked(schedule: policy.Schedule | None, now: int) -> policy.Schedule | None:
        if schedule is None or schedule.state.created_on_import:
            return None
        return schedule._replace(state=replace(schedule.state, created_on_import=True))

    for stored in read_all(store, list(names)) if names else ():
        if not stored.schedule.state.created_on_import:
            change(store, stored.row.name, marked)


def _declare(
    name: str, definition: Definition, declared: Collection[str], schedule: policy.Schedule | None, now: int
) -> policy.Schedule | None:
    if schedule is not None and not schedule.state.declared:
        log.error("schedule %s was made by hand, so the code's is not used: delete it, or rename one", name)
        return None
    return policy.declare(schedule, name, definition, now, declared)


# ── deciding ─────────────────────────────────────────────────────────────────────────────────────────────────────────


class Looked(NamedTuple):
    """What a look at due schedules came to.

    ``more``: there may be further ones. ``fired``: so many tasks were published. ``pause``: microseconds until the next
    one falls due; None: none will.
    """

    more: bool
    fired: int
    pause: int | None


def decide_due(store: Store, late: int = 0) -> Looked:
    """Decide the ticks of schedules that are due since ``late`` microseconds, one batch, and publish their tasks."""
    keeper = scheduling(store)
    due = keeper.due_schedules(LookForDue(late=late, horizon=_HORIZON, limit=BATCH))
    writes = _decided(store, due.rows, due.now) if due.rows else []
    fired = _write_each(store, writes, due.now) if writes else 0
    more = len(due.rows) >= BATCH and bool(writes)
    return Looked(more, fired, None if due.next_at is None else due.next_at - due.now)


def _decided(
    store: Store, rows: Iterable[ScheduleRow], now: int, room: int = policy.MOST
) -> list[tuple[Stored | None, WriteSchedule]]:
    found = [(row, _read_or_tell(row)) for row in rows]
    readable = [stored for _, stored in found if stored is not None]
    unfinished = health.unfinished_tasks(store, filter(_may_overlap, (stored.schedule for stored in readable)))
    workers = store.workers() if unfinished or any(stored.schedule.state.declared for stored in readable) else []
    declared = declared_by(workers)
    writes: list[tuple[Stored | None, WriteSchedule]] = []
    for row, stored in found:
        if stored is None:  # not each second again
            later = replace(row, due_at=now + policy.HOUR, revision=random.getrandbits(53))
            writes.append((None, WriteSchedule(name=row.name, seen=row.revision, queue=row.queue, row=later)))
            continue
        size = max(len(version.definition.task.body) for version in stored.schedule.versions)
        fitting = max(1, min(room, batching.max_batch_bytes(store) // max(1, size)))
        try:
            decided = _decide(stored.schedule, now, declared.get(row.name, ()), unfinished, workers, fitting)
        except InvalidArgument as error:  # not written, so it stays due for a machine that knows its zone
            _log_once(logging.ERROR, f"schedule {row.name} does not run on this machine: {error}")
            continue
        writes.append((stored, writing(stored, row.name, decided.schedule, decided.due_at, decided.messages)))
    return writes


def _decide(
    schedule: policy.Schedule,
    now: int,
    declared: Collection[str],
    unfinished: Mapping[str, TaskInfo],
    workers: Sequence[WorkerInfo],
    room: int,
) -> policy.Decided:
    """Decide the due ticks of one schedule, and log whatever keeps it from running."""
    version = schedule.in_force(declared)
    if version is None or schedule.state.paused:
        return policy.decide(schedule, now, declared, (), new_id, room)
    if len(declared) > 1:
        _warn_about_declaration(schedule, workers)
    blocking = {task for task in schedule.state.tasks if task in unfinished}
    for task in health.abandoned_tasks(schedule, version, unfinished, workers):
        blocking.discard(task.id)
        if task.partition == policy.partition_code(schedule.name, schedule.state.generation):
            schedule = schedule._replace(state=replace(schedule.state, generation=schedule.state.generation + 1))
        _log_once(
            logging.WARNING,
            f"schedule {schedule.name} no longer waits for task {task.id} of an earlier version, because no live "
            f"worker can run {task.handler} in queue {task.queue}; start one, or run `taskmq task cancel {task.id}`",
        )
    decided = policy.decide(schedule, now, declared, blocking, new_id, room)
    if decided.schedule is None or not blocking:
        return decided
    block = health.find_block(decided.schedule, version, unfinished, workers, now)
    state = decided.schedule.state
    if block is None or not block.long or (state.warned_at is not None and now - state.warned_at < policy.HOUR):
        return decided
    log.warning("schedule %s is blocked: %s; %s", schedule.name, block.text, block.fix)
    return decided._replace(schedule=decided.schedule._replace(state=replace(state, warned_at=now)))


@lru_cache(maxsize=1024)
def _log_once(level: int, text: str) -> None:
    log.log(level, "%s", text)


def _may_overlap(schedule: policy.Schedule) -> bool:
    """Return whether an unfinished task can make this schedule skip a tick."""
    return schedule.versions[-1].definition.overlap != "allow" or len(schedule.versions) > 1


def _write_each(store: Store, writes: Sequence[tuple[Stored | None, WriteSchedule]], now: int) -> int:
    """All in one go, or half by half where they are too many tasks for that or a queue is full. How many fired."""
    half = len(writes) // 2
    if not half or batching.fits(store, [message for _, write in writes for message in write.messages]):
        try:
            done = scheduling(store).write_schedules([write for _, write in writes])
            return sum(len(write.messages) for (_, write), fresh in zip(writes, done, strict=True) if fresh)
        except QueueFull as full:
            if not half:
                ((stored, write),) = writes
                assert stored is not None
                return _write_what_fits(store, stored, len(write.messages), now, full)
    return _write_each(store, writes[:half], now) + _write_each(store, writes[half:], now)


def _write_what_fits(store: Store, stored: Stored, count: int, now: int, full: QueueFull) -> int:
    """The oldest of a schedule's ``count`` ticks; those that its queue has no room for stay undecided for a second."""
    schedule, keeper = stored.schedule, scheduling(store)
    if schedule.state.refused_at is None:
        log.warning("schedule %s: its tick waits, and is tried each second: %s", schedule.name, full)
        schedule = schedule._replace(state=replace(schedule.state, refused_at=now))
    while count := count // 2:
        ((_, write),) = _decided(store, [stored.row], now, count)
        try:
            return len(write.messages) if keeper.write_schedules([write]) == [True] else 0
        except QueueFull:
            pass
    keeper.write_schedules([writing(stored, schedule.name, schedule, now + AGAIN, ())])
    return 0


def made_by_hand(name: str, version: Version, now: int, at: int | None = None, generation: int = 0) -> Message:
    """A task of it for now, or for the past tick ``at``, of which there is one; raises InvalidArgument."""
    if at is None:
        return policy.message(name, version, now, now, now, new_id(), generation)
    if at > now:
        when = as_datetime(at, version.definition.zone).isoformat()
        raise InvalidArgument(f"at {when} is in the future: the schedule sees to that by itself")
    key = f"schedule:{name}:{at}"
    return replace(policy.message(name, version, at, now, now, new_id(), generation), key=key, content=key)


def task_of(schedule: policy.Schedule, tick: int) -> str | None:
    """The task that was made for this tick, as far as the history goes back."""
    return next((one.task for one in schedule.state.decisions if one.tick == tick and one.task is not None), None)


def note_run(store: Store, message: Message) -> None:
    """Add a task that was made by hand to the history of its schedule, if that is still there.

    The task is published whatever becomes of this, so a failure is only logged.
    """
    tick = envelope.decode(message.body).tick
    assert tick is not None

    def wanted(schedule: policy.Schedule | None, now: int) -> policy.Schedule | None:
        fired = Decision("fired", tick.at, now, tick.version, task=message.id, by_hand=True)
        return schedule and schedule._replace(state=policy.noted(schedule.state, [fired]))

    try:
        change(store, tick.schedule, wanted)
    except TaskMQError as error:
        log.warning("task %s is not in the history of schedule %s: %s", message.id, tick.schedule, error)


__all__ = [
    "BATCH",
    "Looked",
    "Stored",
    "change",
    "decide_due",
    "declare",
    "declared_by",
    "delete",
    "made_by_hand",
    "mark_created_on_import",
    "note_run",
    "read",
    "read_all",
    "task_of",
    "writing",
]
