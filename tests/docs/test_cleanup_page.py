"""docs/cleanup.md."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path
from typing import Any

import pytest

from tests.support.waiting import until

PAGE = Path(__file__).parents[2] / "docs" / "cleanup.md"


def test_documented_export_continues_after_its_soft_timeout(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    pages: list[int] = []

    async def write_page(report: str, page: int) -> bool:
        pages.append(page)
        if pages == [0, 1]:
            await asyncio.sleep(60)
        return page < 2

    monkeypatch.setenv("TASKMQ_URL", "memory://")
    page: dict[str, Any] = {"__name__": "page", "write_page": write_page}
    (code,) = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    exec(code, page)  # the page's own
    with page["app"] as app:
        app.queue("default").purge()
        with app.worker():
            page["export"].using(soft_timeout=0.05).enqueue("sales").result(30)
            until(lambda: not app.store.aborted(["default"], 1))
    assert pages == [0, 1, 1, 2]
    assert capsys.readouterr().out == "QUEUED\nreport-7 CANCELLED\n"
