"""The cells in which a route raises or differs on purpose. In all others, a task behaves as after a direct call."""

from typing import Any, NamedTuple

from taskmq import TaskState
from tests.system.routes import routes, rules
from tests.system.routes.rules import SECRET


class Raises(NamedTuple):
    """The route raises an error with this text."""

    text: str


class Difference(NamedTuple):
    routes: tuple[type[routes.Route], ...]
    observations: dict[type[rules.Rule], Any]
    reason: str


_STEPS = (routes.Step, routes.ReturnedStep)
_WITHOUT_CODE = (routes.Name, routes.Http)

DIFFERENCES = [
    Difference(
        _STEPS,
        {rules.Key: Raises("a step cannot keep the key of work")},
        "Raises, because a step is never a duplicate of another task. Enqueue or spawn the task, or pass `key=None`.",
    ),
    Difference(_STEPS, {rules.Debouncing: [1, 2]}, "Does not apply, because the workflow needs this call's result."),
    Difference(
        _STEPS, {rules.AbortedHook: 0}, "Is called for the workflow as a whole. A step has `failed(…)` and `ended(…)`."
    ),
    Difference(_STEPS, {rules.Retention: [False]}, "A step is kept as long as its workflow."),
    Difference(
        (routes.Child,),
        {rules.Key: Raises("is taken by task")},
        "Raises for a key that another call has taken, because a task has one parent.",
    ),
    Difference(
        (routes.Child,),
        {rules.Debouncing: Raises("is debounced")},
        "Raises, because other calls could replace the child's arguments. Enqueue the task instead.",
    ),
    Difference(
        (routes.Transaction,),
        {rules.Debouncing: Raises("debounce cannot be combined with connection=")},
        "Raises, because the waiting task could start before the commit. Insert an inbox row instead.",
    ),
    Difference(
        (routes.File,),
        {rules.Debouncing: Raises("has both debounce and key")},
        "Raises, because each row needs a key so that the import can be repeated.",
    ),
    Difference((routes.Django,), {rules.Priority: [5]}, "Has Django's scale, from -100 to 100."),
    Difference(
        (routes.Schedule,),
        {rules.Key: [1, 1], rules.Debouncing: [1, 2]},
        "Does not apply, because every tick creates its own task.",
    ),
    Difference(
        _WITHOUT_CODE,
        dict.fromkeys((rules.Customer, rules.Order, rules.Debouncing), "missing_options"),
        "The sender lacks the handler's code. Unless it passes a value or `None`, the task fails with "
        "`missing_options` before it starts.",
    ),
    Difference((routes.Name,), {rules.Key: "missing_options"}, "The same."),
    Difference((routes.Http,), {rules.Key: [1, 1]}, "The request's `Idempotency-Key` replaces it."),
    Difference(
        _WITHOUT_CODE,
        {rules.Priority: [0], rules.Retention: [False]},
        "Applies only if the sender passes it. The worker logs a warning.",
    ),
    Difference(
        _WITHOUT_CODE,
        {rules.Encryption: ([SECRET], "plaintext")},
        "The sender does not know the annotation. Share a stub of the handler instead.",
    ),
    Difference(
        (routes.Http,),
        {rules.AbortedHook: Raises('cannot call the hook "aborted"')},
        "A worker with this hook does not start on a server.",
    ),
    Difference(
        (routes.CeleryTask,),
        {
            rules.Key: [1, 1],
            rules.Debouncing: [1, 2],
            rules.RetryPolicy: [1],
            rules.Timeouts: [TaskState.SUCCEEDED],
            rules.Priority: Raises("taskmq_priorities"),
            rules.Retention: [False],
        },
        "Celery's own meaning of the decorator applies, so that an unchanged project keeps working.",
    ),
    Difference(
        (routes.CeleryTask,),
        {rules.Encryption: Raises("Celery stores the values of work as plaintext")},
        "A worker with such a task does not start. Convert it to a native handler.",
    ),
]
CELLS = {
    (route, rule): observation
    for difference in DIFFERENCES
    for route in difference.routes
    for rule, observation in difference.observations.items()
}

OPTIONS_WITHOUT_RULE = {
    "name": "every route finds the handler by it",
    "aliases": "only the worker reads it",
    "queue": "every cell uses it",
    "soft_timeout": "only the worker reads it, as it does timeout",
    "soft_timeout_error": "only the worker reads it",
    "pool": "only the worker reads it",
}
PASSING_ROUTES = {
    routes.Schedule: "a tick is no call, and joins its order when a worker creates it",
}
"""The routes whose tasks can pass an earlier inbox row."""
