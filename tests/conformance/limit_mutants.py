"""Mutants of key and partition limits: slots, parking, missed slots and max_running."""

from __future__ import annotations

from typing import Any

import pytest
from sortedcontainers import SortedList

from taskmq.message import Message
from taskmq.policy import claim, key_rate
from taskmq.policy.key_line import KeyLine
from taskmq.policy.key_usage import NOW, KeyUsage
from taskmq.policy.limits import Parking
from taskmq.policy.order import Key
from taskmq.policy.parked_lists import Waiter, WaitingTask
from taskmq.queue import Limit, Rate
from taskmq.transport.memory import MemoryTransport
from taskmq.transport.memory.limits import Limits, ParkedTasks
from taskmq.transport.memory.records import PartitionRecord, QueueRecord, TaskRecord
from taskmq.transport.memory.unparking import Fronts
from tests.conformance.mutants import mutant, wrap


class Forgetful(SortedList[Any]):
    """Takes everything and has nothing."""

    def add(self, value: Any) -> None:
        """Forget it."""

    def remove(self, value: Any) -> None:
        """There is nothing to remove."""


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
def limit_counted_by_queue(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(QueueRecord, "limits", property(_own_limits), raising=False)
    patch.setattr(QueueRecord, "__setattr__", _without_limits)
    patch.setattr(MemoryTransport, "_release", _release_own)


def _own_limits(queue: QueueRecord) -> Limits:
    own: Limits = queue.__dict__.setdefault("own_limits", Limits())
    return own


def _without_limits(queue: QueueRecord, name: str, value: Any) -> None:
    if name != "limits":
        object.__setattr__(queue, name, value)


def _release_own(store: Any, task: TaskRecord) -> None:
    assert task.partition is not None
    task.queue.leases.remove((task.lease_until, task.seq))
    task.partition.running.remove(task.key())
    task.queue.running -= 1
    if task.limit is not None:
        task.queue.limits.release(task.limit)


def _lost_without_release(original: Any, store: Any, task: TaskRecord, *args: Any) -> None:
    limit, task.limit = task.limit, None
    try:
        original(store, task, *args)
    finally:
        task.limit = limit


@mutant("limits")
def limit_slot_kept_by_a_lost_lease(patch: pytest.MonkeyPatch) -> None:
    wrap(patch, MemoryTransport, "_count_expiry", _lost_without_release)


@mutant("limits")
def limit_slot_kept_by_the_rest_of_a_run(patch: pytest.MonkeyPatch) -> None:
    wrap(patch, MemoryTransport, "_hand_back", _lost_without_release)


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


@mutant("limits")
def limits_of_ended_keys_stay(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Limits, "_is_in_use", lambda *_: True)
    patch.setattr(KeyLine, "kept_until", 2**60)


# ── parking ──


@mutant("parking")
def parked_return_at_the_end_of_the_line(patch: pytest.MonkeyPatch) -> None:
    def make_ready(original: Any, queue: QueueRecord, task: TaskRecord, partition: PartitionRecord) -> None:
        if was_parked.pop(task.id, False):
            del queue.tasks[task.seq]
            task.seq += 10**6
            queue.tasks[task.seq] = task
        original(queue, task, partition)

    def unpark(original: Any, queue: QueueRecord, task: TaskRecord) -> None:
        original(queue, task)
        was_parked[task.id] = True

    was_parked: dict[str, bool] = {}
    wrap(patch, QueueRecord, "unpark", unpark)
    wrap(patch, QueueRecord, "make_ready", make_ready)


@mutant("parking")
def parked_return_last_in_first_out(patch: pytest.MonkeyPatch) -> None:
    def last_of_lane(waiting: ParkedTasks, lane: str) -> WaitingTask | None:
        return waiting.get(waiting._keys_by_lane[lane][-1][-1]) if lane in waiting._keys_by_lane else None

    patch.setattr(ParkedTasks, "first_of_lane", last_of_lane)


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


@mutant("customers")
def orders_take_their_own_turns(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(QueueRecord, "_lend_heads", lambda _: None)


@mutant("customers")
def lent_task_is_never_recalled(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(QueueRecord, "recall", lambda *_: None)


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
def parking_consumes_an_attempt(patch: pytest.MonkeyPatch) -> None:
    def park(original: Any, queue: QueueRecord, task: TaskRecord) -> None:
        task.attempts += 1
        original(queue, task)

    wrap(patch, QueueRecord, "park", park)


@mutant("parking")
def parking_is_unbounded(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Parking, "may_park", lambda parking: True)


@mutant("parking")
def parking_stops_silently(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Parking, "is_over_limit", False)


@mutant("parking")
def full_keys_fill_the_line(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Limits, "admits", lambda *_: True)


@mutant("parking")
def full_keys_park_behind_ordered_heads(patch: pytest.MonkeyPatch) -> None:
    def enter(original: Any, queue: QueueRecord, task: TaskRecord) -> None:
        partition = queue.partition_for(task.code)
        if task.limit is not None and partition.ordered and not queue.limits.admits(*task.in_line()):
            task.partition = partition
            queue.park(task)
        else:
            original(queue, task)

    wrap(patch, QueueRecord, "enter", enter)


@mutant("parking")
def ordered_partition_does_not_wait_for_its_parked_head(patch: pytest.MonkeyPatch) -> None:
    def park(original: Any, queue: QueueRecord, task: TaskRecord) -> None:
        original(queue, task)
        if task.partition is not None:
            task.partition.parked = Forgetful()

    wrap(patch, QueueRecord, "park", park)


@mutant("parking")
def parallel_partition_waits_for_its_parked_task(patch: pytest.MonkeyPatch) -> None:
    def park(original: Any, queue: QueueRecord, task: TaskRecord) -> None:
        original(queue, task)
        if task.partition is not None and task.partition is not queue.unpartitioned and not task.partition.ordered:
            task.partition.parked.add(task.key())

    def unpark(original: Any, queue: QueueRecord, task: TaskRecord) -> None:
        original(queue, task)
        if task.partition is not None and task.partition is not queue.unpartitioned and not task.partition.ordered:
            task.partition.parked.remove(task.key())

    wrap(patch, QueueRecord, "park", park)
    wrap(patch, QueueRecord, "unpark", unpark)


@mutant("parking")
def parked_tasks_do_not_expire(patch: pytest.MonkeyPatch) -> None:
    def expire(original: Any, store: Any, queue: QueueRecord, now: int, limit: int) -> int:
        parked_entries = [at for at in queue.expiring if queue.tasks[at[1]].location == TaskRecord.PARKED]
        for at in parked_entries:
            queue.expiring.remove(at)
        try:
            return int(original(store, queue, now, limit))
        finally:
            queue.expiring.update(parked_entries)

    wrap(patch, MemoryTransport, "_expire", expire)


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


@mutant("key_rates")
def key_rate_token_is_not_passed_on(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Limits, "open", lambda limits, queue, maximum: 0)


@mutant("key_rates")
def key_rate_next_token_untold(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Limits, "opens_at", lambda limits, queue: None)


# ── missed slots ──


@mutant("missed")
def missed_slot_is_not_passed_on(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(KeyLine, "revoke", lambda *_: None)


@mutant("missed")
def slot_of_a_stopped_partition_is_not_passed_on(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(QueueRecord, "release_missed_slots", lambda queue: queue._stopped.clear())


@mutant("missed")
def slot_of_an_ended_task_is_not_passed_on(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(QueueRecord, "drop", lambda queue, task: queue.leave(task))


@mutant("missed")
def slot_of_an_overtaken_head_is_not_passed_on(patch: pytest.MonkeyPatch) -> None:
    def enter(original: Any, queue: QueueRecord, task: TaskRecord) -> None:
        revoke, queue.limits.revoke = queue.limits.revoke, lambda *limit: None  # type: ignore[method-assign]
        try:
            original(queue, task)
        finally:
            queue.limits.revoke = revoke  # type: ignore[method-assign]

    wrap(patch, QueueRecord, "enter", enter)


@mutant("missed")
def return_to_a_stopped_partition_counts(patch: pytest.MonkeyPatch) -> None:
    """A task that returns to a partition which cannot give it counts as the return that was owed."""
    wrap(patch, Fronts, "front", lambda original, *arguments: original(*arguments)._replace(can_start=True))


# ── partition limits ──


@mutant("partition_limits")
def partition_max_running_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(PartitionRecord, "room", lambda partition: None)


@mutant("partition_limits")
def partition_max_running_set_by_the_first_task_only(patch: pytest.MonkeyPatch) -> None:
    def enter(original: Any, queue: QueueRecord, task: TaskRecord) -> None:
        max_running = queue.partition_for(task.code).max_running
        original(queue, task)
        if max_running is not None and task.partition is not None and task.partition is not queue.unpartitioned:
            task.partition.max_running = max_running
            queue.update_eligibility(task.partition)

    wrap(patch, QueueRecord, "enter", enter)


@mutant("partition_limits")
def partition_max_running_lost_with_a_task_that_names_none(patch: pytest.MonkeyPatch) -> None:
    def enter(original: Any, queue: QueueRecord, task: TaskRecord) -> None:
        partition = task.message.partition
        if partition is not None and partition.max_running is None:
            queue.partition_for(task.code).max_running = None
        original(queue, task)

    wrap(patch, QueueRecord, "enter", enter)


@mutant("partition_limits")
def partition_max_running_set_before_the_task_is_due(patch: pytest.MonkeyPatch) -> None:
    def accept(original: Any, store: Any, message: Message, now: int) -> None:
        partition = store._queue(message.queue).partitions.get(message.partition.code if message.partition else "")
        if partition is not None and message.partition is not None and message.partition.max_running is not None:
            partition.max_running = message.partition.max_running
            store._queue(message.queue).update_eligibility(partition)
        original(store, message, now)

    wrap(patch, MemoryTransport, "_accept", accept)
