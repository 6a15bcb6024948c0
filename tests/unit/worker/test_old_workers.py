"""A worker refuses to start alongside a worker before 3.0."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from taskmq import App, ConfigError
from taskmq._stores.base import WorkerInfo
from tests.stores.factories import URLS

HOUR = 3_600_000_000
OTHER = WorkerInfo(id="w1", host="web-3", pid=1, queues=["other"], pool="solo", concurrency=1, version="", started_at=0)


@pytest.fixture(params=URLS)
def app(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[App]:
    with App(URLS[request.param](tmp_path)) as app:
        yield app


@pytest.mark.parametrize("version", ["0.1.0", "1.6.0", "2.0.0"])
def test_worker_starts_only_after_the_old_worker_has_stopped(app: App, version: str) -> None:
    @app.task
    def answer() -> int:
        return 42

    handle = answer.enqueue()
    app.store.heartbeat(replace(OTHER, version=version), HOUR)
    with pytest.raises(ConfigError, match=f"worker w1 on web-3 runs taskmq {version}, .*stop all workers before 3.0"):
        app.worker().start()
    assert [worker.id for worker in app.workers()] == ["w1"]
    assert handle.status().attempt == 0
    app.store.forget("w1")
    with app.worker():
        assert handle.result(timeout=30) == 42


@pytest.mark.parametrize("version", ["3.0.0", "4.0.0", "10.1.0"])
def test_later_worker_is_no_obstacle(app: App, version: str) -> None:
    app.store.heartbeat(replace(OTHER, version=version), HOUR)
    with app.worker(queues=["default"]):
        assert len(app.workers()) == 2
