"""Queue settings as a later version could extend them."""

from dataclasses import dataclass

from taskmq._model.queue import QueueConfig


@dataclass(frozen=True, slots=True, kw_only=True)
class LaterConfig(QueueConfig):
    """Has a setting that no fast path knows."""

    new_setting: int | None = None
