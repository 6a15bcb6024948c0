"""One rule holds for the steps and children of a job at every level, as in ``jobs.py``."""

from collections.abc import Iterator

from taskmq import TaskInfo, TaskState
from tests.system.simulation.history import History
from tests.system.simulation.jobs import RETRIES, STEP, Job, is_retried_as_a_whole


def _cancelled_owners(job: Job, tasks: list[TaskInfo], member: TaskInfo) -> Iterator[TaskInfo]:
    """Yield the owners whose cancellation applies to a member: those that no parent on the way has ended before."""
    _, version, path, *_ = member.args
    by_path = {tuple(task.args[2]): task for task in tasks if task.args[1] == version and task.epoch}
    parent_ends = []
    for level in reversed(range(len(path))):
        owner = by_path[tuple(path[:level])]
        if owner.state is TaskState.CANCELLED:
            if all(owner.finished_at < end for end in parent_ends):
                yield owner
        elif owner.state.terminal and job.links[level] != STEP:
            parent_ends.append(owner.finished_at)


def no_member_of_a_cancelled_job_starts(history: History) -> Iterator[str]:
    """A step or child begins after the cancellation of an owner, at any level, only if it was claimed before."""
    for ending in history.observed("job ended"):
        job, tasks = ending.value
        for start in history.observed("member began", job.name):
            for owner in _cancelled_owners(job, tasks, start.value):
                if start.value.lease_until - round(history.lease * 1e6) > owner.finished_at:
                    yield f"{job}: {start.value.id} began at {start.time:.3f}, after the cancellation of {owner.id}"


def runs_of_a_job_do_not_overlap(history: History) -> Iterator[str]:
    """After the cancellation or retry of a whole run, nothing of one run begins while a leaf of the other runs."""
    for ending in history.observed("job ended"):
        job, tasks = ending.value
        starts = history.observed("member began", job.name)
        start_times = {(item.value.id, item.value.epoch): item.time for item in starts}
        for end in history.observed("member ended", job.name):
            leaf = end.value
            is_stopped = any(not owner.args[2] for owner in _cancelled_owners(job, tasks, leaf))
            for other in starts if is_stopped or is_retried_as_a_whole(job) else ():
                if other.value.args[1] != leaf.args[1] and start_times[leaf.id, leaf.epoch] < other.time < end.time:
                    yield f"{job}: run {other.value.args[1]} began a task at {other.time:.3f}, while {leaf.id} ran"


def every_job_ends(history: History) -> Iterator[str]:
    """No member waits forever, the second run succeeds, and so does a first run that was retried."""
    for ending in history.observed("job ended"):
        job, tasks = ending.value
        for task in tasks:
            _, version, path, *_ = task.args
            must_succeed = not path and (version == 2 or job.route in RETRIES)
            if not task.state.terminal or (must_succeed and task.state is not TaskState.SUCCEEDED):
                yield f"{job}: task {path} of run {version}, {task.id}, is {task.state}"
