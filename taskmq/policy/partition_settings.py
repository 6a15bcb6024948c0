"""Who decides a partition's weight and ``max_running`` (model.md §6).

Each task may *declare* these settings, and the latest declaration applies. An operator may *override* either setting,
and that value applies until it is reset, even while the partition is empty. Declarations are recorded meanwhile, so
that a reset restores the latest one.
"""

from __future__ import annotations

from typing import Protocol

NO_MAXIMUM = 0
"""Stands for "no ``max_running``" where None has another meaning."""


class PartitionSettings(Protocol):
    """The settings that apply, and the declared ones. A declared setting is None unless it is overridden."""

    weight: int
    max_running: int | None
    declared_weight: int | None
    declared_max_running: int | None


def declare(partition: PartitionSettings, weight: int | None, max_running: int | None) -> bool:
    """Record the settings of a task that has become due. None keeps a setting. Return whether anything changed."""
    is_changed = False
    if weight is not None:
        if partition.declared_weight is None:
            is_changed, partition.weight = weight != partition.weight, weight
        else:
            is_changed, partition.declared_weight = weight != partition.declared_weight, weight
    if max_running is not None:
        if partition.declared_max_running is None:
            is_changed |= max_running != partition.max_running
            partition.max_running = max_running
        else:
            is_changed |= max_running != partition.declared_max_running
            partition.declared_max_running = max_running
    return is_changed


def override(partition: PartitionSettings, weight: int | None, max_running: int | None) -> None:
    """Apply an operator's settings. None keeps a setting, and ``NO_MAXIMUM`` removes the maximum."""
    if weight is not None:
        if partition.declared_weight is None:
            partition.declared_weight = partition.weight
        partition.weight = weight
    if max_running is not None:
        if partition.declared_max_running is None:
            partition.declared_max_running = partition.max_running or NO_MAXIMUM
        partition.max_running = max_running or None


def reset(partition: PartitionSettings) -> bool:
    """Replace an operator's settings by the declared ones. Return False if no setting was overridden."""
    if not is_overridden(partition):
        return False
    if partition.declared_weight is not None:
        partition.weight = partition.declared_weight
    if partition.declared_max_running is not None:
        partition.max_running = partition.declared_max_running or None
    partition.declared_weight = partition.declared_max_running = None
    return True


def is_overridden(partition: PartitionSettings) -> bool:
    """Return whether an operator has set the partition's weight or ``max_running``."""
    return partition.declared_weight is not None or partition.declared_max_running is not None


def declared_when_lent(
    customer: PartitionSettings | None, weight: int | None, max_running: int | None
) -> tuple[int | None, int | None]:
    """Return the settings that a task declares when its order lends it. ``customer`` is None if it does not exist.

    The task has declared them when it became due, unless the customer was empty then. Later tasks may have declared
    others since, so it now supplies only what the customer lacks.
    """
    if customer is None:
        return weight, max_running
    return None, max_running if customer.max_running is None and customer.declared_max_running is None else None
