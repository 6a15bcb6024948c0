"""Find and describe what an action does to the tasks that it does not count.

A preview, a confirmation and the action itself call the same functions. The kinds of ``SideEffect`` are:

* ``parent``, ``child``, ``step``, ``workflow``: A failed task in the named queue is retried too.
* ``customer``: A task that is retried or cancelled too belongs to the named customer.
* ``follow_up``: A step of the named handler has begun because of the failure, and a retry does not undo it.
* ``unretriable``: A failed task in the named queue can no longer be retried after a deletion.
* ``failed_again``: A task that was retried earlier has failed since the preview.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from itertools import chain

from taskmq._jobs.endings.follow_ups import begun_follow_ups
from taskmq._jobs.endings.marks import skipped_ids_among
from taskmq._jobs.endings.members import failed_children_of, members_of, unhandled_failed_children
from taskmq._jobs.endings.owner_chains import OwnerChains, family_of, is_inner_step
from taskmq._jobs.endings.retry_warnings import rejection_of, rejections_of
from taskmq._jobs.endings.stopped_parents import with_stopped_parents
from taskmq._jobs.workflows.runtime import PAGE, STEPS
from taskmq._operate.actions.bulk import SideEffect, customer_effects
from taskmq._stores.base import Store
from taskmq._utils.paging import pages_of
from taskmq._utils.text import counted
from taskmq.errors import ConfigError
from taskmq.state import TaskInfo, TaskState
from taskmq.web.formatting import plain

MAX_NAMES = 10
"""The number of queues, customers or handlers that are named for each kind. The others share the empty name."""
MAX_NAME_LENGTH = 80
_RETRIED_NOUNS = {
    "parent": ("parent", "parents"),
    "child": ("child", "children"),
    "step": ("step", "steps"),
    "workflow": ("workflow", "workflows"),
}

Counts = Counter[tuple[str, str]]


def retry_effects(
    store: Store,
    tasks: Sequence[TaskInfo],
    *,
    included: Collection[str] | None = None,
    own_customers: Collection[str | None] = (),
    is_release: bool = False,
) -> frozenset[SideEffect]:
    """Return the side effects of retrying these failed tasks.

    ``included`` has the groups of a bulk retry, which also restarts parents. The release of an order leaves out the
    steps and children that were skipped.
    """
    if not (tasks and store.facts.fairness):
        return frozenset()
    effects: set[SideEffect] = set()
    retried = {task.id: task for task in tasks}

    def add(kind: str, other_tasks: Sequence[TaskInfo]) -> list[TaskInfo]:
        skipped_ids = skipped_ids_among(store, other_tasks) if is_release and kind != "workflow" else set()
        new_tasks = [task for task in other_tasks if task.id not in retried and task.id not in skipped_ids]
        retried.update((task.id, task) for task in new_tasks)
        effects.update(SideEffect(task.id, kind, task.queue) for task in new_tasks)
        effects.update(customer_effects(new_tasks, own_customers))
        return new_tasks

    with suppress(ConfigError):  # a server's token may not read the other tasks
        _, *parent_pages = [tasks] if included is None else with_stopped_parents(store, [tasks], included)
        level = [*tasks, *add("parent", list(chain(*parent_pages)))]
        while level:
            pages = pages_of([task.id for task in level], PAGE)
            children = add("child", [child for page in pages for child in failed_children_of(store, page)])
            members = members_of(store, [task for task in level if task.returned is not None])
            level = children + add("step", [task for task in members if _is_failed_step(task)])
        level = list(retried.values())
        while level := failed_owners_of(store, [task for task in level if is_inner_step(task.id)]):
            level = add("workflow", [root for root in level if root.reason == STEPS])
        follow_ups = (step for step in begun_follow_ups(store, retried.values()) if step.id not in retried)
        effects.update(SideEffect(step.id, "follow_up", step.handler) for step in follow_ups)
    return frozenset(effects)


def _is_failed_step(task: TaskInfo) -> bool:
    return task.state is TaskState.FAILED and is_inner_step(task.id)


def failed_owners_of(store: Store, tasks: Sequence[TaskInfo]) -> list[TaskInfo]:
    """Return the failed tasks that have returned, started or spawned these."""
    chains, members = OwnerChains(), {family: task for task in tasks if (family := family_of(task.id, task.parent))}
    links = (next(chains.walk(store, task.id, task.parent, with_all=True), None) for task in members.values())
    return [link.owner for link in links if link is not None and link.owner.state is TaskState.FAILED]


def deletion_effects(store: Store, tasks: Sequence[TaskInfo]) -> frozenset[SideEffect]:
    """Return the failed parents and workflows, at any depth, whose retries need these failed tasks."""
    level = [task for task in tasks if task.state is TaskState.FAILED and store.facts.complete]
    lost_ids, effects = {task.id for task in level}, set[SideEffect]()

    def is_needed_by(owner: TaskInfo) -> bool:
        return owner.returned is not None or any(
            task.id in lost_ids for task in unhandled_failed_children(store, owner)
        )

    while owners := [owner for owner in failed_owners_of(store, level) if owner.id not in lost_ids]:
        rejections = rejections_of(store, owners)
        level = [owner for owner in owners if owner.id not in rejections and is_needed_by(owner)]
        lost_ids.update(owner.id for owner in level)
        effects.update(SideEffect(owner.id, "unretriable", owner.queue) for owner in level)
    return frozenset(effects)


def describe_rejection(store: Store, task: TaskInfo) -> str | None:
    """Return the result of ``rejection_of``, with a whole command in place of options that the dashboard lacks."""
    if (predicate := rejection_of(store, task)) is None:
        return None
    cause, has_options, _ = predicate.partition("retry with --")
    return f"{cause}run taskmq task retry {task.id} --start-over in a shell" if has_options else predicate


def with_few_names(counts: Counts) -> Counts:
    """Sum the counts of all but the first ``MAX_NAMES`` names of each kind, so that they fit into a notice's URL."""
    short_counts, name_counts = Counts(), Counter[str]()
    for (kind, name), count in sorted(counts.items()):
        name_counts[kind] += bool(name)
        short_counts[kind, name if name_counts[kind] <= MAX_NAMES else ""] += count
    return short_counts


def describe_side_effects(counts: Counts) -> Iterator[str]:
    """Yield a sentence for each group of side effects. They are true both before and after the action."""
    items = sorted(with_few_names(counts).items(), key=lambda item: not item[0][1])

    def phrases(kind: str, nouns: tuple[str, str], prefix: str, unnamed_text: str) -> list[str]:
        return [
            f"{counted(count, *nouns)} {f'{prefix} {plain(name, MAX_NAME_LENGTH)}' if name else unnamed_text}"
            for (item_kind, name), count in items
            if item_kind == kind
        ]

    in_queue = "in queue", "in other queues"
    if retried := [phrase for kind, nouns in _RETRIED_NOUNS.items() for phrase in phrases(kind, nouns, *in_queue)]:
        yield f"Retried with them: {', '.join(retried)}."
    if customers := phrases("customer", ("task", "tasks"), "of customer", "of other customers"):
        yield f"These include {', '.join(customers)}."
    if handlers := [name or "others" for (kind, name), _ in items if kind == "follow_up"]:
        yield f"Already started after the failure, and not undone by a retry: {', '.join(handlers)}."
    if owners := phrases("unretriable", ("parent or workflow", "parents or workflows"), *in_queue):
        yield f"Cannot be retried after the deletion: {', '.join(owners)}."
    if count := counts["failed_again", ""]:
        yield f"At least {counted(count, 'retried task has', 'retried tasks have')} failed again."
