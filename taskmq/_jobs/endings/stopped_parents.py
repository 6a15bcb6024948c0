"""Find the parents that have failed only because of their children, so that a bulk retry restarts them too.

Such a parent is included even if the retry's filters exclude its handler, queue or customer.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence

from taskmq._jobs.endings.bulk_exclusions import bulk_exclusions_of
from taskmq._jobs.endings.members import members_of, unhandled_failed_children
from taskmq._jobs.endings.owner_chains import OwnerChains, family_of
from taskmq._jobs.endings.retry_warnings import rejections_of
from taskmq._jobs.workflows.runtime import STEPS
from taskmq._stores.base import Store
from taskmq.state import TaskInfo, TaskState


def with_stopped_parents(
    store: Store, pages: Iterable[Sequence[TaskInfo]], included: Collection[str] = ()
) -> Iterator[Sequence[TaskInfo]]:
    """Yield these pages, and then the other parents that only their tasks have made fail, at any depth.

    The retries of those parents therefore run no further step or child. The retry of a step reopens its workflow.
    """
    covered_ids, chains = set[str](), OwnerChains()
    members: dict[str, tuple[str, str | None]] = {}
    for tasks in pages:
        failed_tasks = [task for task in tasks if task.state is TaskState.FAILED]
        covered_ids.update(task.id for task in failed_tasks)
        members |= _member_of_each_family(failed_tasks)
        yield tasks
    while members and store.facts.complete:
        links = (next(chains.walk(store, *ids), None) for family, ids in members.items() if family not in covered_ids)
        owners = {link.owner.id: link.owner for link in links if link and link.owner.id not in covered_ids}
        level = [owner for owner in owners.values() if (ids := _cause_ids(store, owner)) and ids <= covered_ids]
        excluded_ids = bulk_exclusions_of(store, level, included) | rejections_of(store, level) if level else {}
        level = [owner for owner in level if owner.id not in excluded_ids]
        covered_ids.update(owner.id for owner in level)
        members = _member_of_each_family(level)
        yield [owner for owner in level if owner.returned is None]


def _member_of_each_family(tasks: Iterable[TaskInfo]) -> dict[str, tuple[str, str | None]]:
    """Return the id and the parent of one of these tasks, by workflow or parent."""
    return {family: (task.id, task.parent) for task in tasks if (family := family_of(task.id, task.parent))}


def _cause_ids(store: Store, owner: TaskInfo) -> set[str]:
    """Return the ids of the failed members that have made a parent fail, or a workflow that has an owner itself."""
    if owner.state is not TaskState.FAILED:
        return set()
    if owner.returned is None:
        return {child.id for child in unhandled_failed_children(store, owner)}
    if owner.reason != STEPS or family_of(owner.id, owner.parent) is None:
        return set()
    return {step.id for step in members_of(store, [owner]) if step.state is TaskState.FAILED}
