"""Run Celery's schedules without ``celery beat``.

The entries of ``beat_schedule`` become declared schedules. django-celery-beat's tables can change at any time, so one
worker at a time runs its scheduler instead.
"""

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Collection, Mapping
from contextlib import suppress
from copy import deepcopy
from datetime import UTC, timedelta
from typing import Any

import celery
from celery import beat, schedules, signals
from kombu import serialization
from kombu.utils.imports import symbol_by_name

from taskmq._handlers.context import current
from taskmq.app import App
from taskmq.celery.broker import queue_for
from taskmq.celery.messages import CeleryMessage, TaskBuilder, valid_name
from taskmq.errors import InvalidArgument, TaskMQError
from taskmq.message import Message
from taskmq.policy.retry import Retry

log = logging.getLogger("taskmq.schedule")

TICK_HANDLER = "celery.beat"
LOCK = "celery-beat"
LEASE = 15_000_000
"""How long the worker that runs django-celery-beat's scheduler may pause before another replaces it, in µs."""
POLL_INTERVAL = 2.0

_DAYS, _WEEKDAYS = 31, 7
_MESSAGE_OPTIONS = ("time_limit", "soft_time_limit", "shadow", "ignore_result", "argsrepr", "kwargsrepr")
_NEEDS_CELERY = {
    "countdown",
    "eta",
    "task_id",
    "link",
    "link_error",
    "chain",
    "chord",
    "compression",
    "key",
    "exchange",
}
"""Options that only ``apply_async`` can apply at each tick."""


def scheduler_kind(celery_app: Any) -> str:
    """Return ``"default"``, ``"database"`` for django-celery-beat's scheduler or a subclass, or ``"custom"``."""
    kind = _scheduler_class(celery_app)
    if kind in (beat.Scheduler, beat.PersistentScheduler):
        return "default"
    return "database" if any(base.__module__.startswith("django_celery_beat") for base in kind.__mro__) else "custom"


def _scheduler_class(celery_app: Any) -> Any:
    aliases = {"django": "django_celery_beat.schedulers:DatabaseScheduler"}
    return symbol_by_name(celery_app.conf.beat_scheduler, aliases)


def entries(celery_app: Any) -> dict[str, Mapping[str, Any]]:
    """Return the entries of ``beat_schedule``, and the one that beat adds to delete old results."""
    entries_by_name = dict(celery_app.conf.beat_schedule)
    if celery_app.conf.result_backend and celery_app.conf.result_expires and not celery_app.backend.supports_autoexpire:
        cleanup = {"task": "celery.backend_cleanup", "schedule": schedules.crontab("0", "4")}
        entries_by_name.setdefault("celery.backend_cleanup", cleanup | {"options": {"expires": 12 * 3600}})
    return entries_by_name


class Declarations:
    """The declared schedules for an app's ``beat_schedule``.

    A tick normally enqueues the entry's task itself. If Celery has to send it, because the task overrides
    ``apply_async``, the entry computes something at each tick, or other code observes what beat sends, the tick
    enqueues a task that does so.
    """

    def __init__(self, celery_app: Any, app: App) -> None:
        self._celery = celery_app
        self._app = app

    def declare(self, name: str, entry: Mapping[str, Any]) -> None:
        """Declare the schedule for one entry. Raise TaskMQError if taskmq cannot run it."""
        when = schedules.maybe_schedule(entry["schedule"], app=self._celery)
        trigger = self._trigger(when)
        options = self._options(entry)
        route = self._celery.amqp.router.route(options, entry["task"], entry.get("args"), entry.get("kwargs"))
        queue = route["queue"].name if "queue" in route else self._celery.conf.task_default_queue
        if _filters_weekdays(when) or self._needs_celery(entry, route):
            if TICK_HANDLER not in self._app.handlers:
                self._app.task(name=TICK_HANDLER, queue=queue, retry=Retry(max_attempts=1))(self.send)
            expires = route.get("expires")  # otherwise all ticks that have waited for a worker would send their tasks
            expires = expires if isinstance(expires, int | float | timedelta) and expires else None
            message = self._app.handlers[TICK_HANDLER].using(queue=queue, expires=expires).message(name)
        else:
            message = self._message(entry, route)
        self._app.declare(valid_name(name), message, overlap="allow", **trigger)

    def send(self, name: str) -> None:
        """Send the task of an entry through Celery, unless the tick is on another weekday."""
        entry, tick = entries(self._celery)[name], current().tick
        when = entry["schedule"]
        if tick is not None and _filters_weekdays(when) and tick.isoweekday() % _WEEKDAYS not in when.day_of_week:
            return
        scheduler = _TickScheduler(self._celery, lazy=True)
        fields = {**entry, "options": deepcopy(dict(entry.get("options") or {}))}  # Sentry adds headers to them
        scheduler.apply_entry(scheduler.Entry(**fields, name=name, app=self._celery))
        if scheduler.error is not None:
            raise scheduler.error

    def _trigger(self, when: Any) -> dict[str, Any]:
        if type(when) is schedules.schedule:
            return {"every": when.run_every}
        if type(when) is not schedules.crontab:
            raise InvalidArgument(f"its schedule is a {type(when).__name__}, and only crontab and intervals can run")
        weekdays = range(_WEEKDAYS) if _filters_weekdays(when) else when.day_of_week
        fields = zip(
            (when.minute, when.hour, when.day_of_month, when.month_of_year, weekdays),
            (60, 24, _DAYS, 12, _WEEKDAYS),
            strict=True,
        )
        return {
            "cron": " ".join(_cron_field(values, size) for values, size in fields),
            "tz": _zone_of(self._celery, when),
        }

    def _options(self, entry: Mapping[str, Any]) -> dict[str, Any]:
        task = self._celery.tasks.get(entry["task"])
        defaults = {} if task is None else {**task._get_exec_options(), "ignore_result": task.ignore_result}
        return {
            name: value for name, value in (defaults | dict(entry.get("options") or {})).items() if value is not None
        }

    def _needs_celery(self, entry: Mapping[str, Any], route: Mapping[str, Any]) -> bool:
        task = self._celery.tasks.get(entry["task"])
        values = [*(entry.get("args") or ()), *(entry.get("kwargs") or {}).values()]
        return (
            _is_observed()
            or (task is not None and type(task).apply_async is not celery.Task.apply_async)
            or any(isinstance(value, beat.BeatLazyFunc) for value in values)
            or not _NEEDS_CELERY.isdisjoint(route)
            or not isinstance(route.get("expires", 0), int | float | timedelta)
            or route.get("serializer", self._celery.conf.task_serializer) != "json"  # other encodings can vary
        )

    def _message(self, entry: Mapping[str, Any], route: dict[str, Any]) -> Message:
        """Build an entry's task. It must be the same on every worker, so it has no id, origin or absolute time."""
        options = {name: route[name] for name in _MESSAGE_OPTIONS if name in route}
        args, kwargs = entry.get("args"), entry.get("kwargs")
        headers, _, body, _ = self._celery.amqp.as_task_v2(None, entry["task"], args, kwargs, origin="beat", **options)
        content_type, encoding, data = serialization.dumps(body, "json")
        queue, expires = route.pop("queue"), route.pop("expires", None)
        if queue.exchange and queue.exchange.type != "direct":
            queue_for(self._celery, queue.exchange.name, queue.routing_key)  # rejects a broadcast
        message = CeleryMessage(data.encode(), content_type, encoding, headers | route.pop("headers", {}), route)
        return TaskBuilder(self._celery, self._app).build(queue.name, message, expires=expires)


def _filters_weekdays(when: Any) -> bool:
    """Return whether a crontab limits both month days and weekdays. Celery needs both to match, and cron only one."""
    return isinstance(when, schedules.crontab) and len(when.day_of_month) < _DAYS and len(when.day_of_week) < _WEEKDAYS


def _cron_field(values: Collection[int], size: int) -> str:
    if len(values) == size:
        return "*"
    starts = [value for value in sorted(values) if value - 1 not in values]
    ends = [value for value in sorted(values) if value + 1 not in values]
    return ",".join(str(start) if start == end else f"{start}-{end}" for start, end in zip(starts, ends, strict=True))


def _zone_of(celery_app: Any, crontab: Any) -> str:
    """Return the name of a crontab's time zone. Before Celery 5.7, that is the zone of its ``nowfun``."""
    if crontab.nowfun is None or celery.VERSION[:2] >= (5, 7):
        return str(celery_app.timezone)
    zone = crontab.nowfun().tzinfo or celery_app.timezone
    name = "UTC" if zone is UTC else getattr(zone, "key", None) or getattr(zone, "zone", None)
    if name is None:
        raise InvalidArgument(f"its nowfun returns times in {zone!r}, which has no name: use a ZoneInfo")
    return str(name)


def _is_observed() -> bool:
    """Return whether other code must see each task that beat sends, as Sentry Crons and tracing do."""
    return "sentry_sdk" in sys.modules or bool(
        signals.before_task_publish.receivers or signals.after_task_publish.receivers
    )


class _TickScheduler(beat.Scheduler):  # type: ignore[misc]  # Celery has no types
    """A scheduler that sends one entry. ``error`` is the exception that ``apply_entry`` would only log."""

    error: Exception | None = None

    def apply_async(self, *args: Any, **kwargs: Any) -> Any:
        try:
            return super().apply_async(*args, **kwargs)
        except Exception as error:
            self.error = error
            raise


class DatabaseBeat:
    """A thread that runs django-celery-beat's scheduler while its worker holds a named lease.

    Each task has an idempotency key made of the entry and its previous run. If a worker dies before it has recorded a
    run, its successor therefore does not repeat that run.
    """

    def __init__(self, celery_app: Any, app: App, owner: str) -> None:
        self._celery = celery_app
        self._app = app
        self._owner = owner
        self._scheduler: Any = None
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="taskmq-celery-beat", daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def stop(self) -> None:
        """Stop the thread, and let another worker take over."""
        self._stopped.set()
        self._thread.join(POLL_INTERVAL)

    def _run(self) -> None:
        from django.db import connections

        pause = 0.0
        while not self._stopped.wait(pause):
            try:
                pause = self.tick()
            except Exception:
                log.exception("django-celery-beat's scheduler has failed and is restarted")
                self._scheduler, pause = None, POLL_INTERVAL
                connections.close_all()
        connections.close_all()
        with suppress(TaskMQError):
            self._app.store.unlock(LOCK, self._owner)

    def tick(self) -> float:
        """Send the next task that is due if this worker holds the lease. Return the seconds until the next call."""
        if not self._app.store.lock(LOCK, self._owner, LEASE):
            self._scheduler = None
            return POLL_INTERVAL
        if self._scheduler is None:
            self._scheduler = self._new_scheduler()
        return max(0.0, min(POLL_INTERVAL, float(self._scheduler.tick() or 0)))

    def _new_scheduler(self) -> Any:
        scheduler = _scheduler_class(self._celery)(app=self._celery, sync_every_tasks=1)
        scheduler._finalize.cancel()  # at exit it would overwrite the runs that a successor has recorded
        apply_async = scheduler.apply_async

        def apply_once(entry: Any, *args: Any, **kwargs: Any) -> Any:
            if self._app.store.capabilities.keys:
                key = f"beat:{valid_name(entry.name)}:{entry.last_run_at.timestamp()}"
                entry.options = {**entry.options, "key": key}
            return apply_async(entry, *args, **kwargs)

        scheduler.apply_async = apply_once
        return scheduler
