"""Bulk operations for operators."""

from collections.abc import Sequence

import pytest

from taskmq import App, TaskState
from taskmq._stores.base import Find, Found


def test_many_tasks_are_listed_in_growing_pages_and_changed_in_short_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each page may scan everything, and each call blocks the store while it runs."""
    with App("memory://") as app:
        app.enqueue_many([app.ref("h").message() for _ in range(700)])
        limits: list[int] = []
        calls: list[int] = []
        find, cancel = app.store.find, app.store.cancel

        def see(params: Find) -> Found:
            limits.append(params.limit)
            return find(params)

        def count(ids: Sequence[str]) -> list[TaskState | None]:
            calls.append(len(ids))
            return cancel(ids)

        monkeypatch.setattr(app.store, "find", see)
        monkeypatch.setattr(app.store, "cancel", count)
        assert app.tasks().cancel_all() == 700
        assert limits == [100, 200, 400]
        assert calls == [100] * 7
