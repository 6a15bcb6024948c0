"""Workers that subscribe to queues by pattern."""

import logging
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from taskmq import App, QueueConfig, TaskState, current
from taskmq._model.validation import check_queues, covers
from taskmq._worker.claiming import subscription
from tests.stores.factories import STORES, WITH_CLUSTER

pytestmark = pytest.mark.simulated


@pytest.fixture
def app(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[App]:
    """An app on a store with the real clock."""
    with App("memory://") as app:
        app._store = STORES[getattr(request, "param", "memory")](None, tmp_path)  # type: ignore[arg-type]
        yield app


@pytest.mark.parametrize("app", WITH_CLUSTER, indirect=True)
def test_pattern_subscription_follows_queue_changes(app: App) -> None:
    """On every store: queues that are older and younger than the worker are served, others are not, drain() waits for
    what a handler has enqueued into a new one, and a queue that is deleted stays away.
    """
    ran: list[str] = []

    @app.task(name="work")
    def work(then: str = "") -> None:
        ran.append(current().queue)
        if then:
            work.using(queue=then).enqueue()

    other, old = work.using(queue="mail.api.a").enqueue(), work.using(queue="api.a").enqueue()
    with app.worker(queues="api.*,own") as worker:
        old.result(timeout=30)
        work.using(queue="api.b").enqueue("api.c")
        assert worker.drain(30)
        app.queue("api.a").delete()
        work.using(queue="own").enqueue().result(timeout=30)
        assert "no worker subscribes" in app.why(other.id)
        lonely = [finding.text for finding in app.doctor() if finding.check == "workers"]
        assert lonely == ["1 task waits in queue mail.api.a, and no live worker subscribes to it"]
    assert ran == ["api.a", "api.b", "api.c", "own"]
    assert other.info().state is TaskState.QUEUED
    assert sorted(app.store.queue_names()) == ["api.b", "api.c", "mail.api.a", "own"]


def test_a_pattern_gives_its_weight_to_queues_that_appear(app: App) -> None:
    with App("memory://", queues={"a.2": QueueConfig(max_running=2)}) as other:
        other._store = app.store
        other.task(name="work")(lambda: None)
        with other.worker(queues="a.*=3, a.1=5, a.0") as worker:
            for number in range(4):
                other.ref("work").using(queue=f"a.{number}").enqueue()
            assert worker.drain(30)
        stats = {
            stored_queue.name: (stored_queue.config.weight, stored_queue.config.max_running)
            for stored_queue in other.store.stats()
        }
    assert stats == {"a.0": (1, None), "a.1": (5, None), "a.2": (3, 2), "a.3": (3, None)}


def test_too_many_matching_queues_logs_warning(
    app: App, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(subscription, "QUEUE_WARNING_THRESHOLD", 2)
    app.store.configure_queues({name: QueueConfig() for name in "abc"})
    with caplog.at_level(logging.WARNING), app.worker(queues="*") as worker:
        assert worker.drain(30)
        assert worker.drain(30)
    assert [record.getMessage().split(".")[0] for record in caplog.records] == ["this worker takes tasks from 3 queues"]


@pytest.mark.parametrize(
    ("pattern", "yes", "no"),
    [
        ("*", ["a", "api.a"], []),
        ("api.*", ["api.", "api.a.b"], ["api", "my.api.a", "apixa"]),
        ("*.{eu}.*", ["a.{eu}.b"], ["a.eu.b"]),
        ("api", ["api"], ["api.a", "API"]),
    ],
)
def test_star_matches_any_string(pattern: str, yes: list[str], no: list[str]) -> None:
    assert check_queues(pattern) == pattern
    assert [queue for queue in (*yes, *no) if covers(["x", pattern], queue)] == yes


@pytest.mark.parametrize("queues", ["api.?", "[ab]*", "a b*", "*" * 129, "!api.*"])
def test_unsupported_patterns_are_rejected(app: App, queues: str) -> None:
    refuse: Callable[..., Any] = app.worker
    with pytest.raises(ValueError, match=r"with \* as a wildcard"):
        refuse(queues=queues)
