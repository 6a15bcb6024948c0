"""Tasks and backends of the example project."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Any

import pytest

from taskmq import App


@pytest.fixture
def tasks(site: Any) -> Any:
    return import_module("tests.unit.django.django_tasks")


@pytest.fixture
def backend(tasks: Any) -> Callable[..., Any]:
    """Have these OPTIONS in TASKS; gives the app."""

    @contextmanager
    def settings(**options: Any) -> Iterator[App]:
        from django.tasks import task_backends
        from django.test import override_settings

        chosen = {"BACKEND": "taskmq.django.TaskmqBackend", "QUEUES": ["default", "mail"], "OPTIONS": options}
        with override_settings(TASKS={"default": chosen}), task_backends["default"].app as app:
            yield app

    return settings
