"""The rules of policy/partition_settings.py for stores of 1.2, whose partitions have no rate."""

from __future__ import annotations

from typing import Any

from taskmq.policy.partition_settings import Declared, apply_declaration, apply_override


def declare(partition: Any, weight: int | None, max_running: int | None) -> bool:
    """Record the settings of a task that has become due. Return whether anything changed."""
    return apply_declaration(partition, Declared(weight, max_running))


def override(partition: Any, weight: int | None, max_running: int | None) -> None:
    """Apply an operator's settings."""
    apply_override(partition, weight, max_running, None)


def reset(partition: Any) -> bool:
    """Replace an operator's settings by the declared ones. Return False if no setting was overridden."""
    if not is_overridden(partition):
        return False
    if partition.declared_weight is not None:
        partition.weight = partition.declared_weight
    if partition.declared_max_running is not None:
        partition.max_running = partition.declared_max_running or None
    partition.declared_weight = partition.declared_max_running = None
    return True


def is_overridden(partition: Any) -> bool:
    """Return whether an operator has set the partition's weight or ``max_running``."""
    return partition.declared_weight is not None or partition.declared_max_running is not None


def declared_when_lent(customer: Any, weight: int | None, max_running: int | None) -> tuple[int | None, int | None]:
    """Return the settings that a task declares when its order lends it. ``customer`` is None if it does not exist."""
    if customer is None:
        return weight, max_running
    return None, max_running if customer.max_running is None and customer.declared_max_running is None else None
