"""A queue's settings in the API's format, and their conversion to the store's."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from taskmq.queue import QueueConfig, Rate

Count = Annotated[int, Meta(ge=1, le=1_000_000)]


class StartRate(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """At most ``count`` starts, or submits, in ``period_ms``, up to ``burst`` at once (default: ``count``)."""

    count: Count
    period_ms: Annotated[int, Meta(ge=1000, le=86_400_000)]
    burst: Count | msgspec.UnsetType = msgspec.UNSET

    def normal(self) -> StartRate:
        """Return a copy with the default burst filled in, so that equivalent rates compare equal."""
        return StartRate(self.count, self.period_ms, self.burst or self.count)

    def rate(self) -> Rate:
        """Convert to the store's rate."""
        return Rate(count=self.count, per=self.period_ms / 1000, burst=self.burst or self.count)


class QueueRate(StartRate, frozen=True, forbid_unknown_fields=True):
    """A queue's rate. With ``window``, never more than ``count`` starts in any ``period_ms``."""

    window: bool | msgspec.UnsetType = msgspec.UNSET

    def __post_init__(self) -> None:
        if self.window is True and ((self.burst or self.count) != self.count or self.period_ms >= 86_400_000):
            raise ValueError("window needs a period of less than a day, and no burst other than count")

    def normal(self) -> QueueRate:
        """Return a copy with the default burst filled in, so that equivalent rates compare equal."""
        return QueueRate(self.count, self.period_ms, self.burst or self.count, self.window)

    def rate(self) -> Rate:
        """Convert to the store's rate."""
        return Rate.window(self.count, self.period_ms / 1000) if self.window is True else StartRate.rate(self)


class QueueSettings(msgspec.Struct, frozen=True):
    """The settings that PATCH can change. In the API, the default order is ``aging``.

    Unknown fields are ignored, because a newer server may have stored them.
    """

    order: Literal["aging", "strict"] = "aging"
    aging_step_ms: Annotated[int, Meta(ge=1000, le=3_600_000)] = 30_000
    weight: Count = 1
    paused: bool = False
    max_running: Count | None = None
    max_queued: Count | None = None
    start_rate: QueueRate | None = None
    on_dead: Literal["continue", "hold"] = "continue"
    lease_ms: Annotated[int, Meta(ge=5000, le=3_600_000)] = 30_000

    def normal(self) -> QueueSettings:
        """Return a copy with all defaults filled in, so that equivalent settings compare equal."""
        return msgspec.structs.replace(self, start_rate=self.start_rate and self.start_rate.normal())

    @property
    def aging_us(self) -> int:
        """The aging step in microseconds, or 0 if the order is strict."""
        return self.aging_step_ms * 1000 if self.order == "aging" else 0

    def config(self) -> QueueConfig:
        """Convert to the store's settings. With the default ``lease_ms``, library workers use their own lease."""
        return QueueConfig(
            weight=self.weight,
            order=self.order,
            aging_step=self.aging_step_ms / 1000,
            max_running=self.max_running,
            max_queued=self.max_queued,
            rate=None if self.start_rate is None else self.start_rate.rate(),
            paused=self.paused,
            on_dead=self.on_dead,
            lease=None if self.lease_ms == QueueSettings().lease_ms else self.lease_ms / 1000,
        )
