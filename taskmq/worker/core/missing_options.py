"""Compare claimed tasks with the options that their handlers declare, and that only a sender can apply.

A delivery does not show its key or retention. The fetch loop therefore only keeps some tasks of each
handler, and the maintenance thread reads their records about once a second.
"""

from __future__ import annotations

import logging
from collections import defaultdict, deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from operator import attrgetter
from typing import Any

from taskmq._handlers.partition_options import POSITION_OPTIONS
from taskmq._utils import envelope
from taskmq._utils.clock import SECOND, monotonic
from taskmq._utils.handler_versions import is_from_http
from taskmq._utils.ids import is_step
from taskmq._utils.paging import pages_of
from taskmq.debounce import is_debounce_partition
from taskmq.errors import ConfigError, InvalidArgument
from taskmq.message import DEFAULT_RETENTION_OK, Delivery
from taskmq.state import TaskInfo, TaskState
from taskmq.task import DEFAULT_QUEUE, Task
from taskmq.transport.base import MAX_PAGE_SIZE, Store

log = logging.getLogger("taskmq.worker")

SAMPLE_SIZE = 20
"""The number of tasks that one check compares for each handler and filter."""
_RECORD_OPTIONS = frozenset(("key", "debounce", "retention"))

_FILTERS: Sequence[tuple[Collection[str], str, object]] = (
    (["queue"], "queue", DEFAULT_QUEUE),
    (["priority"], "priority", 0),
    (["expires"], "expires_at", None),
    (["limit"], "limit_key", None),
    (POSITION_OPTIONS, "partition", None),
    ([*POSITION_OPTIONS, *_RECORD_OPTIONS], "epoch", 1),
)
"""Options, and the field and value of a delivery that may lack them. The last filter selects every new task."""

_handler = attrgetter("handler")


class MissingOptions:
    """Warns once for each handler and option. ``by_handler`` has the options that tasks have lacked, for ``doctor``.

    It omits the queue of a task that is older than the worker, because a release may have moved the handler since.
    """

    def __init__(self, store: Store, handlers: Mapping[str, Task[..., Any]]) -> None:
        self._store = store
        self._handlers = handlers
        self._filters = [
            (names, attrgetter(field), value)
            for options, field, value in _FILTERS
            if (names := {name for name, task in handlers.items() if not task._sender_options.isdisjoint(options)})
        ]
        self._samples: defaultdict[object, deque[Delivery]] = defaultdict(partial(deque, maxlen=SAMPLE_SIZE))
        self._unfinished: list[Delivery] = []
        """The tasks to compare again, because only a finished task shows its retention."""
        self._started_at = monotonic()
        self._warned: set[tuple[str, str]] = set()
        self.by_handler: Mapping[str, Sequence[str]] = {}

    def sample(self, deliveries: Sequence[Delivery]) -> None:
        """Keep tasks at their first claim. This runs for every claim, so a full sample costs no loop over its tasks."""
        for names, read_field, value in self._filters:
            if value not in map(read_field, deliveries):
                continue
            for name in sorted(names.intersection(map(_handler, deliveries))):
                if len(sample := self._samples[name, read_field]) < SAMPLE_SIZE:
                    sample += [
                        task for task in deliveries if (task.handler, task.epoch, read_field(task)) == (name, 1, value)
                    ]

    def check(self) -> bool:
        """Compare the kept tasks, and return whether ``by_handler`` has changed. Raises TransportError."""
        previous_options, deliveries, self._unfinished = self.by_handler, self._unfinished[:SAMPLE_SIZE], []
        deliveries += [sample.popleft() for sample in list(self._samples.values()) for _ in range(len(sample))]
        records = self._read_records([delivery.id for delivery in deliveries if self._needs_record(delivery)])
        for delivery in deliveries:
            handler, record = self._handlers[delivery.handler], records.get(delivery.id)
            options = self._unreported_options(delivery)
            if absent_options := options.intersection(_absent_options(handler, delivery, record)):
                with suppress(InvalidArgument):  # the attempt reports a damaged body
                    for option in sorted(absent_options.difference(_exempt_options(handler, delivery))):
                        self._warn(handler.name, option, delivery)
            if "retention" in options and record is not None and record.state is TaskState.RUNNING:
                self._unfinished.append(delivery)
        return self.by_handler is not previous_options

    def _unreported_options(self, delivery: Delivery) -> frozenset[str]:
        handler = self._handlers[delivery.handler]
        return handler._sender_options.difference(self.by_handler.get(handler.name, ()))

    def _needs_record(self, delivery: Delivery) -> bool:
        options = self._unreported_options(delivery)
        return not options.isdisjoint(_RECORD_OPTIONS) or (delivery.ordered and "partition" in options)

    def _read_records(self, task_ids: Sequence[str]) -> dict[str, TaskInfo]:
        with suppress(ConfigError):  # a broker may keep no records, and a server does not let every token read them
            pages = pages_of(task_ids, MAX_PAGE_SIZE) if self._store.facts.records else ()
            return {task.id: task for page in pages for task in self._store.get(page) if task is not None}
        return {}

    def _warn(self, handler: str, option: str, delivery: Delivery) -> None:
        task_age = (delivery._store_time() - delivery.created_at) / SECOND
        if option != "queue" or task_age <= monotonic() - self._started_at:
            self.by_handler = {**self.by_handler, handler: [*self.by_handler.get(handler, ()), option]}
        if (handler, option) not in self._warned:
            self._warned.add((handler, option))
            log.warning(
                "task %s runs without the %s that its handler %s declares; unless an earlier release has enqueued it, "
                "its sender lacks the handler's code and must pass that option in the call",
                *(delivery.id, option, handler),
            )


def _absent_options(handler: Task[..., Any], delivery: Delivery, record: TaskInfo | None) -> Iterator[str]:
    """Yield the options that a task is known to lack, whether or not its handler declares them."""
    is_absent = {
        "queue": delivery.queue == DEFAULT_QUEUE,
        "priority": delivery.priority == 0,
        "partition": delivery.partition is None,
        "ordered_by": not delivery.ordered or is_debounce_partition(delivery.partition),
        "expires": delivery.expires_at is None,
        "limit": delivery.limit_key is None,  # only for the function of a Celery task, which a worker cannot call
    }
    if record is not None:
        # A function for ``partition`` may itself return an order, unless another option orders the tasks.
        if handler._partition_options.partition or not handler._sender_options.isdisjoint(("ordered_by", "debounce")):
            is_absent["partition"] |= delivery.ordered and record.customer is None
        is_absent["key"] = record.key is None and record.debounce is None
        # A call's own key replaces the debounce, but the HTTP API requires a key for every task.
        is_absent["debounce"] = is_absent["key"] or (is_from_http(delivery.version) and record.debounce is None)
        if record.state is TaskState.SUCCEEDED and record.delete_at and record.finished_at:
            retention = record.delete_at - record.finished_at
            is_absent["retention"] = retention == DEFAULT_RETENTION_OK != handler._handler_fields.get("retention")
    return (option for option, absent in is_absent.items() if absent)


def _exempt_options(handler: Task[..., Any], delivery: Delivery) -> Collection[str]:
    """Return the options that a task's call has removed, or that do not apply to this kind of task."""
    call = envelope.decode(delivery.body)
    options = set(call.removed_options)
    if "partition" in options and "partition" not in handler._sender_options:
        options.add("ordered_by")  # the order is the handler's only partition
    if is_step(delivery.id) or call.parent is not None or call.tick is not None:
        options |= _RECORD_OPTIONS
    return options
