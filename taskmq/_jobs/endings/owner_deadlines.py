"""Find a failing step or child whose next attempt would come after the deadline of its ordered job.

The job would expire meanwhile, and its order would continue as if nothing had failed. Such a task therefore fails
instead of being retried, so that its job fails in time and stops the order (model.md §2).
"""

from collections.abc import Sequence
from itertools import takewhile
from math import inf

from taskmq._jobs.endings.owner_chains import OwnerChains, family_of
from taskmq._jobs.long_tasks.child_outcomes import awaited_children
from taskmq._model.envelope import parent_of
from taskmq._model.message import Delivery
from taskmq._rules.endings import can_hold
from taskmq._stores.base import Store
from taskmq.state import TaskInfo

MAX_CACHED = 1000


class OwnerDeadlines:
    """Reads the deadlines of the owners in one store. Any thread may use it."""

    def __init__(self) -> None:
        self._earliest_deadlines: dict[str | None, float] = {}
        """By workflow or parent."""

    def may_expire(self, delivery: Delivery, retry_at: int) -> bool:
        """Return whether ``loses_order`` must be called for a task. This does not call the store."""
        family = family_of(delivery.id, parent_of(delivery.body))
        return family is not None and self._earliest_deadlines.get(family, 0) <= retry_at

    def loses_order(self, store: Store, delivery: Delivery, retry_at: int) -> bool:
        """Return whether an owner that waits for the task expires by ``retry_at``, with an order at or below it."""
        if not store.facts.complete:
            return False
        parent_id = parent_of(delivery.body)
        all_links = OwnerChains().walk(store, delivery.id, parent_id, with_all=True)
        links = list(takewhile(lambda link: not link.owner.state.terminal, all_links))
        deadlines = _deadlines_of(store, [link.owner for link in links])
        if len(self._earliest_deadlines) > MAX_CACHED:
            self._earliest_deadlines = {}
        if len(deadlines) == len(links):
            self._earliest_deadlines[family_of(delivery.id, parent_id)] = min(deadlines.values(), default=inf)
        if min(deadlines.values(), default=inf) > retry_at:
            return False
        member_id, has_order = delivery.id, can_hold(delivery.partition)
        for owner, is_parent, _ in links:
            if is_parent and all(child.id != member_id for child in awaited_children(store, owner)):
                break
            member_id, has_order = owner.id, has_order or can_hold(owner.partition)
            if has_order and deadlines.get(owner.id, inf) <= retry_at:
                return True
        return False


def _deadlines_of(store: Store, tasks: Sequence[TaskInfo]) -> dict[str | None, float]:
    """Return the deadline of each of these tasks that is not running, by id."""
    return {
        message.id: inf if message.deadline is None else message.deadline.at(store.now())
        for queue in sorted({task.queue for task in tasks})
        for message in store.waiting_messages(queue, [task.id for task in tasks if task.queue == queue])
    }
