"""Mutants of key and partition limits: slots, parking, missed slots and max_running."""

from __future__ import annotations

from typing import Any

import pytest
from sortedcontainers import SortedList

from taskmq.message import Message
from taskmq.policy import claim, key_rate
from taskmq.policy.limits import LimitedKey, ParkedCounters, Parking
from taskmq.policy.order import Key
from taskmq.queue import Limit, Rate
from taskmq.transport.memory import MemoryTransport
from taskmq.transport.memory.limits import Limits, ParkedList, ParkedTasks
from taskmq.transport.memory.records import PartitionRecord, QueueRecord, TaskRecord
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
    patch.setattr(Limits, "free", lambda limits, limit: limit.n)


@mutant("limits")
def limit_n_of_the_task_ignored(patch: pytest.MonkeyPatch) -> None:
    """The largest n that the key has seen goes for all."""
    most: dict[tuple[int, str], int] = {}

    def free(original: Any, limits: Limits, limit: Limit) -> int:
        at = (id(limits), limit.key)
        most[at] = max(most.get(at, 0), limit.n)
        return int(original(limits, Limit(limit.key, most[at])))

    wrap(patch, Limits, "free", free)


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
    patch.setattr(LimitedKey, "is_unused", lambda key: False)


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
    def first(original: Any, waiting: ParkedTasks) -> Key:
        *_, seq, _ = waiting._order[-1]
        return waiting._tags[seq][0]

    wrap(patch, ParkedTasks, "first", first)


@mutant("parking")
def parked_return_first_in_first_out(patch: pytest.MonkeyPatch) -> None:
    """Return parked tasks in parking order, regardless of their partition."""
    patch.setattr(ParkedCounters, "next_fairness_tag", lambda parked_list, last, weight: 0)


@mutant("parking")
def parked_return_without_weights(patch: pytest.MonkeyPatch) -> None:
    wrap(
        patch,
        ParkedCounters,
        "next_fairness_tag",
        lambda original, parked_list, last, weight: original(parked_list, last, 1),
    )


@mutant("parking")
def parked_partitions_join_at_zero(patch: pytest.MonkeyPatch) -> None:
    """A partition that comes late to a full key has its whole past to catch up."""
    wrap(
        patch,
        ParkedCounters,
        "next_fairness_tag",
        lambda original, parked_list, last, weight: 0 if last is None else original(parked_list, last, weight),
    )


@mutant("parking")
def parked_return_by_tag_within_a_partition(patch: pytest.MonkeyPatch) -> None:
    """The turn belongs to the task that was parked first, not to its partition's first task."""

    def first(original: Any, waiting: ParkedTasks) -> Key:
        *_, seq, _ = waiting._order[0]
        return waiting._tags[seq][0]

    wrap(patch, ParkedTasks, "first", first)


@mutant("parking")
def parked_never_return(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(QueueRecord, "return_parked", lambda queue, limit: 0)


@mutant("parking")
def parked_tasks_all_return_together(patch: pytest.MonkeyPatch) -> None:
    def release(original: Any, key: Any) -> None:
        original(key)
        for parked_list in key.parked_lists.values():
            parked_list.returns_due = parked_list.parked

    def count_returns_due(key: Any, queue: str, n: int) -> int:
        parked_list = key.parked_lists.get((queue, n))
        return min(parked_list.returns_due, parked_list.parked) if parked_list is not None else 0

    wrap(patch, LimitedKey, "release", release)
    patch.setattr(LimitedKey, "count_returns_due", count_returns_due)


@mutant("parking")
def parked_return_to_one_queue_only(patch: pytest.MonkeyPatch) -> None:
    def release(key: Any) -> None:
        key.running -= 1
        for queue, n in list(key.parked_lists)[:1]:
            key.replace_missed_return(queue, n)

    patch.setattr(LimitedKey, "release", release)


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
    def enter(original: Any, queue: QueueRecord, task: TaskRecord) -> None:
        free, queue.limits.free = queue.limits.free, lambda limit: limit.n  # type: ignore[method-assign]
        try:
            original(queue, task)
        finally:
            queue.limits.free = free  # type: ignore[method-assign]

    wrap(patch, QueueRecord, "enter", enter)


@mutant("parking")
def full_keys_park_behind_ordered_heads(patch: pytest.MonkeyPatch) -> None:
    def enter(original: Any, queue: QueueRecord, task: TaskRecord) -> None:
        partition = queue.partition_for(task.code)
        if task.limit is not None and partition.ordered and queue.limits.free(task.limit) <= 0:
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
    def release(original: Any, key: LimitedKey[Any]) -> None:
        key.booked_until = key.now
        original(key)

    wrap(patch, LimitedKey, "release", release)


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

    def start(original: Any, key: LimitedKey[Any], limit: Limit, *args: Any) -> None:
        original(key, limit, *args)
        if limit.pace is not None:
            at = (id(key), limit.pace)
            booked[at] = key_rate.book(limit.pace, booked.get(at, 0), key.now)

    def free(original: Any, key: LimitedKey[Any], limit: Limit) -> int:
        whole = key.booked_until
        key.booked_until = booked.get((id(key), limit.pace), 0) if limit.pace is not None else 0
        try:
            return int(original(key, limit))
        finally:
            key.booked_until = whole

    wrap(patch, LimitedKey, "start", start)
    wrap(patch, LimitedKey, "free", free)


@mutant("key_rates")
def key_rate_token_is_not_passed_on(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Limits, "open", lambda limits, queue, maximum: 0)


@mutant("key_rates")
def key_rate_next_token_untold(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Limits, "opens_at", lambda limits, queue: None)


# ── missed slots ──


@mutant("missed")
def missed_slot_is_not_passed_on(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Limits, "missed", lambda limits, parked_list: None)


@mutant("missed")
def slot_of_a_stopped_partition_is_not_passed_on(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(QueueRecord, "release_missed_slots", lambda queue: queue._stopped.clear())


@mutant("missed")
def slot_of_an_ended_task_is_not_passed_on(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(QueueRecord, "drop", lambda queue, task: queue.leave(task))


@mutant("missed")
def slot_of_an_overtaken_head_is_not_passed_on(patch: pytest.MonkeyPatch) -> None:
    def enter(original: Any, queue: QueueRecord, task: TaskRecord) -> None:
        missed, queue.limits.missed = queue.limits.missed, lambda *limit: None  # type: ignore[method-assign]
        try:
            original(queue, task)
        finally:
            queue.limits.missed = missed  # type: ignore[method-assign]

    wrap(patch, QueueRecord, "enter", enter)


@mutant("missed")
def return_to_a_stopped_partition_counts(patch: pytest.MonkeyPatch) -> None:
    """A task that returns to a partition which cannot give it counts as the return that was owed."""

    def next_to_return(original: Any, limits: Limits, parked_list: ParkedList) -> Key | None:
        key: Key | None = original(limits, parked_list)
        if key is not None:
            limits._keys[parked_list.key].record_return(parked_list.queue_handler, parked_list.limit)
        return key

    wrap(patch, Limits, "next_to_return", next_to_return)
    patch.setattr(Limits, "returned", lambda *_: None)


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
