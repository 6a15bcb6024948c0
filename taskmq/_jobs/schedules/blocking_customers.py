"""Name the customer whose step or child keeps a schedule from starting its next run, and the cause."""

from functools import cache
from itertools import islice

from taskmq._jobs.endings.members import unhandled_failed_children
from taskmq._jobs.schedules.stopped_runs import blocking_tasks
from taskmq._stores.base import PartitionInfo, Store
from taskmq.state import TaskInfo, TaskState

MAX_EXAMINED = 20
"""The number of a run's steps and children among which a cause is sought."""
CUSTOMER_ADVICE = (
    "to keep one customer from stopping the others, let the schedule's handler enqueue independent tasks with keys "
    'instead of steps or children, or pass overlap="allow" if runs may overlap'
)


def describe_blocking_customer(store: Store, run: TaskInfo) -> str | None:
    """Return a phrase such as ``acme, which has spent its budget``, or None if no other customer blocks."""

    @cache
    def read_partition(queue: str, code: str | None) -> PartitionInfo | None:
        return None if code is None else next(iter(store.partitions(queue, [code], limit=1)), None)

    def find_cause(task: TaskInfo) -> str | None:
        if task.state is TaskState.FAILED:
            return f"whose task {task.id} ({task.handler}) has failed, so its parent is being retried"
        customer = read_partition(task.queue, task._customer)
        if customer is not None and customer.waits_for_rate:
            limit = "spent its budget" if customer._is_out_of_budget else f"reached its rate of {customer.rate}"
            return f"which has {limit}"
        partitions = (read_partition(task.queue, task.partition), customer)
        head_ids = [info.head for info in partitions if info is not None and info.blocked_until and info.head]
        for candidate in filter(None, store.get([task.id, *head_ids])):
            if candidate.attempts and not candidate.state.terminal:
                return f"whose task {candidate.id} ({candidate.handler}) has failed and is being retried"
        return None

    members = list(islice(blocking_tasks(store, run), MAX_EXAMINED))
    parents = [task for task in members if task.state is TaskState.RETRYING and store.facts.complete]
    members += [child for parent in parents for child in unhandled_failed_children(store, parent)]
    tasks = [task for task in members if task._customer not in (None, run._customer)]
    for task in tasks:
        if cause := find_cause(task):
            return f"{task._customer}, {cause}"
    if not tasks:
        return None
    return f"{tasks[0]._customer}, whose task {tasks[0].id} ({tasks[0].handler}) is {tasks[0].state}"
