"""Prepare the taskmq app of a Celery app for workers and commands, and send Celery's worker signals."""

from __future__ import annotations

import logging
import math
import os
from dataclasses import dataclass
from typing import Any

from celery import signals
from celery._state import _set_task_join_will_block
from celery.app import trace
from celery.utils.log import task_logger

from taskmq.app import App
from taskmq.celery import beat, checks
from taskmq.celery.apps import BROKER_URL, app_for, runs_schedules, uses_taskmq
from taskmq.celery.handlers import Handlers
from taskmq.errors import ConfigError, TaskMQError
from taskmq.transport.base import Finding
from taskmq.worker.pools.processes.child_main import ChildWorker


def load(celery_app: Any) -> App:
    """Import a Celery app's tasks, and return its taskmq app with their handlers and schedules."""
    if getattr(celery_app, "_taskmq_extension", None) is None:
        celery_app.set_current()
        celery_app.set_default()
        celery_app.loader.init_worker()
        celery_app.finalize()
        celery_app._taskmq_extension = CeleryExtension(celery_app, app_for(celery_app))
    return app_for(celery_app)


@dataclass(eq=False)
class WorkerSender:
    """The sender of Celery's worker signals, with the attributes that receivers commonly read."""

    app: Any
    hostname: str
    pool_cls: str
    concurrency: int

    @property
    def controller(self) -> WorkerSender:
        """The worker. In Celery, the sender of ``worker_ready`` is its consumer."""
        return self


class CeleryExtension:
    """The handlers, schedules, checks and worker defaults that a Celery app adds to a taskmq app."""

    def __init__(self, celery_app: Any, app: App) -> None:
        self._celery = celery_app
        self._app = app
        self._handlers = Handlers(celery_app, app)
        self._problems: list[Finding] = []
        self._beat: beat.DatabaseBeat | None = None
        try:
            self._handlers.register()
        except TaskMQError as problem:
            self._problems.append(checks.error("tasks", str(problem), "change the task's name, queue or time limit"))
        if runs_schedules(celery_app) and beat.scheduler_kind(celery_app) == "default":
            self._declare_schedules()
        app.hooks.add("worker_start", self._on_start)
        app.hooks.add("worker_stop", self._on_stop)
        app._extensions.append(self)

    def _declare_schedules(self) -> None:
        declarations = beat.Declarations(self._celery, self._app)
        for name, entry in beat.entries(self._celery).items():
            try:
                declarations.declare(name, entry)
            except Exception as problem:  # an entry is arbitrary user data
                fix = f"change the entry, or {checks.KEEP_BEAT}"
                self._problems.append(checks.error("beat", f"beat_schedule entry {name!r}: {problem}", fix))

    @property
    def uses_store(self) -> bool:
        """Whether the Celery app has moved to taskmq."""
        return uses_taskmq(self._celery)

    def findings(self) -> list[Finding]:
        """Return findings about the features that do not work on taskmq, or work differently."""
        return [*self._problems, *checks.findings(self._celery, self._app)]

    def worker_defaults(self) -> dict[str, Any]:
        """Return the worker options that follow from Celery's settings. Raise ConfigError if no worker can run."""
        if not self.uses_store:
            raise ConfigError(
                f'the Celery app has another broker: set broker_url = "{BROKER_URL}" '
                "(CELERY_BROKER_URL in Django's settings)"
            )
        if errors := [f"{one.text}: {one.fix}" for one in self.findings() if one.level == "error"]:
            raise ConfigError(f"the Celery app cannot run on taskmq. {'. Also, '.join(errors)}")
        conf = self._celery.conf
        queues = {*self._celery.amqp.queues, *(handler.queue for handler in self._app.handlers.values())}
        pool = conf.worker_pool if conf.worker_pool in ("threads", "solo") else "processes"
        defaults: dict[str, Any] = {"queues": sorted(queues), "pool": pool}
        if pool != "solo":
            defaults["concurrency"] = conf.worker_concurrency or None
        if pool == "processes":
            defaults["max_tasks_per_child"] = conf.worker_max_tasks_per_child or None
            defaults["max_memory_per_child"] = math.ceil((conf.worker_max_memory_per_child or 0) / 1024) or None
        return defaults

    # ── signals ──

    def _on_start(self, worker: Any) -> None:
        """Send the signals of a starting worker. A child is not forked, so it repeats those that set up a process."""
        celery_app, is_child = self._celery, isinstance(worker, ChildWorker)
        pool = "processes" if is_child else worker.options.pool
        hostname = self._handlers.hostname = f"celery@{worker.name}"
        concurrency = 1 if is_child else worker.options.concurrency
        self._sender = sender = WorkerSender(celery_app, hostname, pool.replace("processes", "prefork"), concurrency)
        trace.setup_worker_optimizations(celery_app, hostname)
        signals.celeryd_init.send(hostname, instance=sender, conf=celery_app.conf, options={})
        signals.worker_init.send(sender)
        _set_up_logging(celery_app)
        if is_child or pool == "solo":
            _set_task_join_will_block(is_child)
            celery_app.loader.init_worker_process()
            signals.worker_process_init.send(None)
        if not is_child:
            signals.celeryd_after_setup.send(hostname, instance=sender, conf=celery_app.conf)
            signals.worker_ready.send(sender)
            if runs_schedules(celery_app) and beat.scheduler_kind(celery_app) == "database":
                self._beat = beat.DatabaseBeat(celery_app, self._app, worker.name)
                self._beat.start()

    def _on_stop(self, worker: Any) -> None:
        if isinstance(worker, ChildWorker):
            signals.worker_process_shutdown.send(None, pid=os.getpid(), exitcode=0)
            return
        if self._beat is not None:
            self._beat.stop()
        signals.worker_shutting_down.send(self._sender.hostname, sig="SIGTERM", how="Warm", exitcode=0)
        signals.worker_shutdown.send(self._sender)
        self._celery.loader.on_worker_shutdown()


def _set_up_logging(celery_app: Any) -> None:
    """Send the signals through which a project configures logging. Without receivers, taskmq's setup stays."""
    root = logging.getLogger()
    details = {"loglevel": root.level, "logfile": None, "format": celery_app.conf.worker_log_format, "colorize": False}
    if not signals.setup_logging.send(None, **details):
        signals.after_setup_logger.send(None, logger=root, **details)
        signals.after_setup_task_logger.send(None, logger=task_logger, **details)
