"""Mutants of the claim rule: order, delays, fairness, eligibility, partitions and runs."""

from typing import Any

import pytest
from msgspec.structs import replace

from taskmq._model.message import Message
from taskmq._rules import claim, endings, partition_settings, transitions
from taskmq._rules.partition_fairness import Clocks
from taskmq._stores.sql.operations import claim as claim_operation
from taskmq._stores.sql.operations import enqueue as enqueue
from taskmq._stores.sql.operations.queue_state import QueueState
from taskmq._stores.sql.rows.partitions import PartitionRow
from tests.stores.conformance.mutants import mutant, wrap

# ── fairness ──


@mutant("fairness")
def no_clamp_for_late_queues(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(claim, "CATCH_UP", 1e12)


@mutant("fairness")
def clamp_not_written_back(patch: pytest.MonkeyPatch) -> None:
    def next_queue(original: Any, candidates: Any, competitors: Any) -> claim.Queue:
        before = {queue.name: queue.served for queue in candidates}
        chosen: claim.Queue = original(candidates, competitors)
        chosen.served = before[chosen.name] + 1
        return chosen

    wrap(patch, claim, "_next_queue", next_queue)


@mutant("fairness")
def aging_queue_competes_with_its_priority(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(claim.Queue, "band", lambda queue: 9)


# ── partitions and runs ──


@mutant("turns")
def partition_weights_ignored(patch: pytest.MonkeyPatch) -> None:
    def stamp(original, clocks, partition, priority):
        weight, partition.weight = partition.weight, 1
        original(clocks, partition, priority)
        partition.weight = weight

    wrap(patch, Clocks, "stamp", stamp)


@mutant("turns")
def turns_do_not_advance_the_clock(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Clocks, "take_turn", lambda clocks, priority, tag: None)


@mutant("turns")
def one_clock_for_all_priorities(patch: pytest.MonkeyPatch) -> None:
    for name in ("_tick", "take_turn"):
        wrap(patch, Clocks, name, lambda method, clocks, priority, *args: method(clocks, 0, *args))


@mutant("turns")
def tag_is_kept_when_the_priority_changes(patch: pytest.MonkeyPatch) -> None:
    def stamp(original, clocks, partition, priority):
        if partition.tag_priority is None:
            original(clocks, partition, priority)

    wrap(patch, Clocks, "stamp", stamp)


@mutant("limit_control")
def tasks_overwrite_an_operator_s_setting(patch: pytest.MonkeyPatch) -> None:
    def declare(original, partition, declaration, plan):
        partition.declared_weight = partition.declared_max_running = None
        return original(partition, declaration, plan)

    wrap(patch, partition_settings, "apply_declaration", declare)


@mutant("partitions")
def partition_retry_blocks_only_its_task(patch: pytest.MonkeyPatch) -> None:
    wrap(
        patch,
        transitions,
        "settled",
        lambda f, outcome, now, **about: f(outcome, now, **{**about, "partitioned": False}),
    )


@mutant("runs")
def no_followers(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(claim, "_take_followers", lambda *args: None)


# ── the SQL store's claims ──


@mutant("order")
def priority_ignored(patch: pytest.MonkeyPatch) -> None:
    def accept(original: Any, queue_state: QueueState, message: Message, *args: Any) -> Any:
        return original(queue_state, replace(message, priority=0), *args)

    wrap(patch, enqueue, "_accept", accept)


@mutant("delays")
def delays_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(enqueue, "begins_at", lambda message, now: now)


@mutant("gates")
def max_running_counts_no_tasks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(claim_operation, "_room", lambda row, now: row.max_running)


@mutant("partitions")
def ordered_partition_not_exclusive(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(PartitionRow, "eligible", lambda partition: partition.head is not None and not partition.stopped())


@mutant("partitions")
def delayed_head_overtaken(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(QueueState, "block", lambda *_: None)


@mutant("hold")
def hold_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(endings, "can_hold", lambda code: False)


@mutant("customers")
def lent_task_is_never_recalled(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(QueueState, "recall", lambda *_, **__: None)


@mutant("partition_limits")
def partition_max_running_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(PartitionRow, "room", lambda partition: None)


@mutant("partition_rates")
def partition_rate_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(QueueState, "_enforce_rate", lambda *_: None)
    patch.setattr(claim.Flow, "apply_rate", lambda *_: None)
