"""docs/handlers.md."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from taskmq import Limit

PAGE = Path(__file__).parents[2] / "docs" / "handlers.md"


def test_documented_handlers_run(monkeypatch: pytest.MonkeyPatch) -> None:
    """What the page shows works when it is pasted, and does what the page says."""
    monkeypatch.setenv("TASKMQ_URL", "memory://")
    page: dict[str, Any] = {"__name__": "page"}
    for code in re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)[:2]:
        exec(code, page)  # the page's own
    handle = page["handle"]
    with page["app"] as app, app.worker():
        result = handle.result(timeout=10)
        assert (result.parent, handle.info().limit) == (Path("out"), Limit(f"order:{result.stem}", 1))
        assert page["close"].message(7).key == "close:7"
