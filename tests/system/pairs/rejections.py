"""Everything that taskmq rejects at the call, with a part of the error message. Anything else must work."""

from collections.abc import Sequence
from itertools import combinations

from tests.system.pairs import features as f
from tests.system.pairs.scenario import Feature

LONG_TASK_CALLS = (f.Checkpoints, f.Cursor, f.Stream, f.Sleep, f.Messages)

PAIRS = {
    (f.Delay, f.Debouncing): "debounce sets the start time",
    (f.Delay, f.Schedule): "a schedule's task takes no run_after or delay",
    (f.Transaction, f.KeyUntilStarted): 'key_until="started" cannot be combined with connection=',
    (f.Transaction, f.Debouncing): "debounce cannot be combined with connection=",
    (f.IdempotencyKey, f.Debouncing): "key and debounce are mutually exclusive",
    (f.IdempotencyKey, f.Schedule): "a schedule's task takes no key",
    (f.KeyUntilStarted, f.Debouncing): "key and debounce are mutually exclusive",
    (f.KeyUntilStarted, f.Schedule): "a schedule's task takes no key",
    (f.KeyUntilStarted, f.Workflow): 'start takes no key_until="started"',
    (f.Debouncing, f.ExternalId): "debounce and external_id are mutually exclusive",
    (f.Debouncing, f.Schedule): "a schedule's task takes no debounce",
    (f.Debouncing, f.Workflow): "a step takes no debounce",
    (f.Debouncing, f.Child): "is debounced, so it could share a task with other calls",
    (f.Debouncing, f.ReturnedSteps): "a step takes no debounce",
    (f.Debouncing, f.Expiry): "has both debounce and expires",
    (f.Debouncing, f.Deadline): "has both debounce and deadline",
    (f.Debouncing, f.Replacing): "debounce are mutually exclusive",
    (f.Replacing, f.ExternalId): "replace and external_id are mutually exclusive",
    (f.Replacing, f.Schedule): "a schedule's task takes no replace",
    (f.Replacing, f.Workflow): "start takes no replace",
    (f.ExternalId, f.Schedule): "a schedule's task takes no external_id",
    (f.ExternalId, f.Workflow): "takes no external_id, because its workflow assigns its id",
    (f.ExternalId, f.ReturnedSteps): "takes no external_id, because its workflow assigns its id",
    (f.Schedule, f.Workflow): "is not a message",
    (f.Batch, f.SingleAttempt): "a batch handler cannot have max_attempts=1",
    **{(f.Batch, feature): "not in a batch handler" for feature in (*LONG_TASK_CALLS, f.Completion)},
}

_WITHOUT_SQL = {f.Transaction: "requires a SQL store", f.Completion: "requires a SQL store"}
_WITHOUT_WORKFLOWS = dict.fromkeys((f.Workflow, f.ReturnedSteps), "does not support workflows")
_RABBITMQ = {
    **_WITHOUT_SQL,
    **_WITHOUT_WORKFLOWS,
    **dict.fromkeys((*LONG_TASK_CALLS, f.Child), "needs a store that keeps checkpoints"),
    **dict.fromkeys((f.ConcurrencyLimit, f.RateLimit), "cannot enforce limits"),
    f.ParallelPartition: "supports only ordered partitions",
    f.LaterQueue: "can pause queues but not partitions",
    f.Budget: "does not support Limit(budget=",
    f.CustomerBudget: "partition_budget",
    f.PausedKey: "cannot enforce limits",
    f.PausedHandler: "cannot list or pause handlers",
    f.QueueConcurrency: "does not support max_running",
    f.QueueRate: "does not support rate",
    f.KeyUntilStarted: 'does not support key_until="started"',
    f.Debouncing: "does not support debounce",
    f.Replacing: "does not support replace=True",
    f.FailedRetention: "does not support failed_retention",
    f.Inbox: "an inbox cannot feed",
    f.Hold: 'does not support on_dead="hold"',
    f.Cancellation: "cannot cancel a task",
    f.AbortedHook: 'cannot call the hook "aborted"',
}

STORES: dict[str, dict[type[Feature], str]] = {
    "memory": _WITHOUT_SQL,
    "sqlite": {},
    "postgresql": {},
    "mariadb": {},
    "redis": _WITHOUT_SQL,
    "redis-cluster": _WITHOUT_SQL,
    "rabbitmq": {
        **_RABBITMQ,
        **dict.fromkeys((f.Results, f.ExternalId, f.Progress, f.TaskLog, f.Retention), "keeps no results"),
        **dict.fromkeys((f.HiddenValues, f.Tags, f.Erasing), "can list only dead letters"),
        f.IdempotencyKey: "requires a state database",
        f.Schedule: "does not support schedules",
    },
    "rabbitmq-state": _RABBITMQ,
    "server": {
        **_WITHOUT_SQL,
        **_WITHOUT_WORKFLOWS,
        f.Budget: "does not support Limit(budget=",
        f.CustomerBudget: "partition_budget",
        f.PausedKey: "does not support listing or pausing limit keys",
        f.PausedHandler: "cannot list or pause handlers",
        f.Schedule: "does not support schedules",
        f.AbortedHook: 'cannot call the hook "aborted"',
        f.Replacing: "does not support replace=True",
        f.Inbox: "an inbox cannot feed",
        f.Erasing: "a token cannot delete them",
    },
}

IGNORED = (("rabbitmq-state", f.TaskLog),)
"""The features that a store accepts without keeping their promise, as released versions did."""


def expected_errors(store: str, features: Sequence[type[Feature]]) -> list[str]:
    """Return the errors of which one must reject this combination. The list is empty if the combination must work."""
    errors = [*map(STORES[store].get, features), *map(PAIRS.get, combinations(features, 2))]
    has_order = f.OrderedPartition in features or f.Hold in features
    if (has_order or f.Debouncing in features) and {f.ParallelPartition, f.LaterQueue, f.CustomerBudget}.intersection(
        features
    ):
        is_unsupported = store.startswith("rabbitmq")
        errors.append("a batch handler takes either partition or" if f.Batch in features else None)
        errors.append("does not support partition together with ordered_by" if is_unsupported else None)
    return [error for error in errors if error is not None]
