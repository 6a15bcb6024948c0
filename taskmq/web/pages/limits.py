"""The Limits page: the limit keys that have running tasks, a backlog or a pause."""

from __future__ import annotations

from collections.abc import Sequence

from taskmq._diagnostics.explain import describe_limit
from taskmq._utils.escaping import restore_invisible
from taskmq._utils.validation import check_key
from taskmq.control import busy_limits
from taskmq.errors import ConfigError
from taskmq.policy.limits import UNTIL_RESUMED
from taskmq.state import TaskState
from taskmq.transport.base import MAX_PAGE_SIZE, Find, LimitInfo
from taskmq.transport.limit_control import ControlsLimits
from taskmq.transport.markers import supports
from taskmq.web.context import Page, PageContext
from taskmq.web.formatting import clock
from taskmq.web.pages.partition_status import Status

PAGE_SIZE = 50
MAX_SAMPLED_QUEUES = 5
SAMPLE_SCAN = 1000


def limits(context: PageContext) -> Page:
    """Show one page of the busy limit keys, or one key."""
    parameters = context.query_parameters("key", "after")
    key, store = restore_invisible(parameters.get("key", "")), context.store
    infos: list[LimitInfo] = []
    unavailable = None
    try:
        if key and supports(store, ControlsLimits):
            infos = store.busy_limits([check_key("limit key", key)])
        else:
            infos = busy_limits(store, parameters.get("after"), PAGE_SIZE)
    except ConfigError as error:
        unavailable = str(error)
    terms: dict[str, str] = {}
    with context.part("the settings of the limits"):
        terms = _sample_terms(context, infos)
    variables = {
        "key": key,
        "limits": [(info, _status(info, context)) for info in infos],
        "terms": terms,
        "unavailable": unavailable,
        "after": infos[-1].key if len(infos) == PAGE_SIZE else None,
    }
    return Page("limits.html", "Limits", variables, "/limits")


def _status(info: LimitInfo, context: PageContext) -> Status:
    if info.paused_until == UNTIL_RESUMED:
        return Status("Paused", "warn")
    if info.paused_until is not None:
        return Status(f"Paused until {clock(info.paused_until, context.zone, context.now)}", "warn")
    return Status("Reached", "warn") if info.parked else Status("Open")


def _sample_terms(context: PageContext, infos: Sequence[LimitInfo]) -> dict[str, str]:
    """Describe the limits by key. Only tasks have the settings, so this reads some tasks of the backlogs' queues."""
    queues = sorted({backlog.queue for info in infos for backlog in info.backlogs})[:MAX_SAMPLED_QUEUES]
    terms: dict[str, str] = {}
    for queue in queues:
        page = context.store.find(Find(queue=queue, states=[TaskState.QUEUED], limit=MAX_PAGE_SIZE, look=SAMPLE_SCAN))
        terms |= {task.limit.key: describe_limit(task.limit) for task in page.tasks if task.limit is not None}
    return terms
