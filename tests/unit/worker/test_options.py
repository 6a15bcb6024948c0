"""Worker options with effects beyond the worker: weights, stored settings and unenforceable timeouts."""

import logging
from collections.abc import Callable
from typing import Any

import pytest

from taskmq import App, InvalidArgument, QueueConfig
from taskmq._worker.core.options import pool_for_handlers

MakeSite = Callable[..., Any]


def weights(app: App) -> dict[str, int]:
    return {stats.name: stats.config.weight for stats in app.store.stats()}


def ready(app: App) -> App:
    @app.task(queue="a")
    def work() -> None: ...

    return app


def test_a_weight_by_name_seeds_a_queue(site: MakeSite) -> None:
    app = ready(site().app)
    worker = app.worker(queues="a, b=3")
    assert worker.options.queues == ("a", "b")
    with worker:
        pass
    assert weights(app)["b"] == 3


def test_an_operator_s_weight_survives_a_worker_s_start(site: MakeSite, caplog: pytest.LogCaptureFixture) -> None:
    app = ready(site().app)
    for weight in (2, 3):
        with app.worker(queues=f"a,b={weight}"):
            pass
    assert weights(app)["b"] == 3
    app.queue("b").configure(weight=7)
    with caplog.at_level(logging.WARNING), app.worker(queues="a,b=4"):
        pass
    assert weights(app)["b"] == 7
    assert "queue b: weight is 7 in the store, set by an operator, and 4 in the app; --apply-config" in caplog.text


def test_apply_config_overwrites(site: MakeSite) -> None:
    app = ready(site(queues={"a": QueueConfig(weight=2)}).app)
    app.store.configure_queues({"a": QueueConfig(weight=9), "b": QueueConfig(max_running=5)}, overwrite=True)
    with app.worker(queues="a,b=3", apply_config=True):
        pass
    stats = {stored_queue.name: stored_queue.config for stored_queue in app.store.stats()}
    assert (stats["a"].weight, stats["b"].weight, stats["b"].max_running) == (2, 3, 5)


def test_queue_without_handlers_logs_warning(site: MakeSite, caplog: pytest.LogCaptureFixture) -> None:
    app = ready(site().app)
    for queues in ("b", "a,b", "a*"):
        with caplog.at_level(logging.WARNING), app.worker(queues=queues):
            pass
    (message,) = [text for text in caplog.messages if "no handler has a queue" in text]
    assert "serves (b); they use a." in message


def test_configured_queue_without_handlers_logs_no_warning(site: MakeSite, caplog: pytest.LogCaptureFixture) -> None:
    app = ready(site(queues={"b": QueueConfig()}).app)
    with caplog.at_level(logging.WARNING), app.worker(queues="b"):
        pass
    assert [text for text in caplog.messages if "no handler has a queue" in text] == []


@pytest.mark.parametrize("queues", ["a=", "a=x", "a=0", "a=-1", "a=1.5", "a=1000001", "=3", "a=²"])
def test_invalid_weight_is_rejected(site: MakeSite, queues: str) -> None:
    with pytest.raises(InvalidArgument):
        site().app.worker(queues=queues)


def test_plain_function_with_a_timeout_needs_processes_only_in_its_queues() -> None:
    app = App("memory://")

    @app.task(queue="async", timeout=1)
    async def fetch() -> None: ...

    app.task(name="free", queue="free")(print)
    app.task(name="ask", queue="ask.eu", timeout=1)(print)
    handlers = app.handlers.values()
    assert [pool_for_handlers(handlers, queues, None) for queues in (None, "ask.*=2")] == ["processes"] * 2
    assert pool_for_handlers(handlers, "async,free", 100) is None
    with pytest.raises(InvalidArgument, match=r"timeout of ask, .* --pool processes, or --pool threads"):
        pool_for_handlers(handlers, None, 17)
