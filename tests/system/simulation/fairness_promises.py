"""The promises of scheduling (model.md §10), each as one check of an endless workload. Checks yield violations."""

import math
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import accumulate, combinations, pairwise

from tests.system.simulation.endless_load import BACKLOG_SIZE, Source, Start, Workload, room_of


def _backlogs(workload: Workload) -> list[Source]:
    """Return the flows that can always start a task, and that take turns."""
    return [
        source
        for source in workload.sources
        if source.kind == "backlog"
        and not source.operator_cap
        and (source.queue != workload.aging_queue or workload.share)
    ]


def _ordinary_starts(workload: Workload) -> list[Start]:
    """Return the starts of priority 0, at the key if the workload has one."""
    return [start for start in workload.starts if start.task.priority == 0 and (start.source.limit or not workload.key)]


def _spread(amounts: Iterable[float]) -> float:
    """Return the largest sum of consecutive amounts, in either direction."""
    sums = list(accumulate(amounts, initial=0))
    return max(sums) - min(sums)


def _dearest(workload: Workload) -> int:
    return max(source.cost for source in workload.sources)


def a_flow_waits_for_one_round(workload: Workload) -> Iterator[str]:
    for waiting in _backlogs(workload):
        if workload.key and (waiting.cancels or not waiting.limit):
            continue
        costs = Counter[Source]()
        for start in _ordinary_starts(workload):
            other = start.source
            if other is waiting:
                costs.clear()
            elif other.queue == waiting.queue and other.kind != "stream":
                costs[other] += other.cost
                ratio = other.weight / waiting.weight
                bound = (
                    waiting.cost * ratio + other.cost + room_of(workload.key) if workload.key else math.ceil(ratio) + 1
                )
                if costs[other] > bound:
                    yield f"{other.name} has started {costs[other]} while {waiting.name} waited"


def a_queue_gets_its_turn_at_a_key(workload: Workload) -> Iterator[str]:
    starts = [start for start in workload.starts if start.source.limit]
    if workload.busy_queue:
        # Ten rounds of a queue with two or three flows take at most this many of its longest tasks.
        bound = max(10, 30 * max(source.seconds for source in workload.sources))
        times = [starts[0].time, *(start.time for start in starts if start.source.queue == "b"), starts[-1].time]
        if (longest := max(end - begin for begin, end in pairwise(times))) > bound:
            yield f"the busy queue has waited for {longest:.0f} s"
    elif len(workload.workers) == 2 and workload.key:
        amounts = [
            start.source.cost * (1 if start.source.queue == "a" else -1)
            for start in starts
            if not _is_urgent(workload, start)
        ]
        if _spread(amounts) > 2 * (_dearest(workload) + room_of(workload.key)):
            yield f"the queues differ by {_spread(amounts)}"


def _is_urgent(workload: Workload, start: Start) -> bool:
    """Return whether a task competes with its priority at a key, which it does not in an aging queue."""
    return start.task.priority > 0 and start.source.queue != workload.aging_queue


def backlogs_share_by_weight(workload: Workload) -> Iterator[str]:
    room = room_of(workload.key) if workload.key else 0
    for first, second in combinations(_backlogs(workload), 2):
        if first.queue == second.queue and bool(first.limit) == bool(second.limit):
            signs = {first: 1, second: -1}
            spread = _spread(
                signs.get(start.source, 0) * start.source.cost / start.source.weight for start in workload.starts
            )
            if spread > sum((source.cost + room) / source.weight for source in signs) + 1e-6:
                yield f"{first.name} and {second.name} differ by {spread:.1f}"


def an_urgent_task_waits_for_one_room(workload: Workload) -> Iterator[str]:
    bound = room_of(workload.key) if workload.key else 0
    positions = {start.task: position for position, start in enumerate(workload.starts)}
    for task in [*positions, *workload.waiting.values()]:
        if task.source.kind == "urgent" and task.source.queue not in (workload.busy_queue, workload.aging_queue):
            passing = workload.starts[task.submitted_at : positions.get(task)]
            cost = sum(
                start.source.cost
                for start in passing
                if not start.task.priority and (start.source.limit or not workload.key)
            )
            if cost > bound:
                yield f"lower priorities have started {cost} before an urgent task"


def a_new_partition_passes_no_waiting_one(workload: Workload) -> Iterator[str]:
    """Between a new partition's arrival and its start, each backlog with at least its weight has a turn."""
    for position, start in enumerate(workload.starts if not workload.key else ()):
        if start.source.kind == "stream" and start.task.submitted_at:
            served = {other.source for other in workload.starts[start.task.submitted_at : position]}
            for waiting in _backlogs(workload):
                if waiting.weight >= start.source.weight and waiting not in served:
                    yield f"a partition of {start.source.name} has passed {waiting.name}"


def a_key_is_not_left_idle(workload: Workload) -> Iterator[str]:
    """A key is used in full, except for saving up for a task, and for a quarter of the time for a busy queue."""
    if (key := workload.key) is None:
        return
    starts = [start for start in workload.starts if start.source.limit]
    seconds = starts[-1].time - starts[0].time
    if key.budget:
        used = sum(start.source.cost for start in starts) / (key.budget.amount - _dearest(workload) + 1) / seconds
    else:
        used = (
            len(starts) / key.rate.count if key.rate else sum(start.source.seconds for start in starts) / key.n
        ) / seconds
    if used < (0.7 if workload.busy_queue else 0.9):
        yield f"only {used:.0%} of the key was used"


def the_current_limit_is_not_exceeded(workload: Workload) -> Iterator[str]:
    """Over the whole run, a key's tasks use at most what its current numbers allow."""
    if (key := workload.key) is None:
        return
    starts = [start for start in workload.starts if start.source.limit]
    if key.n:
        used, per_second = sum(start.source.seconds for start in starts), key.n
    elif key.rate:
        used, per_second = len(starts), key.rate.count
    else:
        used = sum(start.source.cost // (1 + start.source.reports_half) for start in starts)
        per_second = key.budget.amount
    if used > (allowed := per_second * (starts[-1].time - workload.began_at) + room_of(key)):
        yield f"the tasks have used {used:.0f} of {allowed:.0f}"


def an_operator_s_cap_stays(workload: Workload) -> Iterator[str]:
    for start in workload.starts:
        if start.source.operator_cap and start.running > start.source.operator_cap:
            yield f"{start.running} tasks of {start.source.name} are running"


def a_started_task_keeps_its_order(workload: Workload) -> Iterator[str]:
    tasks = [start.task for start in workload.starts if start.source.kind == "order"]
    for first_attempt, second_attempt in zip(tasks[::2], tasks[1::2], strict=False):
        if first_attempt is not second_attempt:
            yield "another task of an ordered partition has started between two attempts"


def _longest_gap(workload: Workload, name: str, since: float) -> float:
    times = [start.time for start in workload.starts if start.source.name == name and start.time > since]
    return max(end - begin for begin, end in pairwise([since, *times, workload.starts[-1].time]))


def other_work_stops_no_shared_key(workload: Workload) -> Iterator[str]:
    """The neighbour waits for at most a period of the key and a few rounds."""
    if (gap := _longest_gap(workload, "neighbour", workload.began_at)) > 2.5:
        yield f"the neighbour has waited for {gap:.0f} s"


def turns_at_a_key_starve_no_older_work(workload: Workload) -> Iterator[str]:
    """Only the tasks that were already in the key's line may pass a customer's older task."""
    passed_count, due_at = 0, workload.began_at + workload.sources[0].delay
    for start in (start for start in workload.starts if start.time >= due_at):
        passed_count = 0 if start.source.name == "mixed" else passed_count + (start.source.customer == "mixed")
        if passed_count > BACKLOG_SIZE + room_of(workload.key) // _dearest(workload):
            yield f"{passed_count} tasks have passed their customer's older work"


MIXED_KEY_CHECKS = (other_work_stops_no_shared_key, turns_at_a_key_starve_no_older_work)
CHECKS = (
    a_flow_waits_for_one_round,
    a_queue_gets_its_turn_at_a_key,
    backlogs_share_by_weight,
    an_urgent_task_waits_for_one_room,
    a_new_partition_passes_no_waiting_one,
    a_key_is_not_left_idle,
    the_current_limit_is_not_exceeded,
    an_operator_s_cap_stays,
    a_started_task_keeps_its_order,
)
