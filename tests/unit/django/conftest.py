"""The example project, which a process can set up only once."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Any

import pytest

from taskmq import (
    App,
)
from tests.unit.django.databases import DJANGO


@pytest.fixture(scope="session")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """Set up the example with a separate database."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DATABASE", str(tmp_path_factory.mktemp("site") / "shop.db"))
        patch.delenv("TASKMQ_URL", raising=False)
        example = import_module(DJANGO)
        from django.core.management import call_command
        from django.db import connections

        call_command("migrate", verbosity=0)
        yield example
        connections.close_all()


@pytest.fixture
def tasks(site: Any) -> Any:
    return import_module("tests.unit.django.django_tasks")


@pytest.fixture
def backend(tasks: Any) -> Callable[..., Any]:
    """Have these OPTIONS in TASKS; gives the app."""

    @contextmanager
    def settings(**options: Any) -> Iterator[App]:
        from django.test import override_settings

        from taskmq.django.framework import task_backends

        chosen = {"BACKEND": "taskmq.django.TaskmqBackend", "QUEUES": ["default", "mail"], "OPTIONS": options}
        with override_settings(TASKS={"default": chosen}), task_backends["default"].app as app:
            yield app

    return settings
