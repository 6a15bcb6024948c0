"""Convert queue settings between the library (seconds) and the HTTP API (milliseconds, and some other names)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from taskmq.client.models import Queue
from taskmq.queue import QueueConfig, Rate

_DEFAULT_LEASE = Queue(queue_id="", name="").lease_ms
"""A server queue's default lease. It maps to None, so that the library's workers use their own setting."""
_SAME = ("weight", "order", "max_running", "max_queued", "paused", "on_dead")


def as_server(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Convert some or all fields of ``asdict(QueueConfig(…))`` to options of the client's methods."""
    options = dict(settings)
    if "rate" in options:
        rate = options.pop("rate")
        options["start_rate"] = rate and {
            "count": rate["count"],
            "period_ms": round(rate["per"] * 1000),
            "burst": rate["burst"] or rate["count"],
            **({"window": True} if Rate(**rate).is_window else {}),
        }
    return options


def as_library(queue: Queue) -> QueueConfig:
    """Convert a server's queue to a QueueConfig."""
    rate = queue.start_rate
    settings = {name: getattr(queue, name) for name in _SAME}
    return QueueConfig(
        **settings,
        aging_step=queue.aging_step_ms / 1000,
        rate=None if rate is None else _of_server(rate),
        lease=None if queue.lease_ms == _DEFAULT_LEASE else queue.lease_ms / 1000,
    )


def stored_config(settings: Mapping[str, Any]) -> QueueConfig:
    """Convert the settings in a ``/v1/store/stats`` response to a QueueConfig."""
    rate = settings["rate"]
    return QueueConfig(
        **{name: settings[name] for name in _SAME},
        aging_step=settings["aging_step"],
        rate=None if rate is None else _rate(**rate),
        lease=settings["lease"],
    )


def _of_server(rate: Mapping[str, int]) -> Rate:
    count, per = rate["count"], rate["period_ms"] / 1000
    return Rate.window(count, per) if rate.get("window") else _rate(count, per, rate.get("burst"))


def _rate(count: int, per: float, burst: int | None) -> Rate:
    return Rate(count=count, per=per, burst=None if burst == count else burst)
