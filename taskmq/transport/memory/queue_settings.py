"""Change the settings of a queue in the memory store, and sort its tasks by them."""

from __future__ import annotations

from sortedcontainers import SortedList

from taskmq.policy import partition_settings
from taskmq.policy.order import SEQ, band_of
from taskmq.policy.time_share import QueueDurations, TimeShare
from taskmq.queue import QueueConfig
from taskmq.transport.memory.ready_lists import ReadyLists
from taskmq.transport.memory.records import BATCH, QueueRecord
from taskmq.transport.protocols.queue_config import StoredConfig


def configure(queue: QueueRecord, config: QueueConfig, marked: frozenset[str] | None = frozenset()) -> None:
    """Apply settings. ``marked`` names those set by operators. A new rate starts with a full bucket."""
    queue.marked = marked or frozenset()
    if config.rate != queue.config.rate:
        queue.level = None
    changes_turns = (config.aging_us, config.share) != (queue.aging_us, queue.config.share)
    if changes_turns and "time" in (config.share, queue.config.share):
        queue.clocks.expire_accounts()
        queue.clocks.time_share = None
    queue.config = config
    queue.paused = config.paused
    queue.configured = True
    if config.aging_us != queue.aging_us:
        queue.has_turns = not config.aging_us
        queue.limits.sort_lists(queue.name, has_lanes=queue.has_turns)
        _reorder(queue, config.aging_us)
    if config.share == "time" and queue.clocks.time_share is None:
        queue.clocks.time_share = TimeShare(QueueDurations(), lambda: queue.limits.now)
        queue.clocks.set_unpartitioned_count(queue.unpartitioned.running_count)
    if config.aging_us and queue.has_turns != (config.share is not None):
        _switch_turns(queue, has_turns=config.share is not None)
    former_plan, queue.plan = queue.plan, partition_settings.plan_of(config)
    if queue.partitions and (names := partition_settings.changed_names(former_plan, queue.plan)):
        _roll_out_plan(queue, names)


def _roll_out_plan(queue: QueueRecord, names: set[str]) -> None:
    """Copy these settings of the queue's plan into its parallel partitions."""
    queue.promote(queue.limits.now, BATCH)
    for _, partition in sorted(queue.partitions.items()):
        if not partition.ordered:
            partition_settings.change_plan(partition, queue.plan, names)
            queue.follow_settings(partition)
    queue.finish_operation()


def _switch_turns(queue: QueueRecord, *, has_turns: bool) -> None:
    """Start or end the turns of an aging queue. The partitions join the first round in their serving order."""
    partitions = [queue.partitions[turn[-1]] for turn in queue.turns.walk()]
    queue.has_turns = has_turns
    queue.limits.sort_lists(queue.name, has_lanes=has_turns)
    for partition in partitions:
        partition.tag_priority = None
        queue.update_eligibility(partition)


def _reorder(queue: QueueRecord, aging_us: int) -> None:
    """Sort all tasks by the new order, and reset the turns of partitions (model.md §4)."""
    partitions = [queue.unpartitioned, *queue.partitions.values()]
    heads = [(partition, queue.head(partition)) for partition in partitions if partition.ordered and partition.live]
    queue.aging_us = aging_us
    queue.clocks.reset_unpartitioned()
    for partition in partitions:
        partition.places, partition.granted = None, ()
        previous_ready, partition.ready = partition.ready, ReadyLists()
        for task in (queue.tasks[key[SEQ]] for key in previous_ready.walk()):
            partition.ready.add(task.key(), task.spec)
        partition.running = SortedList(queue.tasks[key[SEQ]].key() for key in partition.running)
        partition.parked = SortedList(queue.tasks[key[SEQ]].key() for key in partition.parked)
        partition.live = partition.live or partition.eligible()
        # All partitions restart with the same tag.
        partition.tag, partition.tag_priority = 0, band_of(head) if (head := partition.head()) else None
        queue.update_eligibility(partition)
    for task in queue.tasks.values():
        if task.location == task.PARKED:
            list_id, waiting_task = task.in_line()
            queue.limits.reorder(list_id, task.key(), waiting_task)
    for partition, previous_head in heads:
        if queue.head(partition) is not previous_head:
            queue.release_missed_slot(previous_head)
    queue.finish_operation()


def stored_config(queue: QueueRecord) -> StoredConfig:
    """Return the settings and the names of those that operators have set."""
    marked = queue.marked if queue.paused == queue.config.paused else queue.marked | {"paused"}
    return StoredConfig(queue.settings(), marked)
