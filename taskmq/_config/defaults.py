"""What each value of the setting ``defaults`` changes.

Where two releases give the same program different meanings, the setting chooses one of them. Other modules read the
fields of ``Defaults``, and never compare version numbers.
"""

from __future__ import annotations

from typing import NamedTuple


class Defaults(NamedTuple):
    """The meanings that differ between releases. The default of each field is the meaning of 1.1.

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


BY_VERSION = {
    "1.0": Defaults(
        steps_inherit=False,
        failed_tasks_take_messages=False,
        pipes_show_waits=False,
        celery_serves_routed_queues=True,
        storage_errors_end_task=False,
        keeps_caught_failures=False,
        marks_non_json_errors=False,
    ),
    "1.1": Defaults(),
    "1.2": Defaults(
        failures_are_final=True,
        copies_errors=True,
        marks_non_json_errors=False,
        batches_children=True,
        reports_aborted_roots=True,
        sandbox_calls_aborted=True,
        resets_celery_retries=True,
    ),
}
DEFAULT_VERSION = "1.1"
"""The value of an app that does not have the setting. It never changes."""
STANDARD = BY_VERSION[DEFAULT_VERSION]
