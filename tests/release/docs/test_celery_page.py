"""The examples of the pages on Celery do what the pages say."""

import re
from pathlib import Path
from typing import Any

import pytest
from celery import Celery

from taskmq.celery import app_for
from taskmq.testing import Sandbox
from tests.release.docs.code_blocks import blocks

PAGE = Path(__file__).parents[3] / "docs/reference/celery-differences.md"


def test_documented_handler_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TASKMQ_URL", "memory://")
    page: dict[str, Any] = {"__name__": "page"}
    (code,) = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    exec(code, page)  # the page's own
    assert page["handle"].info().state == "SCHEDULED"
    with Sandbox(page["app"]) as tasks:
        busy = page["send"].enqueue("bob@busy.example")
        tasks.run("1m")
        assert (busy.result(), busy.info().attempt) == ("plain to bob@busy.example", 2)


def test_customers_with_the_same_account_have_separate_orders(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TASKMQ_URL", "memory://")
    code = blocks("celery", "python")[-1]
    with Celery(broker="taskmq://", set_as_current=False, fixups=[]) as celery_app, app_for(celery_app) as app:
        page: dict[str, Any] = {"__name__": "page", "app": celery_app}
        exec(code.replace("task(", "task(shared=False, "), page)  # a shared task would reach other tests' apps
        for customer in ("acme", "bolt"):
            page["sync"].delay(customer, 7)
        assert {task.customer: task.partition for task in app.tasks()} == {"acme": "!acme/7", "bolt": "!bolt/7"}
