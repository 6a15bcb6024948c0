"""Mutants of schedules: storage, tick selection and the resulting tasks."""

import random
from collections.abc import Iterator, Sequence
from itertools import islice, takewhile
from typing import Any

import pytest
from msgspec.structs import replace

from taskmq._model.message import Message
from taskmq._rules import cron
from taskmq._rules import schedule as policy
from taskmq._rules.schedule import Definition, Interval, Schedule, Version
from taskmq._stores.base import Enqueue
from taskmq._stores.sql.sqlite.memory import MemoryStore
from taskmq._stores.values.scheduling import DueSchedules, LookForDue, WriteSchedule
from taskmq.errors import QueueFull
from tests.stores.conformance.mutants import mutant, wrap
from tests.stores.scenarios import schedules as scenarios

Writes = Sequence[WriteSchedule]

# ── the row ──


@mutant("schedules")
def tick_enqueued_although_others_were_faster(patch: pytest.MonkeyPatch) -> None:
    def write(original: Any, store: Any, writes: Writes) -> list[bool]:
        done: list[bool] = original(store, writes)
        for write, fresh in zip(writes, done, strict=True):
            if not fresh:
                store.enqueue(Enqueue(messages=write.messages))
        return done

    wrap(patch, MemoryStore, "write_schedules", write)


@mutant("schedules")
def tick_is_fired_by_every_worker(patch: pytest.MonkeyPatch) -> None:
    def due(original: Any, store: Any, params: LookForDue) -> DueSchedules:
        due: DueSchedules = original(store, replace(params, late=0))
        return due

    wrap(patch, MemoryStore, "due_schedules", due)


@mutant("schedules")
def tick_lost_to_a_full_queue(patch: pytest.MonkeyPatch) -> None:
    def write(original: Any, store: Any, writes: Writes) -> list[bool]:
        try:
            done: list[bool] = original(store, writes)
        except QueueFull:
            if len(writes) > 1 or writes[0].seen is None:
                raise
            done = original(store, [replace(writes[0], messages=())])
        return done

    wrap(patch, MemoryStore, "write_schedules", write)


# ── which ticks fire ──


@mutant("schedules")
def tick_repeated_by_a_clock_set_back(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(policy, "_trusted_tick", lambda at, now: min(at, now))


@mutant("schedules")
def schedule_silenced_by_a_clock_that_was_ahead(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(policy, "_trusted_tick", lambda at, now: at)


@mutant("schedules")
def missed_ticks_make_up_the_oldest(patch: pytest.MonkeyPatch) -> None:
    def oldest(definition: Definition, after: int, until: int, maximum: int) -> list[int]:
        return list(islice(takewhile(lambda tick: tick <= until, policy.ticks(definition, after)), maximum))

    patch.setattr(policy, "newest", oldest)


@mutant("schedules")
def missed_ticks_are_all_made_up(patch: pytest.MonkeyPatch) -> None:
    def newest(original: Any, definition: Definition, after: int, until: int, maximum: int) -> list[int]:
        newest_ticks: list[int] = original(definition, after, until, policy.MAX_CATCH_UP)
        return newest_ticks

    wrap(patch, policy, "newest", newest)


@mutant("schedules")
def tick_fires_whatever_is_unfinished(patch: pytest.MonkeyPatch) -> None:
    patch.setitem(policy._UNFINISHED_TO_SKIP, "skip", policy.MAX_CATCH_UP)


@mutant("schedules")
def tick_joins_a_second_one_that_waits(patch: pytest.MonkeyPatch) -> None:
    patch.setitem(policy._UNFINISHED_TO_SKIP, "queue", policy.MAX_CATCH_UP)


@mutant("schedules")
def jitter_differs_between_processes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(policy, "delay", lambda name, tick, jitter: random.randrange(jitter) if jitter else 0)


@mutant("schedules")
def interval_counts_from_the_last_restart(patch: pytest.MonkeyPatch) -> None:
    def ticks(original: Any, trigger: Any, after: int) -> Iterator[int]:
        all_ticks: Iterator[int] = original(
            replace(trigger, anchor=after) if isinstance(trigger, Interval) else trigger, after
        )
        return all_ticks

    wrap(patch, policy, "fires", ticks)


@mutant("schedules")
def skipped_time_fires_an_hour_later(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(cron, "_exists", lambda wall, zone: True)


# ── what the task is like ──


def _message(patch: pytest.MonkeyPatch, **changes: Any) -> None:
    wrap(patch, policy, "message", lambda original, *args: replace(original(*args), **changes))


@mutant("schedules")
def tick_forgets_the_priority(patch: pytest.MonkeyPatch) -> None:
    _message(patch, priority=0)


@mutant("schedules")
def tick_forgets_the_tag(patch: pytest.MonkeyPatch) -> None:
    _message(patch, tags=())


@mutant("schedules")
def tick_that_waits_is_in_no_partition(patch: pytest.MonkeyPatch) -> None:
    _message(patch, partition=None)


@mutant("schedules")
def tick_made_up_has_all_its_time_again(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(policy, "_time_after", lambda start, duration: duration)


@mutant("schedules")
def past_tick_made_up_twice(patch: pytest.MonkeyPatch) -> None:
    def by_hand(original: Any, *args: Any) -> Message:
        message: Message = original(*args)
        return replace(message, key=None)

    wrap(patch, scenarios, "made_by_hand", by_hand)


# ── versions, and from when they count ──


@mutant("schedules")
def newest_version_is_always_in_force(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Schedule, "in_force", lambda schedule, declared: schedule.versions[-1])


@mutant("schedules")
def schedule_fires_although_undeclared(patch: pytest.MonkeyPatch) -> None:
    def in_force(original: Any, schedule: Schedule, declared: Any) -> Version:
        return original(schedule, declared) or schedule.versions[-1]

    wrap(patch, Schedule, "in_force", in_force)


@mutant("schedules")
def schedule_is_never_forgotten(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(policy, "UNDECLARED_RETENTION", 1000 * policy.DAY)


@mutant("schedules")
def version_changed_in_its_place(patch: pytest.MonkeyPatch) -> None:
    def changed(original: Any, schedule: Schedule, definition: Definition, now: int) -> Schedule:
        version = replace(schedule.versions[-1], definition=definition, digest=definition.digest())
        return schedule._replace(versions=(*schedule.versions[:-1], version))

    wrap(patch, policy, "_with_version", changed)


@mutant("schedules")
def resumed_schedule_makes_up_its_pause(patch: pytest.MonkeyPatch) -> None:
    def pause(schedule: Schedule, now: int, paused: bool) -> Schedule:
        return schedule._replace(state=replace(schedule.state, paused=paused))

    patch.setattr(policy, "pause", pause)


@mutant("schedules")
def restart_loses_what_fell_before(patch: pytest.MonkeyPatch) -> None:
    def define(original: Any, schedule: Schedule | None, name: str, definition: Definition, now: int) -> Schedule:
        changed: Schedule = original(schedule, name, definition, now) or schedule
        return changed._replace(state=replace(changed.state, at=now))

    wrap(patch, policy, "define", define)
