"""The counts and ages of queues, customers and orders agree with the list of tasks, and a purge is final."""

from collections.abc import Iterator

from taskmq import TaskInfo, TaskState
from tests.system.simulation.history import History


def a_partition_s_backlog_is_that_of_its_tasks(history: History) -> Iterator[str]:
    for item in history.observed("backlogs"):
        tasks, infos, _, _ = item.value
        for (queue, code), info in infos.items():
            own_tasks = [task for task in tasks if task.queue == queue and code in (task.partition, task.customer)]
            waiting_tasks = [task for task in own_tasks if _is_in_backlog(task)]
            counts = len(waiting_tasks), sum(task.state is TaskState.RUNNING for task in own_tasks)
            if counts != ((info.waiting, info.running) if info else (0, 0)):
                yield f"at {item.time:.1f}, {code} has {counts} waiting and running tasks, and shows {info}"
            # A parallel partition keeps its retries outside its ready list, where they have no age.
            latest = min((task.available_at for task in waiting_tasks if task.state is TaskState.QUEUED), default=None)
            earliest = min((task.created_at for task in waiting_tasks), default=None)
            since = info and info.waiting_since
            if (latest is not None and (since or latest + 1) > latest) or (since and since < (earliest or since + 1)):
                yield f"at {item.time:.1f}, the oldest task of {code} waits since {latest}, and it shows {since}"


def _is_in_backlog(task: TaskInfo) -> bool:
    """Return whether a task has been due and is not running. One that has returned steps is WAITING after its claim."""
    return task.state in (TaskState.QUEUED, TaskState.RETRYING) or (task.state is TaskState.WAITING and task.epoch > 0)


def a_queue_s_age_and_demand_are_those_of_its_tasks(history: History) -> Iterator[str]:
    for item in history.observed("backlogs"):
        tasks, infos, stats, now = item.value
        stopped = {key for key, info in infos.items() if info and (info.paused or info.held_by or info.blocked_until)}
        stopped |= {key for key, info in infos.items() if info and info.max_running}  # it may be at its maximum
        for queue in stats:
            queued = [task for task in tasks if task.queue == queue.name and task.state is TaskState.QUEUED]
            in_orders = [task for task in queued if (task.partition or "").startswith("!")]
            busy_orders = {task.partition for task in tasks if task.queue == queue.name and task.state == "RUNNING"}
            maximum = len(queued) - len(in_orders) + len({task.partition for task in in_orders} - busy_orders)
            if (queue.startable or 0) > maximum:
                yield f"at {item.time:.1f}, {maximum} tasks of {queue.name} could start at most, not {queue.startable}"
            stopped_tasks = [task for task in in_orders if (queue.name, task.customer) in stopped]
            behind_running = [
                task
                for task in in_orders
                if task.partition in busy_orders
                and (queue.name, task.partition) not in stopped
                and not any(other.partition == task.partition and other.seq <= task.seq for other in stopped_tasks)
                and not task.parked
            ]
            # The age is that of the first task of each priority, and a delayed task can precede an older one.
            age = min((now - task.available_at for task in behind_running), default=0)
            if (queue.oldest_ready_age or 0) < age:
                yield f"at {item.time:.1f}, tasks of {queue.name} have waited for {age}, not {queue.oldest_ready_age}"


def no_task_starts_after_its_purge(history: History) -> Iterator[str]:
    for item in history.observed("purged"):
        (final_listing,) = history.observed("after the purge", item.subject)
        epochs = {task.id: task.epoch for task in final_listing.value}
        for task in item.value:
            if not task.epoch and (not task.state.terminal or epochs[task.id]):
                yield f"{task.id} was {task.state} after the purge of {item.subject}, and had {epochs[task.id]} claims"


def counters_match_the_tasks(history: History) -> Iterator[str]:
    yield from history.miscounts[:1]
