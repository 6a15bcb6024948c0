"""What is wrong, how much waits, and who is served next."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from taskmq.transport.base import Finding, QueueStats
from taskmq.web.charts import Chart, chart
from taskmq.web.context import Look, Page, queue_path
from taskmq.web.formatting import HOUR, MINUTE, number
from taskmq.web.history import HOURS, Point, Ring, Sample, series
from taskmq.web.http import Refused
from taskmq.web.queue_order import Served, order

SHOWN = 200
"""Queues in the table; of more, those with trouble or work come first."""
SORTS = ("turn", "failed", "waiting", "name")
LONG = 10 * MINUTE
QUARTER = 15 * MINUTE
WHERE = {
    "dead-letters": ("See the groups", "/failures"),
    "partitions": ("See the heads", "/partitions"),
    "schedules": ("See schedules", "/schedules"),
    "workflows": ("See workflows", "/workflows"),
    **dict.fromkeys(("workers", "handlers", "misfits", "versions", "heartbeat", "waits"), ("See workers", "/workers")),
}
"""Doctor's checks that have a page of their own, which shows more."""


def overview(look: Look) -> Page:
    """The first page."""
    asked = look.asked("sort")
    sort = asked.get("sort", "turn")
    if sort not in SORTS:
        raise Refused(400, f"sort is one of {', '.join(SORTS)}")
    served = _sorted(order(look.snapshot), sort)
    samples = look.history.samples(HOURS)
    rates = samples[-1].queues if samples else {}
    findings = look.findings.get()
    if look.findings.error is not None:
        look.missing.append(f"the latest findings could not be read: {look.findings.error}")
    total = sum(rates.values(), Point()) if rates else None
    return Page(
        "overview.html",
        _title(None if findings is None else len(findings)),
        {
            "findings": findings,
            "queues": served[:SHOWN],
            "more": max(0, len(served) - SHOWN),
            "ready": sum(queue.ready for queue in look.snapshot.queues),
            "lagging": any(queue.lagging for queue in look.snapshot.queues),
            "longest": _longest(look),
            "running": sum(queue.running for queue in look.snapshot.queues),
            "slots": sum(worker.concurrency for worker in look.snapshot.workers),
            "total": total,
            "dead": sum(queue.dead for queue in look.snapshot.queues),
            "rates": rates,
            "priorities": priorities(look.snapshot.queues),
            "charts": charts(samples, look.now, None),
            "sparks": _sparks([one for one in samples if one.at > look.now - HOUR], look.now, served[:SHOWN]),
            "sort": sort,
            "sorts": SORTS,
            "where": lambda finding: _where(look, finding),
            "change": _change(samples, look),
            "long": LONG,
        },
    )


def _where(look: Look, finding: Finding) -> tuple[str, str] | None:
    """The text and address of a link that shows more."""
    if finding.check in WHERE:
        text, path = WHERE[finding.check]
        return text, look.url(path, queue=finding.queue)
    return None if finding.queue is None else ("See the queue", look.url(queue_path(finding.queue)))


def _title(findings: int | None) -> str:
    if findings is None:
        return "Looking for what is wrong"
    if not findings:
        return "Nothing needs a look"
    return "1 thing needs a look" if findings == 1 else f"{number(findings)} things need a look"


def _sorted(served: list[Served], sort: str) -> list[Served]:
    if sort == "failed":
        return sorted(served, key=lambda one: (-one.queue.dead, one.queue.name))
    if sort == "waiting":
        return sorted(served, key=lambda one: (-(one.queue.oldest_ready_age or 0), one.queue.name))
    if sort == "name":
        return sorted(served, key=lambda one: one.queue.name)
    if len(served) > SHOWN:  # those that need a look must be among them
        return sorted(served, key=lambda one: not (one.queue.ready or one.queue.running or one.queue.dead))
    return served


def _change(samples: Sequence[Sample], look: Look) -> int | None:
    """How many more tasks are ready than ten minutes ago."""
    before = [one for one in samples if look.now - 11 * MINUTE < one.at <= look.now - 10 * MINUTE]
    return sum(queue.ready for queue in look.snapshot.queues) - before[-1].total().ready if before else None


def _longest(look: Look) -> tuple[int, str, int] | None:
    """The longest wait: how long, in which queue, with which priority. Who paused a queue knows that it waits."""
    waits = [
        (age, queue.name, priority)
        for queue in look.snapshot.queues
        if not queue.config.paused
        for priority, age in queue.oldest.items()
    ]
    return max(waits, default=None)


def priorities(queues: Sequence[QueueStats]) -> list[tuple[int, int, int | None, str]]:
    """Of each priority that waits: how many are ready, and the longest wait of those that can start, with its queue."""
    ready: Counter[int] = Counter()
    longest: dict[int, tuple[int, str]] = {}
    for queue in queues:
        if not queue.config.paused:
            ready.update(queue.by_priority)
            for priority, age in queue.oldest.items():
                longest[priority] = max(longest.get(priority, (-1, "")), (age, queue.name))
    return [(one, ready[one], *longest.get(one, (None, ""))) for one in sorted(ready, reverse=True) if ready[one]]


def charts(samples: Sequence[Sample], now: int, queue: str | None, ring: Ring = HOURS) -> list[Chart]:
    """Ready tasks, and attempts a minute; nothing as long as there is nothing to compare."""
    points = series(samples, queue)
    if len(points) < 2:
        return []
    latest = points[-1][1]
    # Who has only just begun to look sees what there is, and not an empty picture with a line at its edge.
    length = next((one for one in (QUARTER, HOUR) if points[0][0] > now - one), ring.size * ring.every)
    most = max(point.ready for _, point in points)
    ready = f"Ready tasks: now {number(latest.ready)}, at most {number(most)} in this time"
    attempts = f"Attempts a minute: now {number(latest.succeeded)} succeeded and {number(latest.failed)} failed"
    both = [lambda point: point.succeeded, lambda point: point.failed]
    return [
        chart(points, [lambda point: point.ready], now, length, ring.every, ready),
        chart(points, both, now, length, ring.every, attempts),
    ]


def _sparks(samples: Sequence[Sample], now: int, served: Sequence[Served]) -> dict[str, str]:
    """How many tasks were ready in each queue, in the last hour."""
    if len(samples) < 2:
        return {}
    lines = {}
    for one in served:
        points = series(samples, one.queue.name)
        lines[one.queue.name] = chart(points, [lambda point: point.ready], now, HOUR, HOURS.every, "").lines[0].line
    return lines
