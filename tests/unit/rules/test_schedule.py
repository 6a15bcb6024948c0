"""Decisions about a schedule's ticks, with a fake clock."""

from collections.abc import Collection
from datetime import UTC, datetime
from itertools import count, islice

import pytest
from msgspec.structs import replace

from taskmq._model import envelope
from taskmq._model.message import Message
from taskmq._model.queue import Partition
from taskmq._rules.schedule import (
    DAY,
    HOUR,
    MINUTE,
    UNDECLARED_RETENTION,
    Cron,
    Decided,
    Decision,
    Definition,
    Interval,
    Misfire,
    Once,
    Overlap,
    Schedule,
    decide,
    declare,
    define,
    delay,
    newest,
    next_starts,
    pause,
    ticks,
    with_decisions,
)

SECOND = 1_000_000
TASK = Message(id="", queue="reports", handler="h", body=b'{"args":[1]}', priority=3, tags=("mine",))
HOURLY, EACH_MINUTE = Cron("0 * * * *"), Cron("* * * * *")


def at(text: str) -> int:
    """Microseconds of a time of 15 March 2027, UTC."""
    return int(datetime.fromisoformat(f"2027-03-15T{text}").replace(tzinfo=UTC).timestamp() * 1e6)


def made(definition: Definition, now: int) -> Schedule:
    schedule = define(None, "s", definition, now)
    assert schedule is not None
    return schedule


def look(schedule: Schedule, now: int, declared: Collection[str] = (), unfinished: Collection[str] = ()) -> Decided:
    ids = count(1)
    return decide(schedule, now, declared, unfinished, lambda: f"{now}.{next(ids)}")


def fired(decided: Decided) -> list[int]:
    """The ticks that its tasks stand for."""
    tick_fields = [envelope.decode(message.body).tick for message in decided.messages]
    return [tick.at for tick in tick_fields if tick is not None]


def kept(decided: Decided) -> Schedule:
    assert decided.schedule is not None
    return decided.schedule


@pytest.mark.parametrize(("misfire", "hourly", "each_minute"), [("once", 1, 1), ("all", 1, 60), ("skip", 0, 1)])
def test_missed_ticks_follow_misfire_policy(misfire: Misfire, hourly: int, each_minute: int) -> None:
    """After downtime from 02:30:30 to 03:30:30, the misfire rule runs the newest tick, all ticks, or those in time."""
    for trigger, expected in ((HOURLY, hourly), (EACH_MINUTE, each_minute)):
        schedule = made(Definition(task=TASK, trigger=trigger, misfire=misfire), at("02:30:30"))
        decided = look(schedule, at("03:30:30"))
        assert len(decided.messages) == expected
        assert fired(decided) == sorted(fired(decided))
        outcomes = [decision.outcome for decision in kept(decided).state.decisions]
        assert ("missed" in outcomes) == (misfire != "all" and (expected == 0 or trigger is EACH_MINUTE))
        assert look(kept(decided), at("03:30:31")).messages == []


def test_catch_up_is_limited_to_newest_thousand_ticks() -> None:
    """Of more ticks than that, the older ones are missed, and the history says from when to when."""
    schedule = made(Definition(task=TASK, trigger=Interval(SECOND), misfire="all"), at("02:00"))
    decided = look(schedule, at("12:00"))
    assert fired(decided) == [at("12:00") - SECOND * n for n in reversed(range(1000))]
    definition = Definition(task=TASK, trigger=Interval(SECOND), misfire="all")
    decided = look(made(definition, at("11:43")), at("12:00"))
    (missed,) = [decision for decision in kept(decided).state.decisions if decision.outcome == "missed"] or [None]
    assert missed is None, "the newest hundred decisions are kept"
    skipped = look(made(Definition(task=TASK, trigger=EACH_MINUTE), at("11:00")), at("12:00:10"))
    (missed, _) = kept(skipped).state.decisions
    assert (missed.outcome, missed.tick, missed.last) == ("missed", at("11:01"), at("11:59"))


@pytest.mark.parametrize("trigger", [EACH_MINUTE, Interval(7 * SECOND), Cron("*/7 9 * * 1"), Once(at("03:00"))])
def test_the_newest_ticks_are_found_from_the_end(trigger: Cron | Interval | Once) -> None:
    definition = Definition(task=TASK, trigger=trigger)
    begin, end = at("00:00") - 3 * DAY, at("10:30")
    walked = [tick for tick in islice(ticks(definition, begin), 50_000) if tick <= end]
    for maximum in (1, 10, 1000):
        assert newest(definition, begin, end, maximum) == walked[-maximum:]


@pytest.mark.parametrize(
    ("overlap", "unfinished", "fires"),
    [("skip", 0, True), ("skip", 1, False), ("queue", 1, True), ("queue", 2, False), ("allow", 2, True)],
)
def test_overlap_policy_applies_to_unfinished_tasks(overlap: Overlap, unfinished: int, fires: bool) -> None:
    schedule = made(Definition(task=TASK, trigger=EACH_MINUTE, overlap=overlap), at("01:00"))
    schedule = kept(look(kept(look(schedule, at("01:01"))), at("01:02")))
    tasks = schedule.state.tasks
    assert len(tasks) == 2
    decided = look(schedule, at("01:03"), unfinished=tasks[2 - unfinished :])
    assert bool(decided.messages) == fires
    assert kept(decided).state.decisions[-1].outcome == ("fired" if fires else "overlap")
    for message in decided.messages:
        assert message.partition == (Partition("!schedule:s") if overlap == "queue" else None)
    assert bool(look(kept(decided), at("01:04")).messages), "it resumes once they have finished"


def test_a_task_has_the_values_of_its_version() -> None:
    trigger = Cron("0 3 * * *", "Europe/Warsaw")
    (message,) = look(made(Definition(task=TASK, trigger=trigger), at("00:00")), at("02:00:01")).messages
    assert (message.queue, message.priority, message.tags) == ("reports", 3, ("mine", "schedule:s"))
    tick = envelope.decode(message.body).tick
    assert tick == envelope.Tick("s", 1, at("02:00"), "Europe/Warsaw")
    assert message.run_after is None


def test_jitter_delays_the_start() -> None:
    """The offset is the same in every process, below the jitter and different for each tick. ``next`` shows it."""
    definition = Definition(task=TASK, trigger=EACH_MINUTE, jitter=30 * SECOND)
    schedule = made(definition, at("01:00"))
    (message,) = look(schedule, at("01:01")).messages
    assert message.run_after is not None
    starts = next_starts(schedule, schedule.versions[-1], at("01:00"), 100)
    assert starts[0] == message.run_after.us
    delays = {start - at("01:00") - MINUTE * n for n, start in enumerate(starts, 1)}
    assert len(delays) == 100
    assert min(delays) >= 0
    assert max(delays) < 30 * SECOND
    assert delay("s", 5, 0) == 0


def test_clock_jumps_do_not_repeat_or_delay_ticks() -> None:
    """Back ten minutes: nothing twice. A year ahead and back: the next tick is on time."""
    schedule = kept(look(made(Definition(task=TASK, trigger=EACH_MINUTE), at("01:00")), at("01:20")))
    assert look(schedule, at("01:10")).messages == []
    assert fired(look(schedule, at("01:21"))) == [at("01:21")]
    ahead = look(schedule, at("01:21") + 365 * DAY)
    assert ahead.due_at is not None
    back = look(kept(ahead), at("01:30:30"))
    assert back.messages == []
    assert back.due_at == at("01:31")
    assert fired(look(kept(back), at("01:31"))) == [at("01:31")]


def test_active_version_follows_live_workers() -> None:
    """v1 workers, then one of v2, a v1 restarted, all v2 gone: v1, v2, v2, v1; each fires its own values."""
    first_version = Definition(task=TASK, trigger=EACH_MINUTE)
    two = Definition(task=Message(id="", queue="reports", handler="h", body=b"{}", priority=9), trigger=EACH_MINUTE)
    v1, v2 = first_version.digest(), two.digest()
    schedule = declare(None, "s", first_version, at("01:00"), ())
    assert schedule is not None
    assert [task.priority for task in look(schedule, at("01:01"), {v1}).messages] == [3]
    schedule = declare(schedule, "s", two, at("01:01:30"), {v1})
    assert schedule is not None
    assert [task.priority for task in look(schedule, at("01:02"), {v1, v2}).messages] == [9]
    schedule = declare(schedule, "s", first_version, at("01:02:30"), {v1, v2})
    assert schedule is not None
    assert [task.priority for task in look(schedule, at("01:03"), {v1, v2}).messages] == [9]
    decided = look(schedule, at("01:04"), {v1})
    assert [task.priority for task in decided.messages] == [3]
    assert [version.number for version in kept(decided).versions] == [1, 2]


def test_rollback_applies_after_newer_workers_exit() -> None:
    """If v1 starts while v2 is alive, the schedule is checked each minute, and v1 applies once v2 has left."""
    first_version = Definition(task=TASK, trigger=EACH_MINUTE, misfire="all")
    two = Definition(task=TASK, trigger=Cron("0 0 1 1 *"))
    v1, v2 = first_version.digest(), two.digest()
    schedule = declare(None, "s", first_version, at("00:59"), ())
    assert schedule is not None
    schedule = declare(schedule, "s", two, at("01:00:30"), {v1})
    assert schedule is not None
    schedule = kept(look(schedule, at("01:00:30"), {v2}))
    assert declare(schedule, "s", two, at("03:00:30"), {v2}) is None
    schedule = declare(schedule, "s", first_version, at("03:00:30"), {v2})
    assert schedule is not None, "it is stored, so it will be checked"
    both = look(schedule, at("03:00:30"), {v1, v2})
    assert both.due_at == at("03:01:30")
    after_leaving = look(kept(both), at("03:01:30"), {v1})
    assert (after_leaving.messages, after_leaving.due_at) == ([], at("03:02"))
    assert fired(look(kept(after_leaving), at("03:02"), {v1})) == [at("03:02")]


def test_undeclared_schedule_is_dormant() -> None:
    """Its ticks are not decided, and made up when it is declared again; after seven days it is forgotten."""
    definition = Definition(task=TASK, trigger=HOURLY)
    schedule = declare(None, "s", definition, at("00:30"), ())
    assert schedule is not None
    decided = look(schedule, at("01:00"))
    assert not decided.messages
    assert decided.due_at is not None
    assert at("01:00") < decided.due_at <= at("02:00")
    redeclared = declare(kept(decided), "s", definition, at("01:30"), ())
    assert redeclared is not None
    assert fired(look(redeclared, at("01:30"), {definition.digest()})) == [at("01:00")]
    assert look(kept(decided), at("01:00") + UNDECLARED_RETENTION - 1).schedule is not None
    assert look(kept(decided), at("01:00") + UNDECLARED_RETENTION).schedule is None


def test_dormant_schedule_is_polled_with_backoff() -> None:
    """A minute after it came to rest, as its worker may only be late; then ever later, up to an hour."""
    definition = Definition(task=TASK, trigger=HOURLY)
    schedule = declare(None, "s", definition, at("00:30"), ())
    assert schedule is not None
    now, pauses = at("01:00"), []
    for _ in range(10):
        decided = look(schedule, now)
        assert decided.due_at is not None
        pauses.append((decided.due_at - now) // MINUTE)
        schedule, now = kept(decided), decided.due_at
    assert pauses[:5] == [1, 1, 2, 4, 8]
    assert max(pauses) == 60


def test_manual_run_does_not_affect_overlap() -> None:
    schedule = kept(look(made(Definition(task=TASK, trigger=EACH_MINUTE), at("01:00")), at("01:01")))
    running = schedule.state.tasks
    by_hand = [Decision("fired", at("01:01"), at("01:01"), 1, task=task, by_hand=True) for task in ("a", "b")]
    schedule = schedule._replace(state=with_decisions(schedule.state, by_hand))
    assert not look(schedule, at("01:02"), unfinished=running).messages


def test_manual_schedule_persists_without_workers() -> None:
    first_version, two = Definition(task=TASK, trigger=HOURLY), Definition(task=TASK, trigger=HOURLY, jitter=SECOND)
    schedule = made(first_version, at("00:30"))
    assert define(schedule, "s", first_version, at("00:40")) is None
    changed = define(schedule, "s", two, at("00:40"))
    assert changed is not None
    assert [version.number for version in changed.versions] == [1, 2]
    assert len(look(changed, at("01:00")).messages) == 1


def test_definitions_are_compared_by_value() -> None:
    plain = Definition(task=TASK, trigger=HOURLY)
    assert plain.digest() == Definition(task=TASK, trigger=HOURLY, most=int("1000"), grace=int("60000000")).digest()
    variants = [
        Definition(task=replace(TASK, queue="other"), trigger=HOURLY),
        Definition(task=replace(TASK, priority=4), trigger=HOURLY),
        Definition(task=TASK, trigger=Cron("0 * * * *", "Europe/Warsaw")),
        Definition(task=TASK, trigger=HOURLY, overlap="allow"),
        Definition(task=TASK, trigger=HOURLY, end_at=5),
    ]
    assert len({variant.digest() for variant in (plain, *variants)}) == 6


def test_change_or_resume_skips_earlier_ticks() -> None:
    first_version, two = Definition(task=TASK, trigger=HOURLY), Definition(task=TASK, trigger=EACH_MINUTE)
    changed = define(made(first_version, at("00:30")), "s", two, at("01:30:00.5"))
    assert changed is not None
    assert look(changed, at("01:30:59")).messages == []
    racing = define(made(first_version, at("00:30")), "s", two, at("01:00:00.5"))
    assert racing is not None
    assert fired(look(racing, at("01:00:01"))) == [at("01:00")]
    paused = pause(made(two, at("00:30")), at("00:30:30"), True)
    assert paused is not None
    assert not look(paused, at("01:30")).messages
    assert pause(paused, at("01:30"), True) is None
    resumed = pause(paused, at("01:30:01"), False)
    assert resumed is not None
    assert look(resumed, at("01:30:59")).messages == []
    assert fired(look(resumed, at("01:31"))) == [at("01:31")]


def test_an_interval_counts_from_the_epoch() -> None:
    definition = Definition(task=TASK, trigger=Interval(5 * MINUTE))
    for begin in ("01:01:07", "01:04:59.999999"):
        assert next(ticks(definition, at(begin))) == at("01:05")


def test_one_off_schedule_fires_once() -> None:
    """Even if the time has only just passed. Afterwards the schedule is not checked again."""
    for begin in ("00:59", "01:00:01"):
        schedule = made(Definition(task=TASK, trigger=Once(at("01:00"))), at(begin))
        decided = look(schedule, at("01:00:01"))
        assert fired(decided) == [at("01:00")]
        assert decided.due_at is None
        assert look(kept(decided), at("01:00:02")).messages == []


def test_ticks_stay_between_start_and_end() -> None:
    definition = Definition(task=TASK, trigger=EACH_MINUTE, start_at=at("01:10"), end_at=at("01:12"))
    assert list(ticks(definition, at("01:00"))) == [at("01:10"), at("01:11"), at("01:12")]


def test_schedules_are_polled_at_least_hourly() -> None:
    """At different minutes, whatever the next tick is: the rules of zones may have changed."""
    due_minutes = set()
    for n in range(50):
        schedule = define(None, f"s{n}", Definition(task=TASK, trigger=Cron("0 0 1 1 *")), at("01:00"))
        assert schedule is not None
        due = look(schedule, at("01:00")).due_at
        assert due is not None
        assert at("01:00") < due <= at("01:00") + HOUR
        due_minutes.add(due // MINUTE)
    assert len(due_minutes) > 20
