"""Who decides a partition's weight, ``max_running`` and rate (model.md §6).

Each task may *declare* these settings, and the latest declaration applies. An operator may *override* each setting,
and that value applies until it is reset, even while the partition is empty. Declarations are recorded meanwhile, so
that a reset restores the latest one.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple, Protocol

from taskmq.queue import Partition, Rate

NO_MAXIMUM: Final = 0
"""Stands for "no ``max_running``" or "no rate" where None has another meaning."""
RateSetting = Rate | Literal[0] | None


class Declared(NamedTuple):
    """The settings that a stored task declares, as in ``Partition``. None keeps a setting."""

    weight: int | None = None
    max_running: int | None = None
    rate: Rate | None = None


class PartitionSettings(Protocol):
    """The settings that apply, and the declared ones. A declared setting is None unless it is overridden."""

    weight: int
    max_running: int | None
    declared_weight: int | None
    declared_max_running: int | None


class AllSettings(PartitionSettings, Protocol):
    """The settings of a partition in a store that also applies its rate."""

    rate: Rate | None
    declared_rate: RateSetting


# ── weight and max_running; third-party stores call these functions ──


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


# ── the same rules with the rate ──


def declare_all(partition: AllSettings, declaration: Partition | Declared) -> bool:
    """Like ``declare``, with the rate."""
    is_changed = declare(partition, declaration.weight, declaration.max_running)
    if (rate := declaration.rate) is None:
        return is_changed
    if partition.declared_rate is None:
        previous_rate: RateSetting = partition.rate
        partition.rate = rate
    else:
        previous_rate, partition.declared_rate = partition.declared_rate, rate
    return is_changed or rate != previous_rate


def override_all(partition: AllSettings, weight: int | None, max_running: int | None, rate: RateSetting) -> None:
    """Like ``override``, with the rate. ``NO_MAXIMUM`` removes the rate."""
    override(partition, weight, max_running)
    if rate is not None:
        if partition.declared_rate is None:
            partition.declared_rate = partition.rate or NO_MAXIMUM
        partition.rate = rate or None


def reset_all(partition: AllSettings) -> bool:
    """Like ``reset``, with the rate."""
    has_rate_override = partition.declared_rate is not None
    if has_rate_override:
        partition.rate, partition.declared_rate = partition.declared_rate or None, None
    return reset(partition) or has_rate_override


def is_any_overridden(partition: AllSettings) -> bool:
    """Like ``is_overridden``, with the rate."""
    return is_overridden(partition) or partition.declared_rate is not None


def all_declared_when_lent(customer: AllSettings | None, declaration: Partition | Declared) -> Declared:
    """Like ``declared_when_lent``, with the rate."""
    weight, max_running = declared_when_lent(customer, declaration.weight, declaration.max_running)
    lacks_rate = customer is None or (customer.rate is None and customer.declared_rate is None)
    return Declared(weight, max_running, declaration.rate if lacks_rate else None)
