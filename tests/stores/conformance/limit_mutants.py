"""Mutants of key and partition limits: slots, parking, missed slots and max_running."""

from typing import Any

import pytest

from taskmq._model.queue import Limit, Rate
from taskmq._rules import claim, key_rate
from taskmq._rules.key_line import KeyLine
from taskmq._rules.key_usage import NOW, KeyUsage
from taskmq._rules.limits import Parking
from taskmq._rules.order import Key
from taskmq._rules.parked_lists import Waiter
from tests.stores.conformance.mutants import mutant, wrap

# ── limits by key ──


@mutant("limits")
def limits_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(KeyUsage, "room_at", lambda *_: NOW)


@mutant("limits")
def limit_n_of_the_task_ignored(patch: pytest.MonkeyPatch) -> None:
    """The largest n that the key has seen goes for all."""
    most: dict[tuple[int, str], int] = {}

    def room_at(original: Any, usage: KeyUsage, limit: Limit, *demand: int) -> int:
        at = (id(usage), limit.key)
        most[at] = max(most.get(at, 0), limit.n)
        return int(original(usage, Limit(limit.key, most[at]), *demand))

    wrap(patch, KeyUsage, "room_at", room_at)


@mutant("limits")
def limit_of_a_follower_ignored(patch: pytest.MonkeyPatch) -> None:
    def follow(original: Any, queue: claim.Queue, partition: claim.Flow) -> Key | None:
        key: Key | None
        gate, queue.gate = queue.gate, None
        try:
            key = original(queue, partition)
        finally:
            queue.gate = gate
        if key is not None and gate is not None:
            gate.start(key)
        return key

    wrap(patch, claim.Queue, "follow", follow)


# ── parking ──


@mutant("parking")
def parked_return_first_in_first_out(patch: pytest.MonkeyPatch) -> None:
    """Return parked tasks in parking order, regardless of their partition."""
    patch.setattr(KeyLine, "_stamp", lambda *_: 1)


@mutant("parking", "key_turns")
def parked_return_without_weights(patch: pytest.MonkeyPatch) -> None:
    wrap(patch, KeyLine, "_stamp", lambda original, line, list_id, task, _: original(line, list_id, task, 1))


@mutant("parking")
def parked_never_return(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(KeyLine, "serve", lambda *_: 0)


@mutant("parking")
def parked_tasks_all_return_together(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(KeyLine, "_defer", lambda *_: False)


@mutant("parking")
def parked_return_to_one_queue_only(patch: pytest.MonkeyPatch) -> None:
    def release(original: Any, line: KeyLine) -> None:
        original(line)
        for parked_list in list(line.lists.values())[1:]:
            parked_list.is_due = False

    wrap(patch, KeyLine, "release", release)
    patch.setattr(KeyLine, "open_lists", lambda *_: None)


@mutant("key_turns")
def turns_at_a_key_ignore_costs(patch: pytest.MonkeyPatch) -> None:
    wrap(patch, KeyLine, "_turn_length", lambda original, line, limit, _, weight: original(line, limit, 1, weight))


@mutant("key_turns")
def cancelled_task_takes_its_turn_with_it(patch: pytest.MonkeyPatch) -> None:
    wrap(patch, KeyLine, "advance_lane", lambda original, *arguments: original(*arguments[:-1], ()))


@mutant("key_turns")
def budget_is_saved_for_a_stopped_partition(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(KeyLine, "recheck_fronts", lambda *_: None)


@mutant("key_turns")
def no_room_is_left_for_other_queues(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Waiter, "demand_at", lambda *_: 0)


@mutant("key_turns")
def room_is_left_forever(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Waiter, "demand_at", lambda *_: 1)


@mutant("limit_rules")
def tasks_keep_their_copies(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(KeyLine, "limit_of", lambda _, list_id: list_id.limit)


@mutant("limit_rules")
def parked_tasks_miss_a_change_of_the_rules(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(KeyLine, "follow_rules", lambda *_: None)


@mutant("parking")
def parking_takes_a_turn_between_queues(patch: pytest.MonkeyPatch) -> None:
    def park(original: Any, queue: claim.Queue, partition: claim.Flow) -> None:
        queue.served += 1
        original(queue, partition)

    wrap(patch, claim.Queue, "_park", park)


@mutant("parking")
def parking_takes_a_turn_between_partitions(patch: pytest.MonkeyPatch) -> None:
    def park(original: Any, queue: claim.Queue, partition: claim.Flow) -> None:
        if queue.clocks is not None:
            queue.clocks.take_turn(0, partition.tag)
            partition.tag_priority = None
        original(queue, partition)

    wrap(patch, claim.Queue, "_park", park)


@mutant("parking")
def parking_is_unbounded(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Parking, "may_park", lambda parking: True)


@mutant("parking")
def parking_stops_silently(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Parking, "is_over_limit", False)


# ── rates by key ──


@mutant("key_rates")
def key_rate_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(key_rate, "tokens", lambda rate, *_: key_rate.burst(rate))


@mutant("key_rates")
def key_rate_token_returned_at_the_end(patch: pytest.MonkeyPatch) -> None:
    def release(original: Any, line: KeyLine) -> None:
        line.usage.booked_until = line.usage.now
        original(line)

    wrap(patch, KeyLine, "release", release)


@mutant("key_rates")
def key_rate_bucket_overfull(patch: pytest.MonkeyPatch) -> None:
    """A start books from where the last one ended, however long ago that was."""
    wrap(patch, key_rate, "book", lambda original, rate, booked, now: original(rate, booked, booked or now))


@mutant("key_rates")
def key_rate_resets_with_each_start(patch: pytest.MonkeyPatch) -> None:
    wrap(patch, key_rate, "book", lambda original, rate, booked, now: original(rate, now, now))


@mutant("key_rates")
def key_rate_of_each_rate_its_own(patch: pytest.MonkeyPatch) -> None:
    """Tasks with different rates share no bucket."""
    booked: dict[tuple[int, Rate], int] = {}

    def start(original: Any, key: KeyUsage, limit: Limit, *args: Any) -> None:
        original(key, limit, *args)
        if limit.pace is not None:
            at = (id(key), limit.pace)
            booked[at] = key_rate.book(limit.pace, booked.get(at, 0), key.now)

    def tokens_at(original: Any, key: KeyUsage, limit: Limit, task_count: int) -> int:
        whole = key.booked_until
        key.booked_until = booked.get((id(key), limit.pace), 0) if limit.pace is not None else 0
        try:
            return int(original(key, limit, task_count))
        finally:
            key.booked_until = whole

    wrap(patch, KeyUsage, "start", start)
    wrap(patch, KeyUsage, "tokens_at", tokens_at)


# ── missed slots ──


@mutant("missed")
def missed_slot_is_not_passed_on(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(KeyLine, "revoke", lambda *_: None)
