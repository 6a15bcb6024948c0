"""What each value of the setting ``defaults`` changes.

Where two releases give the same program different meanings, the setting chooses one of them. Other modules read the
fields of ``Defaults``, and never compare version numbers.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from taskmq.policy.retry import Retry


class Defaults(NamedTuple):
    """The meanings that differ between releases. The default of each field applies without the setting.

    * ``steps_inherit``: The steps of a workflow inherit the partition, priority, tags and headers of their origin.
    * ``failed_tasks_take_messages``: A FAILED task accepts messages, which it reads if it is retried.
    * ``pipes_show_waits``: In a pipe, listings have the state names and the column order of 1.1.
    * ``celery_serves_routed_queues``: A Celery worker without ``--queues`` also serves the queues of ``task_routes``.
    * ``storage_errors_end_task``: A step's result that cannot be stored fails the task even if the error is caught.
    * ``keeps_caught_failures``: A retry gets a step's failure again if the handler has gone on after it.
    * ``failures_are_final``: That also holds for the failure with which the attempt ends. Only new work is going on.
    * ``copies_errors``: The handler gets the stored copy of a step's exception in the first run too.
    * ``marks_non_json_errors``: The copy of an exception is also a StepFailed unless all its parts are plain JSON.
    * ``batches_children``: ``spawn`` may return before the child is stored, and stores several children together.
    * ``reports_aborted_roots``: The root of a workflow reaches the ``aborted`` hooks, as other tasks do.
    * ``sandbox_calls_aborted``: ``Sandbox.run`` calls the ``aborted`` hooks.
    * ``resets_celery_retries``: An operator's retry sets a Celery task's ``request.retries`` back to 0.
    * ``spends_step_retries``: A step whose own ``retry=`` is used up runs again only after an operator's retry.
    * ``max_renewals``: How often progress renews the retry budget between two suspensions.
    * ``keeps_seen_last_attempt``: Progress renews nothing once the handler has read ``attempt`` in its last attempt.
    * ``waits_for_busy_branches``: An ``await`` outside a step delays a suspension.
    * ``rejects_unsafe_forms``: An asyncio timer, race or cancellation around a call of a long task fails the task.
    * ``calls_dead_before_after_run``: ``dead`` precedes the ``after_run`` hooks, and so also the store's decision.
    * ``combines_partition_and_order``: ``using(partition=…)`` keeps a handler's order, and the other way round.
    * ``compares_encrypted_values``: A repeated call or message with another encrypted value is a conflict.
    * ``recomputes_limits``: A worker calls a limit function whose code has changed for the waiting tasks.
    * ``enqueues_inherit_customer``: A task that a handler enqueues inherits the customer of the running task.
    * ``logs_changes``: A worker warns where a program of 1.1 may rely on a meaning that only ``"1.1"`` restores.
    * ``retry``: The retry policy of an app that sets none.
    """

    steps_inherit: bool = True
    failed_tasks_take_messages: bool = True
    pipes_show_waits: bool = True
    celery_serves_routed_queues: bool = False
    storage_errors_end_task: bool = True
    keeps_caught_failures: bool = True
    failures_are_final: bool = False
    copies_errors: bool = False
    marks_non_json_errors: bool = True
    batches_children: bool = False
    reports_aborted_roots: bool = False
    sandbox_calls_aborted: bool = False
    resets_celery_retries: bool = False
    spends_step_retries: bool = True
    max_renewals: float = 100
    keeps_seen_last_attempt: bool = True
    waits_for_busy_branches: bool = True
    rejects_unsafe_forms: bool = False
    calls_dead_before_after_run: bool = False
    combines_partition_and_order: bool = True
    compares_encrypted_values: bool = True
    recomputes_limits: bool = True
    enqueues_inherit_customer: bool = False
    logs_changes: bool = True
    retry: Retry = Retry()


class _Unset(str):
    """The value of an app without the setting. It equals "1.1", which ``Config.defaults`` has always shown."""

    __slots__ = ()


UNSET = _Unset("1.1")
STANDARD = Defaults()
"""The meanings without the setting. They never change."""

_VERSION_1_1 = Defaults(
    spends_step_retries=False,
    max_renewals=math.inf,
    keeps_seen_last_attempt=False,
    waits_for_busy_branches=False,
    calls_dead_before_after_run=True,
    combines_partition_and_order=False,
    compares_encrypted_values=False,
    recomputes_limits=False,
    logs_changes=False,
)
_VERSION_1_2 = Defaults(
    failures_are_final=True,
    copies_errors=True,
    marks_non_json_errors=False,
    batches_children=True,
    reports_aborted_roots=True,
    sandbox_calls_aborted=True,
    resets_celery_retries=True,
    logs_changes=False,
)
_VERSION_1_3 = _VERSION_1_2._replace(
    keeps_seen_last_attempt=False,
    recomputes_limits=False,
    retry=Retry(max_attempts=50, cap="30m"),
    enqueues_inherit_customer=True,
    rejects_unsafe_forms=True,
)
BY_VERSION = {
    "1.0": _VERSION_1_1._replace(
        steps_inherit=False,
        failed_tasks_take_messages=False,
        pipes_show_waits=False,
        celery_serves_routed_queues=True,
        storage_errors_end_task=False,
        keeps_caught_failures=False,
        marks_non_json_errors=False,
        max_renewals=0,
    ),
    "1.1": _VERSION_1_1,
    "1.2": _VERSION_1_2,
    **dict.fromkeys(("1.3", "1.4", "1.5", "1.6"), _VERSION_1_3),
}
DEFAULT_ATTEMPTS = frozenset(defaults.retry.max_attempts for defaults in BY_VERSION.values())
"""The attempts that a sender stores if neither its call nor its code names a retry policy."""


def defaults_for(setting: str) -> Defaults:
    """Return the meanings that a value of the setting chooses."""
    return STANDARD if isinstance(setting, _Unset) else BY_VERSION[setting]
