"""Resolve the object that ``MODULE:NAME`` refers to, which may be a Celery app instead of a taskmq app."""

from __future__ import annotations

import sys
from typing import Any

from taskmq.errors import ConfigError, TaskMQError


def is_celery_app(candidate: object) -> bool:
    """Return whether the object is a Celery app, without importing Celery."""
    celery = sys.modules.get("celery.app.base")
    return celery is not None and isinstance(candidate, celery.Celery)


def as_app(candidate: Any) -> Any:
    """Return the taskmq app that runs a Celery app's tasks, and any other object unchanged.

    Raise ConfigError if the Celery app's settings or tasks cannot be loaded.
    """
    if not is_celery_app(candidate):
        return candidate
    try:
        from taskmq.celery.worker import load

        return load(candidate)
    except TaskMQError:
        raise
    except (Exception, SystemExit) as error:
        text = f"the Celery app's tasks fail to import: {type(error).__name__}: {error} (--debug shows where)"
        raise ConfigError(text) from error
