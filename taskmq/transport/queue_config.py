"""Rules for queue settings that all stores share. Both apps and operators set them, and the later change wins.

The store marks each setting that an operator changes. Changes in an app's code take effect when a worker starts, except
for marked settings, which are only reported. A mark is cleared when the two values agree again or the app's settings
are applied by force.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields, replace
from typing import Any, NamedTuple, Protocol, cast

from taskmq._utils.text import counted
from taskmq.errors import QueueFull
from taskmq.queue import QueueConfig
from taskmq.transport.base import Store
from taskmq.transport.named_leases import forget_deletion, record_deletion
from taskmq.transport.reordering import ORDER_SETTINGS, without_blocking_reorders


class StoredConfig(NamedTuple):
    """Stored queue settings. ``marked`` names those set by operators, or is None if an older version wrote them."""

    config: QueueConfig
    marked: frozenset[str] | None = frozenset()


class Difference(NamedTuple):
    """A stored setting that differed from the app's.

    ``held``: the stored value stays, because an operator has set it or because a change would sort too many tasks.
    """

    queue: str
    setting: str
    stored: Any
    wanted: Any
    held: bool


class FollowsApps(Protocol):
    """A store that marks the settings that operators change. Optional for third-party stores."""

    def follow_apps(self, queues: Mapping[str, QueueConfig]) -> list[Difference]:
        """Apply the app's queue settings, except those that operators have changed, and return the differences."""
        ...


class NamesQueues(Protocol):
    """A store that can list its queues without counting their tasks. Optional for third-party stores."""

    def queue_names(self) -> list[str]:
        """Return the names of all queues in a stable order."""
        ...


def queue_names(store: Store) -> list[str]:
    """Return the names of all queues in a stable order."""
    if hasattr(store, "queue_names"):
        return cast(NamesQueues, store).queue_names()
    return [stats.name for stats in store.stats()]


def delete_queue(store: Store, name: str) -> bool:
    """Delete a queue so that running workers do not store its settings again. Return False if it has tasks left."""
    if not any(stats.config != QueueConfig() for stats in store.stats([name])):
        return store.delete_queue(name)
    record_deletion(store, "queue", name)
    is_deleted = store.delete_queue(name)
    if not is_deleted:
        forget_deletion(store, "queue", name)
    return is_deleted


def set_queues(store: Store, queues: Mapping[str, QueueConfig], *, force: bool) -> list[Difference]:
    """Apply an app's queue settings when a worker starts, and return the differences.

    ``force`` overwrites what operators have set; only a change of order that would block the store is left out.
    """
    if force:
        allowed = without_blocking_reorders(store, queues)
        store.configure_queues(allowed, overwrite=True)
        return [
            Difference(name, setting, getattr(allowed[name], setting), getattr(wanted, setting), held=True)
            for name, wanted in queues.items()
            for setting in config_drift(wanted, allowed[name], wanted.paused)
        ]
    if hasattr(store, "follow_apps"):
        return cast(FollowsApps, store).follow_apps(queues)
    drift = store.configure_queues(queues)
    stored = {stats.name: stats.config for stats in store.stats(list(drift))} if drift else {}
    return [
        Difference(name, setting, getattr(stored[name], setting), getattr(queues[name], setting), held=True)
        for name, settings in drift.items()
        for setting in settings
    ]


def follow(
    queue: str, wanted: QueueConfig, known: StoredConfig | None, keep_order: bool = False
) -> tuple[StoredConfig, list[Difference]]:
    """Return the settings to store when a worker starts whose app wants ``wanted``, and the differences.

    ``known`` is None for a queue that was never configured. ``keep_order`` leaves ``order`` and ``aging_step`` alone.
    """
    if known is None:
        if not keep_order:
            return StoredConfig(wanted), []
        known = StoredConfig(replace(wanted, **{name: getattr(QueueConfig(), name) for name in ORDER_SETTINGS}))
    stored, marked = known
    drift = config_drift(wanted, stored, stored.paused)
    marked = frozenset(drift if marked is None else marked.intersection(drift))
    held = marked | ORDER_SETTINGS if keep_order else marked
    taken = {name: getattr(wanted, name) for name in drift if name not in held}
    differences = [
        Difference(queue, name, getattr(stored, name), getattr(wanted, name), name in held) for name in drift
    ]
    return StoredConfig(replace(stored, **taken), marked), differences


def change(known: StoredConfig, changes: Mapping[str, Any]) -> StoredConfig:
    """Return the settings after an operator's change."""
    marked = None if known.marked is None else known.marked.union(changes)
    return StoredConfig(replace(known.config, **changes), marked)


def config_drift(wanted: QueueConfig, stored: QueueConfig, paused: bool) -> list[str]:
    """Return the names of the settings in which the stored queue differs from the app's."""
    names = [field.name for field in fields(QueueConfig) if field.name != "paused"]
    drift = [name for name in names if getattr(wanted, name) != getattr(stored, name)]
    return [*drift, "paused"] if wanted.paused != paused else drift


def check_room(queue: str, max_queued: int | None, queued: int, more: int) -> None:
    """Raise QueueFull if ``more`` tasks do not fit in a queue that has ``queued`` ready or scheduled tasks."""
    if more and max_queued is not None and queued + more > max_queued:
        raise QueueFull(
            f"queue {queue!r} has {counted(queued, 'task')} waiting and takes {max_queued:,} (max_queued): "
            f"{counted(more, 'more does', 'more do')} not fit, nothing was stored; try again later",
            queue=queue,
            max_queued=max_queued,
            queued=queued,
        )
