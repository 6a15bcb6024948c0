"""Schedules: each tick creates one task, however many workers evaluate it and however often (model.md §12).

The clock starts on the hour. ``_fire_due`` does the check that a worker makes when a schedule may be due.
"""

from collections.abc import Sequence
from multiprocessing.connection import Connection
from typing import Any

import pytest
from msgspec.structs import replace

from taskmq._jobs.schedules.scheduler import change, decide_due, declare, delete, made_by_hand, note_run, read_all
from taskmq._model import envelope
from taskmq._model.durations import Moment
from taskmq._model.message import Delivery
from taskmq._model.queue import Partition
from taskmq._rules import schedule as policy
from taskmq._rules.schedule import UNDECLARED_RETENTION, Cron, Definition, Interval, Once
from taskmq._stores.base import Claim, Find, Store, WorkerInfo
from taskmq._stores.values.scheduling import LookForDue, ScheduleRow, WriteSchedule
from taskmq.errors import QueueFull
from taskmq.outcome import Ack
from taskmq.schedules import put
from taskmq.state import TaskState
from tests.stores.scenarios.claimers import children, kill_self, run_claimers
from tests.stores.scenarios.kit import SECOND, Kit, needs

EACH_MINUTE, HOURLY = Cron("* * * * *"), Cron("0 * * * *")
HORIZON = 3660 * SECOND
TTL = 60 * SECOND
_SPRING, _AUTUMN = 1_806_192_000 * SECOND, 1_824_940_800 * SECOND
"""Midnight UTC on 28 March and 31 October 2027, one hour before the clocks change in Warsaw."""


def _definition(kit: Kit, trigger: Cron | Interval | Once = EACH_MINUTE, **options: Any) -> Definition:
    fields = {name: options.pop(name) for name in ("priority", "retention", "args") if name in options}
    return Definition(task=replace(kit.message("template", **fields), id=""), trigger=trigger, **options)


def _fire_due(store: Store, min_lateness: int = 0) -> None:
    while decide_due(store, min_lateness).more:
        pass


def _ticks(kit: Kit, name: str = "s") -> list[float]:
    """Return the ticks of the schedule's tasks as sorted offsets from now, in seconds."""
    tasks = kit.store.find(Find(tag=f"schedule:{name}", limit=1000)).tasks
    assert all(task.tags == [f"schedule:{name}"] for task in tasks)
    return sorted((task.tick.at - kit.now) / SECOND for task in tasks if task.tick is not None)


def _claim(kit: Kit) -> Sequence[Delivery]:
    return kit.store.claim(Claim(queues=["q"], limit=1, worker="w", lease=3600 * SECOND)).deliveries


def _row(name: str, due_at: int | None, revision: int = 1) -> ScheduleRow:
    return ScheduleRow(name=name, queue="q", revision=revision, due_at=due_at, versions="[]", state="{}")


def _heartbeat(kit: Kit, worker: str, definition: Definition) -> None:
    """Register a live worker that declares this schedule definition."""
    info = WorkerInfo(
        id=worker,
        host="h",
        pid=1,
        queues=["q"],
        pool="threads",
        concurrency=1,
        version="1",
        started_at=kit.now,
        schedules={"s": definition.digest()},
    )
    kit.store.heartbeat(info, TTL)


# ── the row ──


def schedules_are_kept_as_they_were_written(kit: Kit) -> None:
    """Schedules are read back as they were written, ordered by name (scheduling.py)."""
    keeper = kit.store
    names = ["B", "a.b:c/d", "b"]
    rows = [replace(_row(name, 2**52 + 1, 2**53 - 1), state='{"a": "é\\"\\u0000"}') for name in names]
    writes = [WriteSchedule(name=row.name, seen=None, row=row) for row in reversed(rows)]
    assert keeper.write_schedules(writes) == [True] * 3
    assert keeper.schedules() == rows
    assert keeper.schedules(["b", "none"]) == rows[2:]
    assert keeper.schedule_names() == names


def schedules_are_written_only_as_they_were_seen(kit: Kit) -> None:
    """A write whose expected revision does not match changes nothing and enqueues nothing (scheduling.py)."""
    keeper = kit.store
    first, second = _row("s", 5), _row("s", 7, 2)

    def write(name: str, seen: int | None, row: ScheduleRow | None) -> bool:
        write = WriteSchedule(name="s", seen=seen, queue="q", row=row, messages=[kit.message(name)])
        return keeper.write_schedules([write]) == [True]

    assert not write("A", 1, first)
    assert write("B", None, first)
    assert not write("C", None, second)
    assert write("D", 1, replace(second, versions=""))
    assert not write("E", 1, second)
    assert keeper.schedules() == [second]
    assert not write("F", 1, None)
    assert write("G", 2, None)
    assert keeper.schedules() == []
    assert kit.states(*"ABCDEFG") == [TaskState.QUEUED if name in "BDG" else None for name in "ABCDEFG"]


def schedules_that_are_due_are_found(kit: Kit) -> None:
    """Due or implausibly distant schedules are listed earliest first, with the next due time (scheduling.py)."""
    keeper = kit.store
    due = {"late": -9, "due": 0, "soon": 5, "far": 4000, "never": None}
    rows = [_row(name, None if at is None else kit.now + at * SECOND) for name, at in due.items()]
    keeper.write_schedules([WriteSchedule(name=row.name, seen=None, row=row) for row in rows])

    def read_due(min_lateness: int = 0, limit: int = 9) -> tuple[list[str], int | None]:
        due_schedules = keeper.due_schedules(LookForDue(late=min_lateness * SECOND, horizon=HORIZON, limit=limit))
        assert due_schedules.now == kit.now
        return [row.name for row in due_schedules.rows], due_schedules.next_at

    assert read_due() == (["late", "due", "far"], kit.now + 5 * SECOND)
    assert read_due(min_lateness=5)[0] == ["late", "far"]
    assert read_due(limit=1)[0] == ["late"]
    kit.advance(5)
    assert read_due() == (["late", "due", "soon", "far"], rows[3].due_at)


def schedules_end_with_a_flush(kit: Kit) -> None:
    """A flush deletes schedules, too (base.py, flush)."""
    put(kit.store, "s", _definition(kit))
    kit.store.flush()
    assert kit.store.schedules() == []


@needs("shared")
def schedules_of_another_place_are_apart(kit: Kit) -> None:
    """Two namespaces can have schedules with the same name (scheduling.py)."""
    other = kit.elsewhere()
    put(kit.store, "s", _definition(kit))
    put(other, "s", _definition(kit, priority=5))
    delete(other, "s")
    assert [stored.schedule.name for stored in read_all(kit.store)] == ["s"]


# ── ticks ──


def tick_makes_one_task(kit: Kit) -> None:
    """A tick that is evaluated repeatedly creates one task, which records the tick's time (§12)."""
    put(kit.store, "s", _definition(kit))
    for _ in range(4):
        _fire_due(kit.store)
        kit.advance(20)
        _fire_due(kit.store)
    assert _ticks(kit) == [-20]


def tick_makes_one_task_for_a_crowd(kit: Kit) -> None:
    """When 50 schedulers evaluate the same ticks concurrently, each tick creates one task (§10.8, §12)."""
    for number in range(5):
        put(kit.store, f"s{number}", _definition(kit))
    kit.advance(60)
    run_claimers(kit, lambda store, _: _fire_due(store))
    assert [_ticks(kit, f"s{number}") for number in range(5)] == [[0]] * 5


@needs("shared")
def tick_is_decided_by_whoever_looks(kit: Kit) -> None:
    """The store holds the whole schedule, so any process can fire it without its creator (§12)."""
    other = kit.open()
    put(other, "s", _definition(kit))
    other.close()
    kit.advance(60)
    _fire_due(kit.store)
    assert _ticks(kit) == [0]


@needs("shared")
def tick_outlives_who_was_killed_with_it(kit: Kit) -> None:
    """A tick creates one task, whether its scheduler is killed before or after the write (§10.8, §12)."""
    for name in ("before", "after"):
        put(kit.store, name, _definition(kit))
    kit.advance(60)

    def job(store: Store, pipe: Connection, number: int) -> None:
        keeper: Any = store
        write = keeper.write_schedules

        def write_partly(writes: Sequence[WriteSchedule]) -> None:
            write([schedule_write for schedule_write in writes if schedule_write.name.startswith("after")])
            kill_self()

        keeper.write_schedules = write_partly
        decide_due(store)

    with children(kit, 2, job):
        pass
    assert (_ticks(kit, "before"), _ticks(kit, "after")) == ([], [0])
    _fire_due(kit.store)
    assert (_ticks(kit, "before"), _ticks(kit, "after")) == ([0], [0])


def tick_that_others_have_decided_is_refused(kit: Kit) -> None:
    """A scheduler that writes from an outdated read of the schedule changes nothing (§12)."""
    put(kit.store, "s", _definition(kit, overlap="allow"))
    kit.advance(60)
    (seen,) = kit.store.schedules()
    for _ in range(3):
        _fire_due(kit.store)
        kit.advance(60)
    stale_message = kit.message("late")
    sleeper = WriteSchedule(name="s", seen=seen.revision, queue=seen.queue, row=seen, messages=[stale_message])
    assert kit.store.write_schedules([sleeper]) == [False]
    assert kit.state("late") is None
    assert _ticks(kit) == [-180, -120, -60]


def tick_waits_for_room(kit: Kit) -> None:
    """A tick rejected by a full queue stays pending and is retried, while other schedules fire (§12)."""
    kit.configure(max_queued=1)
    put(kit.store, "s", _definition(kit))
    other = replace(_definition(kit), task=replace(kit.message("template", queue="other"), id=""))
    put(kit.store, "t", other)
    kit.enqueue("A")
    kit.advance(60)
    _fire_due(kit.store)
    assert (_ticks(kit), _ticks(kit, "t")) == ([], [0])
    kit.ack(*kit.claim())
    kit.advance(1)
    _fire_due(kit.store)
    assert _ticks(kit) == [-1]


def ticks_are_made_up_as_wanted(kit: Kit) -> None:
    """After an hour's outage, the misfire policy fires the newest tick, all ticks, or those within grace (§12)."""
    kit.advance(-3570)
    for misfire in ("once", "all", "skip"):
        put(kit.store, misfire, _definition(kit, misfire=misfire))
        put(kit.store, f"hourly-{misfire}", _definition(kit, HOURLY, misfire=misfire))
    kit.advance(3600)
    _fire_due(kit.store)
    counts = {name: len(_ticks(kit, name)) for name in ("once", "all", "skip")}
    hourly = {name: len(_ticks(kit, f"hourly-{name}")) for name in ("once", "all", "skip")}
    assert counts == {"once": 1, "all": 60, "skip": 1}
    assert hourly == {"once": 1, "all": 1, "skip": 1}
    kit.advance(1)
    _fire_due(kit.store)
    assert len(_ticks(kit, "all")) == 60


def ticks_made_up_are_the_newest_thousand(kit: Kit) -> None:
    """Catching up fires the newest 1,000 ticks in order and counts older ones as missed (§12)."""
    put(kit.store, "s", _definition(kit, Interval(SECOND), misfire="all"))
    kit.advance(1500)
    _fire_due(kit.store)
    first, last = _claim(kit), kit.store.find(Find(limit=1)).tasks
    ticks = [envelope.decode(delivery.body).tick for delivery in first] + [task.tick for task in last]
    assert [tick and (tick.at - kit.now) // SECOND for tick in ticks] == [-999, 0]
    assert len(_ticks(kit)) == 1000


def tick_counts_the_time_that_its_task_has(kit: Kit) -> None:
    """A task that expires a minute after its tick does not start if the tick fires an hour late (§12)."""
    task = replace(kit.message("template", expires=60), id="")
    put(kit.store, "s", Definition(task=task, trigger=HOURLY))
    kit.advance(3630)
    _fire_due(kit.store)
    (delivery,) = _claim(kit)
    kit.settle(delivery, Ack())
    kit.advance(3660)
    _fire_due(kit.store)
    assert (_claim(kit), len(_ticks(kit))) == ([], 2)


def tick_is_left_out_while_the_last_task_is_unfinished(kit: Kit) -> None:
    """A tick is skipped while the previous task is waiting or running; the next tick after that fires (§12)."""
    put(kit.store, "s", _definition(kit))

    def tick() -> int:
        kit.advance(60)
        _fire_due(kit.store)
        return len(_ticks(kit))

    assert [tick(), tick()] == [1, 1]
    (delivery,) = _claim(kit)
    assert tick() == 1
    assert kit.settle(delivery, Ack())
    assert [tick(), tick()] == [2, 2]


def tick_waits_behind_the_last_one(kit: Kit) -> None:
    """overlap="queue" lets one task wait behind another in the schedule's ordered partition (§12)."""
    put(kit.store, "s", _definition(kit, overlap="queue"))
    for _ in range(3):
        kit.advance(60)
        _fire_due(kit.store)
    assert len(_ticks(kit)) == 2
    tasks = kit.store.find(Find()).tasks
    assert {task.partition for task in tasks} == {"!schedule:s"}
    assert len(kit.store.find(Find(partition=Partition("!schedule:s").code)).tasks) == 2


def tick_takes_the_values_of_its_version(kit: Kit) -> None:
    """A task keeps the priority and arguments of the schedule version that created it (§12)."""
    put(kit.store, "s", _definition(kit, overlap="allow", priority=3, args=["old"]))
    kit.advance(60)
    _fire_due(kit.store)
    put(kit.store, "s", _definition(kit, overlap="allow", priority=7, args=["new"]))
    kit.advance(60)
    _fire_due(kit.store)
    tasks = kit.store.find(Find()).tasks
    assert [(task.priority, task.args) for task in tasks] == [(7, ["new"]), (3, ["old"])]
    assert [task.tick and task.tick.version for task in tasks] == [2, 1]


def tick_may_start_later_by_its_jitter(kit: Kit) -> None:
    """Jitter delays a task's start by the same amount, whichever scheduler fires the tick (§12)."""
    put(kit.store, "s", _definition(kit, jitter=3600 * SECOND))
    (schedule,) = [stored.schedule for stored in read_all(kit.store)]
    (start,) = policy.next_starts(schedule, schedule.versions[0], kit.now, 1)
    kit.advance(60)
    _fire_due(kit.store)
    (task,) = kit.store.find(Find()).tasks
    assert kit.now < task.available_at < kit.now + 3600 * SECOND
    assert task.state is TaskState.SCHEDULED
    assert task.available_at == start


def ticks_follow_the_store_s_clock(kit: Kit) -> None:
    """Setting the clock back repeats no tick; after a jump of a year and back, the next is on time (§12, §9)."""
    put(kit.store, "s", _definition(kit, overlap="allow"))
    kit.advance(600)
    _fire_due(kit.store)
    kit.advance(-300)
    change(kit.store, "s", lambda schedule, now: schedule)  # force the schedule to be evaluated
    for _ in range(3):
        _fire_due(kit.store)
        kit.advance(60)
    assert _ticks(kit) == [120]
    kit.advance(365 * 86400)
    _fire_due(kit.store)
    kit.advance(-365 * 86400)
    before = len(_ticks(kit))
    _fire_due(kit.store)
    kit.advance(60)
    _fire_due(kit.store)
    assert len(_ticks(kit)) == before + 1


# ── versions ──


def schedule_follows_the_newest_version_that_is_declared(kit: Kit) -> None:
    """The newest version declared by a live worker applies, through a deploy, restart and rollback (§12)."""
    first, two = (_definition(kit, overlap="allow", priority=priority) for priority in (1, 2))

    def start(worker: str, definition: Definition) -> None:
        _heartbeat(kit, worker, definition)
        declare(kit.store, {"s": definition})

    seen = []
    for worker, definition in (("old", first), ("new", two), ("old2", first)):
        start(worker, definition)
        seen.append(_next_priority(kit))
    kit.store.forget("new")
    seen.append(_next_priority(kit))
    assert seen == [1, 2, 2, 1]


def _next_priority(kit: Kit) -> int:
    """Return the priority of the next tick's task, keeping the currently live workers alive."""
    workers: Sequence[WorkerInfo] = kit.store.workers()
    kit.advance(60)
    for worker in workers:
        kit.store.heartbeat(worker, TTL)
    _fire_due(kit.store)
    return kit.store.find(Find(limit=1)).tasks[0].priority


def schedule_rests_while_nobody_declares_it(kit: Kit) -> None:
    """An undeclared schedule is suspended, catches up if declared again, and is deleted after seven days (§12)."""
    definition = _definition(kit, HOURLY)
    _heartbeat(kit, "w", definition)
    declare(kit.store, {"s": definition})
    kit.store.forget("w")
    kit.advance(3600)
    _fire_due(kit.store)
    assert _ticks(kit) == []
    _heartbeat(kit, "w", definition)
    declare(kit.store, {"s": definition})
    _fire_due(kit.store)
    assert _ticks(kit) == [0]
    kit.store.forget("w")
    for _ in range(2):
        kit.advance(UNDECLARED_RETENTION / SECOND)
        _fire_due(kit.store)
    assert read_all(kit.store) == []


def schedule_counts_from_its_change(kit: Kit) -> None:
    """Ticks from before a schedule was created, or while it was paused, never fire (§12)."""
    put(kit.store, "s", _definition(kit))
    change(kit.store, "s", lambda schedule, now: schedule and policy.pause(schedule, now, True))
    kit.advance(630)
    _fire_due(kit.store)
    change(kit.store, "s", lambda schedule, now: schedule and policy.pause(schedule, now, False))
    _fire_due(kit.store)
    assert _ticks(kit) == []
    kit.advance(30)
    _fire_due(kit.store)
    assert _ticks(kit) == [0]


def schedule_keeps_its_newest_versions(kit: Kit) -> None:
    """The newest 20 versions are kept unchanged, and identical content creates no new version (§12)."""
    definitions = [_definition(kit, args=[number]) for number in range(22)]
    for definition in definitions:
        put(kit.store, "s", definition)
        put(kit.store, "s", definition)
    ((_, schedule),) = read_all(kit.store)
    assert [version.definition for version in schedule.versions] == definitions[-20:]
    assert [version.number for version in schedule.versions] == list(range(3, 23))


def schedule_does_not_notice_a_restart(kit: Kit) -> None:
    """After a restart with the same code, missed ticks fire and intervals do not shift (§12)."""
    definition = _definition(kit, Interval(600 * SECOND))
    for _ in range(2):
        kit.advance(420)
        put(kit.store, "s", definition)
    _fire_due(kit.store)
    assert _ticks(kit) == [-240]


def schedule_runs_by_hand(kit: Kit) -> None:
    """A manual run ignores pause and overlap, and running one past tick twice creates one task (§12)."""
    put(kit.store, "s", _definition(kit, HOURLY))
    change(kit.store, "s", lambda schedule, now: schedule and policy.pause(schedule, now, True))
    (stored,) = read_all(kit.store)
    for at in (None, None, kit.now - 7200 * SECOND, kit.now - 7200 * SECOND):
        message = made_by_hand("s", stored.schedule.versions[-1], kit.now, at)
        (receipt,) = kit.enqueue_all([message])
        if not receipt.duplicate:
            note_run(kit.store, message)
    assert _ticks(kit) == [-7200, 0, 0]
    (stored,) = read_all(kit.store)
    assert [decision.by_hand for decision in stored.schedule.state.decisions] == [True] * 3


def schedule_follows_the_clocks_of_its_zone(kit: Kit) -> None:
    """A skipped local time fires at the first minute after the gap; a repeated one fires the first time (§12)."""
    kit.advance((_SPRING - kit.now) / SECOND)
    put(kit.store, "s", _definition(kit, Cron("30 2 * * *", "Europe/Warsaw"), overlap="allow"))
    kit.advance(3600)
    _fire_due(kit.store)
    assert _ticks(kit) == [0]
    kit.advance((_AUTUMN - kit.now) / SECOND)
    _fire_due(kit.store)
    before = len(_ticks(kit))
    for _ in range(4):
        kit.advance(1800)
        _fire_due(kit.store)
    assert _ticks(kit)[before:] == [-5400]


def schedule_for_one_moment_fires_once(kit: Kit) -> None:
    """A one-time schedule fires once, then remains as finished until it is deleted (§12)."""
    put(kit.store, "s", _definition(kit, Once(kit.now + 5 * SECOND)))
    for _ in range(4):
        _fire_due(kit.store)
        kit.advance(3)
    assert _ticks(kit) == [-7]
    assert [stored.row.due_at for stored in read_all(kit.store)] == [None]
    assert delete(kit.store, "s")
    assert not delete(kit.store, "s")


def enqueue_keeps_the_tick_of_a_task(kit: Kit) -> None:
    """A scheduled task's record includes its tick (§12)."""
    tick = envelope.Tick("s", 3, kit.now, "Europe/Warsaw")
    message = kit.message("A", run_after=Moment(0, relative=True))
    body = envelope.encode(replace(envelope.decode(message.body), tick=tick))
    kit.enqueue_all([replace(message, body=body)])
    assert kit.info("A").tick == tick


def schedule_refused_by_a_full_queue_enqueues_nothing(kit: Kit) -> None:
    """A write that is rejected by a full queue changes no schedule (scheduling.py, write_schedules)."""
    kit.configure(max_queued=1)
    row = _row("s", None)
    write = WriteSchedule(name="s", seen=None, row=row, messages=[kit.message("A"), kit.message("B")])
    with pytest.raises(QueueFull):
        kit.store.write_schedules([write])
    assert kit.store.schedules() == []
    assert kit.states("A", "B") == [None, None]


def schedule_may_change_its_queue(kit: Kit) -> None:
    """A schedule whose queue changes remains one schedule and sends later tasks to the new queue (§12)."""
    put(kit.store, "s", _definition(kit, overlap="allow"))
    kit.advance(60)
    _fire_due(kit.store)
    elsewhere = replace(kit.message("template", queue="other"), id="")
    put(kit.store, "s", Definition(task=elsewhere, trigger=EACH_MINUTE, overlap="allow"))
    for _ in range(2):
        _fire_due(kit.store)
        kit.advance(60)
    _fire_due(kit.store)
    assert [task.queue for task in kit.store.find(Find()).tasks] == ["other", "other", "q"]
    assert [stored.row.queue for stored in read_all(kit.store)] == ["other"]
    assert delete(kit.store, "s")
    assert read_all(kit.store) == []
