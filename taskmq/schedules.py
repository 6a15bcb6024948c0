"""Schedules as users declare, see and steer them. The store's part is in ``_scheduler.py``."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Literal, Protocol, TypedDict, get_args

from msgspec.structs import replace

from taskmq._async import twin
from taskmq._diagnostics import schedule_health as health
from taskmq._diagnostics.schedule_health import Block
from taskmq._handlers.signature import Signature
from taskmq._handlers.unwrap import may_fit
from taskmq._scheduler import Stored, change, declare, declared_by, delete, made_by_hand, note_run, read_all, task_of
from taskmq._utils.durations import Duration, as_datetime, microseconds, moment
from taskmq._utils.validation import check_name, short
from taskmq.errors import InvalidArgument, ScheduleNotFound
from taskmq.handle import Handle, typed_by
from taskmq.message import Message
from taskmq.options import refuse_unknown
from taskmq.policy import schedule as policy
from taskmq.policy.schedule import Cron, Decision, Definition, Interval, Misfire, Once, Overlap, Version
from taskmq.state import Record, TaskInfo
from taskmq.task import Publisher, Task
from taskmq.transport.base import Store, WorkerInfo

_YEAR, _HOUR, _DAY = 365 * 86400.0, 3600.0, 86400.0
_SCALARS = (str, int, float, bool, type(None))


class ScheduleOptions(TypedDict, total=False):
    """What ``app.cron``, ``app.every`` and ``app.schedule`` take. Durations are seconds, text like ``"5m"``, timedelta.

    ``misfire``  what to make up of ticks that nobody decided in time: ``"once"`` the newest, ``"all"`` the newest
                 1,000, ``"skip"`` what is at most ``grace`` late
    ``overlap``  when the task of the tick before is unfinished: ``"skip"`` the tick, ``"queue"`` one task behind it,
                 ``"allow"`` both at once
    ``jitter``   delay each start by chance, below this, at most an hour
    ``grace``    at most a day; default: a minute
    """

    misfire: Misfire
    overlap: Overlap
    jitter: Duration
    grace: Duration


class DeclareOptions(ScheduleOptions, total=False):
    """Options of ``app.cron`` and ``app.every``, in addition to ``ScheduleOptions``.

    ``name``    the schedule's name; default: the handler's
    ``args``    positional arguments for the handler, as a list or tuple
    ``kwargs``  keyword arguments for the handler
    """

    name: str
    args: list[Any] | tuple[Any, ...]
    kwargs: Mapping[str, Any]


# ── what users write ─────────────────────────────────────────────────────────────────────────────────────────────────


def cron_trigger(expression: str, tz: str) -> Cron:
    """A checked cron expression in a zone; raises InvalidArgument."""
    from taskmq.policy.cron import check_cron, check_zone  # who has no such schedule never pays for it

    return Cron(check_cron(expression), check_zone(tz))


def interval_trigger(every: Duration) -> Interval:
    """Every so often; raises InvalidArgument."""
    return Interval(microseconds("every", every, 1.0, _YEAR))


def moment_trigger(at: datetime) -> Once:
    """One moment; raises InvalidArgument."""
    return Once(_moment("at", at))


def take_trigger(options: dict[str, Any]) -> Cron | Interval | Once:
    """Take ``cron`` and ``tz``, ``every`` or ``at`` out of these options; raises InvalidArgument unless it is one."""
    given = [name for name in ("cron", "every", "at") if options.get(name) is not None]
    if len(given) != 1 or ("tz" in options and given != ["cron"]):
        raise InvalidArgument("a schedule takes a message and one of cron= (with tz=), every= and at=")
    value, zone = options.pop(given[0]), options.pop("tz", "UTC")
    if given == ["cron"]:
        return cron_trigger(value, zone)
    return interval_trigger(value) if given == ["every"] else moment_trigger(value)


def make_definition(message: Any, trigger: Cron | Interval | Once, options: Mapping[str, Any]) -> Definition:
    """A checked definition; raises InvalidArgument with what is wrong."""
    fields = check_options(options)
    if not isinstance(message, Message):
        raise InvalidArgument(f"{short(message)} is not a message: give what task.message(…) returns")
    _check_message(message, fields["overlap"])
    return Definition(task=replace(message, id=""), trigger=trigger, **fields)


def check_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """The options as fields of a Definition; raises InvalidArgument."""
    refuse_unknown("option", options, ScheduleOptions.__annotations__)
    return {
        "misfire": _one_of("misfire", options.get("misfire", "once"), Misfire),
        "overlap": _one_of("overlap", options.get("overlap", "skip"), Overlap),
        "jitter": microseconds("jitter", options.get("jitter", 0), 0.0, _HOUR),
        "grace": microseconds("grace", options.get("grace", 60), 0.0, _DAY),
    }


def _one_of(name: str, value: Any, kind: Any) -> Any:
    known = get_args(kind)
    if value not in known:
        raise InvalidArgument(f"{name} {short(value)} is none of {', '.join(known)}")
    return value


def _check_message(message: Message, overlap: str) -> None:
    if message.key is not None:
        raise InvalidArgument("a schedule's task takes no key: each tick is one task")
    if message.run_after is not None:
        raise InvalidArgument("a schedule's task takes no run_after and no delay: the schedule says when it runs")
    for name, end in (("expires", message.expires), ("deadline", message.deadline)):
        if end is not None and not end.relative:
            raise InvalidArgument(f"{name} of a schedule's task is a duration, which counts from each tick")
    if overlap == "queue" and message.partition is not None:
        raise InvalidArgument("a schedule's task takes no partition: overlap='queue' gives it one")


def _moment(name: str, value: Any) -> int:
    if not isinstance(value, datetime):
        raise InvalidArgument(f"{name} {short(value)} is not a datetime")
    return moment(name, value).us


@dataclass(frozen=True, slots=True)
class Declaration:
    """A schedule declared with ``app.cron`` or ``app.every``. Call it to build the ``Definition``.

    The definition is built late because the handler's annotations may name types that are defined further down.
    """

    task: Task[..., Any]
    trigger: Cron | Interval
    options: DeclareOptions

    def __post_init__(self) -> None:
        args, kwargs = self.options.get("args", ()), self.options.get("kwargs", {})
        try:
            inspect.signature(self.task.function).bind(*args, **kwargs)
        except TypeError as error:
            if not may_fit(self.task.function, tuple(args), dict(kwargs)):
                raise InvalidArgument(
                    f"the schedule cannot call {self.task.name} ({error}): pass the handler's arguments to the "
                    "decorator as args=(…) or kwargs={…}"
                ) from None
        except ValueError:  # some callables written in C have no signature
            pass
        values = [*args, *kwargs.values()]
        if values and all(type(value) in _SCALARS for value in values):  # others may need types defined further down
            with self._named_in_errors():
                Signature(self.task.name, self.task.function).encode(args, kwargs)

    @property
    def name(self) -> str:
        """Return the schedule's name; raise InvalidArgument if it is invalid."""
        given = self.options.get("name")
        return check_name("schedule", self.task.name if given is None else given)

    def __call__(self) -> Definition:
        with self._named_in_errors():
            message = self.task.message(*self.options.get("args", ()), **self.options.get("kwargs", {}))
            return make_definition(self.task.keyless(message), self.trigger, _schedule_options(self.options))

    @contextmanager
    def _named_in_errors(self) -> Iterator[None]:
        try:
            yield
        except InvalidArgument as error:
            error.args = (f"schedule {self.name!r}: {error}",)
            raise


def check_declare_options(options: DeclareOptions) -> None:
    """Raise InvalidArgument for an unknown or invalid option of ``app.cron`` or ``app.every``."""
    refuse_unknown("option", options, DeclareOptions.__annotations__)
    args: object = options.get("args", ())
    kwargs: object = options.get("kwargs", {})
    if not isinstance(args, (list, tuple)):
        raise InvalidArgument(f"args must be a list or tuple, not {short(args)}: write args=({short(args)},)")
    if not isinstance(kwargs, Mapping) or not all(isinstance(name, str) for name in kwargs):
        raise InvalidArgument(f"kwargs must map parameter names to values, not {short(kwargs)}")
    check_options(_schedule_options(options))


def _schedule_options(options: DeclareOptions) -> dict[str, Any]:
    return {name: value for name, value in options.items() if name in ScheduleOptions.__annotations__}


# ── what users steer ─────────────────────────────────────────────────────────────────────────────────────────────────


class ScheduleInfo(Record, frozen=True, kw_only=True):
    """A schedule as it stands. Times are microseconds since the epoch.

    ``status``     ``waiting`` for its next tick, ``paused``, ``resting`` (nothing declares it any more) or ``over``
    ``why``        the same in words, with what to do · ``late``: a tick is overdue and not decided
    ``revision``   how often somebody has changed it, from 1 up
    ``version``    the one in force, or that was; ``versions`` all that are kept, the oldest first
    ``next_at``    when its next task may start
    ``decisions``  what became of its ticks, the oldest first
    ``block``      the unfinished task that makes a ``waiting`` schedule skip its ticks, if there is one
    ``conflict``   a description of the different versions that live workers declare, if they disagree
    ``removed_from_code``  workers used to create the schedule with ``app.schedule`` on import, and no longer do
    """

    name: str
    status: Literal["waiting", "paused", "resting", "over"]
    why: str
    late: bool
    declared: bool
    revision: int
    version: Version
    versions: Sequence[Version]
    next_at: int | None
    decisions: Sequence[Decision]
    block: Block | None = None
    conflict: str | None = None
    removed_from_code: bool = False


def _info(
    stored: Stored,
    declared: Mapping[str, Collection[str]],
    unfinished: Mapping[str, TaskInfo],
    workers: Sequence[WorkerInfo],
    now: int,
) -> ScheduleInfo:
    schedule = stored.schedule
    state, version = schedule.state, schedule.in_force(declared.get(schedule.name, ()))
    known = version or schedule.versions[-1]
    status: Literal["waiting", "paused", "resting", "over"] = "waiting"
    why, late, next_at, unknown = "it waits for its next tick", False, None, None
    try:
        next_at = next(iter(policy.next_starts(schedule, known, now, 1)), None)
    except InvalidArgument as error:
        unknown = f"it does not run on this machine: {error}"
    block = None
    if state.paused and state.moved is not None:
        status, why = "paused", "`taskmq move` moved it to another store; resume it only if it no longer runs there"
    elif state.paused:
        status, why = "paused", f"it is paused: taskmq schedule resume {schedule.name}"
    elif version is None:
        status = "resting"
        why = (
            "no live worker declares it: start one whose code does, or let it be forgotten after 7 days "
            f"(taskmq schedule delete {schedule.name})"
        )
    elif unknown is not None:
        why = unknown
    elif late := policy.overdue(schedule, known, now):
        reason = "no worker runs" if state.refused_at is None else "its queue takes nothing more"
        why = f"its tick is overdue: {reason}"
    elif next_at is None:
        status, why = "over", "it has no further ticks"
    elif block := health.find_block(schedule, known, unfinished, workers, now):
        why = f"{block.text}; {block.fix}"
    return ScheduleInfo(
        name=schedule.name,
        status=status,
        why=why,
        late=late,
        declared=state.declared,
        revision=state.revision,
        version=known,
        versions=schedule.versions,
        next_at=next_at if status == "waiting" else None,
        decisions=state.decisions,
        block=block,
        conflict=health.find_conflict(schedule, workers) if len(declared.get(schedule.name, ())) > 1 else None,
        removed_from_code=status == "waiting" and health.is_removed_from_code(schedule, workers),
    )


def infos_of(store: Store, found: Sequence[Stored]) -> list[ScheduleInfo]:
    """Return the current status of these schedules."""
    workers = store.workers() if found else []
    skipping = (stored.schedule for stored in found if health.skipped_runs(stored.schedule))
    declared, unfinished, now = declared_by(workers), health.unfinished_tasks(store, skipping), store.now()
    return [_info(stored, declared, unfinished, workers, now) for stored in found]


def list_schedules(store: Store) -> list[ScheduleInfo]:
    """All schedules of the store, ordered by name."""
    return infos_of(store, read_all(store))


def version_in_force(store: Store, schedule: policy.Schedule) -> Version:
    """The version that would fire now; of a schedule that rests the newest."""
    declared = declared_by(store.workers()) if schedule.state.declared else {}
    return schedule.in_force(declared.get(schedule.name, ())) or schedule.versions[-1]


class SchedulingApp(Publisher, Protocol):
    """What a schedule needs of the app."""

    @property
    def declared(self) -> Mapping[str, Callable[[], Definition]]: ...

    @property
    def handlers(self) -> Mapping[str, Task[..., Any]]: ...

    @property
    def store(self) -> Store: ...


class Schedule:
    """One schedule of an app's store. Its methods raise ScheduleNotFound if there is none of its name.

    Each has a twin for coroutines: ``await schedule.apause()``.
    """

    def __init__(self, app: SchedulingApp, name: str) -> None:
        self._app = app
        self.name = name

    def __repr__(self) -> str:
        return f"<Schedule {self.name}>"

    def info(self) -> ScheduleInfo:
        """How it stands, and what became of its last ticks."""
        return infos_of(self._app.store, [self._find()])[0]

    def pause(self) -> None:
        """Decide no ticks of it until it is resumed; those that fall meanwhile are never made up."""
        self._pause(True)

    def resume(self) -> None:
        """Let it go on from now."""
        self._pause(False)

    def next(self, count: int = 10) -> list[datetime]:
        """When the tasks of its next ticks may start, in its time zone; also while it is paused. At most 1,000."""
        if type(count) is not int or not 1 <= count <= policy.MOST:
            raise InvalidArgument(f"count {short(count)} is not an integer from 1 to {policy.MOST:,}")
        schedule = self._find().schedule
        version = version_in_force(self._app.store, schedule)
        starts = policy.next_starts(schedule, version, self._app.store.now(), count)
        return [as_datetime(start, version.definition.zone) for start in starts]

    def run(self, at: datetime | None = None) -> Handle[Any]:
        """Publish its task now, whatever pause and overlap say; returns the task's handle.

        ``at``: make up this past tick. Doing that twice makes one task.
        """
        store = self._app.store
        schedule = self._find().schedule
        version, tick = version_in_force(store, schedule), None if at is None else _moment("at", at)
        message = made_by_hand(self.name, version, store.now(), tick, schedule.state.generation)
        made = None if tick is None else task_of(schedule, tick)
        if made is not None:
            return Handle(store, made, message.queue, duplicate=True, typed=typed_by(self._app.handlers))
        handle: Handle[Any] = self._app.enqueue_many([message])[0]
        if not handle.duplicate:
            note_run(store, message)
        return handle

    def delete(self) -> None:
        """Forget it. One that code declares comes back with the next worker that starts."""
        if not delete(self._app.store, self.name):
            self._not_found()

    ainfo = twin(info)
    apause = twin(pause)
    aresume = twin(resume)
    anext = twin(next)  # noqa: A003  # the method is meant
    arun = twin(run)
    adelete = twin(delete)

    def _pause(self, paused: bool) -> None:
        def wanted(schedule: policy.Schedule | None, now: int) -> policy.Schedule | None:
            return policy.pause(schedule or self._not_found(), now, paused)

        self._find()
        change(self._app.store, self.name, wanted)

    def _find(self) -> Stored:
        """As it is stored; one that this app declares is added if no worker has done so yet."""
        store = self._app.store
        found = read_all(store, [self.name])
        declared = self._app.declared.get(self.name)
        if not found and declared is not None:
            declare(store, {self.name: declared()})
            found = read_all(store, [self.name])
        return found[0] if found else self._not_found()

    def _not_found(self) -> Any:
        raise ScheduleNotFound(f"there is no schedule {self.name!r}; taskmq schedule list shows those there are")


def defined(schedule: policy.Schedule | None, name: str, definition: Definition, now: int) -> policy.Schedule | None:
    """What somebody makes by hand, None where nothing changes; raises InvalidArgument where it would never run."""
    changed = policy.define(schedule, name, definition, now)
    if changed is not None and next(policy.ticks(definition, changed.state.at), None) is None:
        raise InvalidArgument("its last tick is over: it would never run")
    return changed


def put(store: Store, name: str, definition: Definition) -> None:
    """Make a schedule by hand, or change it where its content is another one; raises InvalidArgument."""

    def wanted(schedule: policy.Schedule | None, now: int) -> policy.Schedule | None:
        if schedule is not None and schedule.state.declared:
            raise InvalidArgument(f"schedule {name!r} is declared in code: change it there, or take another name")
        return defined(schedule, name, definition, now)

    change(store, name, wanted)


__all__ = ["Block", "DeclareOptions", "Schedule", "ScheduleInfo", "ScheduleOptions", "list_schedules"]
