"""A task acts as one with its steps and children, as in ``families.py``."""

from collections.abc import Iterator

from taskmq import TaskState
from tests.system.simulation.history import History


def an_order_runs_one_family(history: History) -> Iterator[str]:
    """No step or child begins while one of another task in its owner's order runs with a valid lease."""
    starts = {(item.value[1].id, item.value[1].epoch): item for item in history.observed("write began")}
    for end in history.observed("write ended"):
        version, task = end.value
        for other in history.observed("write began", end.subject):
            if other.value[0] != version and starts[task.id, task.epoch].time < other.time < end.time:
                yield f"{end.subject}: version {other.value[0]} began at {other.time:.3f}, during version {version}"


def nothing_claimed_after_a_cancellation_starts(history: History) -> Iterator[str]:
    """A step or child begins after its owner's cancellation only if it was claimed before."""
    for family in history.observed("family"):
        owner = family.value[0]
        for item in history.observed("write began") if owner.state is TaskState.CANCELLED else ():
            version, task = item.value
            if version == 1 and task.lease_until - round(history.lease * 1e6) > owner.finished_at:
                yield f"{item.subject}: {task.id} began at {item.time:.3f}, after the cancellation"


def an_order_continues_after_a_family(history: History) -> Iterator[str]:
    for family in history.observed("family"):
        yield from (f"{family.subject}: {task.id} is {task.state}" for task in family.value if not task.state.terminal)


def a_cancellation_leaves_no_hole_in_an_order(history: History) -> Iterator[str]:
    """No task runs behind one that the same call has cancelled before any worker had claimed it."""
    applied_numbers = {item.value for item in history.observed("change applied")}
    for removal in history.observed("changes removed"):
        for task in removal.value:
            if not task.epoch and task.args[0] < max(applied_numbers, default=0):
                yield f"{removal.subject}: change {max(applied_numbers)} ran, but change {task.args[0]} did not"
