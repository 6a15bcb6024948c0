"""Accept a Celery app where a command expects a taskmq app, without importing Celery otherwise."""

from __future__ import annotations

import sys
from typing import Any


def is_celery_app(candidate: object) -> bool:
    """Return whether the object is a Celery app."""
    celery = sys.modules.get("celery.app.base")
    return celery is not None and isinstance(candidate, celery.Celery)


def as_app(candidate: Any) -> Any:
    """Return the taskmq app that runs a Celery app's tasks, and any other object unchanged."""
    if not is_celery_app(candidate):
        return candidate
    from taskmq.celery.worker import resolve_app

    return resolve_app(candidate)
