"""docs/guides/celery.md."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from taskmq.testing import Sandbox

PAGE = Path(__file__).parents[2] / "docs/guides/celery.md"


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
