"""A Celery app on taskmq, with a store and results in this process."""

from collections.abc import Iterator
from typing import Any

import pytest
from celery import Celery, _state

import taskmq.celery


@pytest.fixture
def app(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    monkeypatch.setenv("TASKMQ_URL", "memory://")
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)
    monkeypatch.setattr(_state, "_on_app_finalizers", set(_state._on_app_finalizers))  # tasks are shared between apps
    with Celery("proj", broker="taskmq://", backend="cache+memory://") as celery_app:
        celery_app.conf.update(worker_pool="threads", worker_concurrency=3, result_expires=None)
        yield celery_app
        taskmq.celery.app_for(celery_app).close()
