"""Prometheus metrics, and the alert rules and dashboards built on them."""

import json
import re
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from urllib.request import urlopen

import pytest
from prometheus_client import CollectorRegistry, generate_latest

from taskmq import App, Defer, IdempotencyConflict, Limit, Retry
from taskmq._server.metrics import Metrics
from taskmq._stores.base import Claim
from taskmq.metrics import as_text, count_published, of_worker
from taskmq.web import Dashboard
from tests.unit.monitoring.promtool import MONITORING, promtool


@pytest.fixture
def scraped() -> str:
    """What a worker, a publisher and a store have to say after some work."""
    registry = CollectorRegistry()
    with App("memory://") as app:
        count_published(app, registry)

        @app.task(queue="mail", retry=Retry(max_attempts=2, base=0))
        def send(fails: bool) -> None:
            if fails:
                raise ValueError("no")

        @app.task(queue="mail")
        def never() -> None:
            raise Defer(3600)

        with app.worker(pool="solo") as worker:
            registry.register(of_worker(worker))
            app.enqueue_many([send.message(False), send.message(False), send.message(True), never.message()])
            assert worker.drain(30)
            app.ref("later", queue="imports", partition="acme", limit=Limit("llm", budget="9/d")).enqueue()
            text = Dashboard(app, access=lambda request: None).metrics().body
            return (generate_latest(registry) + text).decode()


def value(text: str, line: str) -> float:
    return float(
        next(metric_line.removeprefix(line) for metric_line in text.splitlines() if metric_line.startswith(line + " "))
    )


def test_metrics_count_attempts_and_task_states(scraped: str) -> None:
    """Attempts are counted by handler and outcome, from 0 on, with how long they ran; tasks of the store by state."""
    handlers = dict(re.findall(r'handler="([^"]*\.(send|never))"', scraped))
    send, never = (
        next(full for full, short in handlers.items() if short == short_name) for short_name in ("send", "never")
    )
    counts = {"succeeded": 2, "failed": 1, "dead": 1, "deferred": 0, "handed_back": 0, "lost": 0}
    for outcome, count in counts.items():
        line = f'taskmq_attempts_total{{handler="{send}",outcome="{outcome}",queue="mail"}}'
        assert value(scraped, line) == count
    assert value(scraped, f'taskmq_attempts_total{{handler="{never}",outcome="deferred",queue="mail"}}') == 1
    assert value(scraped, f'taskmq_attempt_duration_seconds_count{{handler="{send}",queue="mail"}}') == 4
    assert value(scraped, 'taskmq_wait_seconds_count{priority="0",queue="mail"}') == 3
    assert value(scraped, f'taskmq_published_total{{handler="{send}",queue="mail"}}') == 3
    assert value(scraped, 'taskmq_queue_tasks{queue="mail",state="dead"}') == 1
    assert value(scraped, "taskmq_workers") == 1


def test_budgets_and_waits_are_exported_for_a_bounded_number_of_keys_and_customers(app: App) -> None:
    app.queue("default").configure(partition_budget="100/month")
    app.customer("a", queue="default").add_credit(30, key="payment")
    provider = Limit("provider", budget="1000/d", cost=450)
    app.enqueue_many(app.ref("call", partition=name, limit=provider).message() for name in ("a", "a", "b", "c"))
    assert len(app.store.claim(Claim(queues=["default"], limit=4, worker="w")).deliveries) == 2
    app.enqueue_many(app.ref("call", partition=f"x{n}", limit=Limit(f"x{n}", 1)).message() for n in range(150))
    text = Dashboard(app, access=lambda request: None).metrics().body.decode()
    key, customer = '{key="provider"}', '{customer="a",queue="default"}'
    assert [value(text, f"taskmq_limit_{name}{key}") for name in ("budget", "spent", "waiting_tasks")] == [1000, 900, 1]
    names = ("budget", "spent", "reserved", "credit", "remaining")
    assert [value(text, f"taskmq_customer_{name}{customer}") for name in names] == [100, 0, 450, 30, 130]
    assert value(text, f"taskmq_customer_reset_timestamp_seconds{customer}") % 86_400 == 0
    assert value(text, f"taskmq_customer_oldest_seconds{customer}") > 0
    assert text.count("taskmq_limit_waiting_tasks{") == text.count("taskmq_customer_oldest_seconds{") == 100


def test_failed_enqueue_is_not_counted() -> None:
    registry = CollectorRegistry()
    with App("memory://") as app:
        count_published(app, registry)
        once = app.ref("shop.send").using(key="k")
        once.enqueue(1)
        with pytest.raises(IdempotencyConflict):
            once.enqueue(2)
    line = 'taskmq_published_total{handler="shop.send",queue="default"}'
    assert value(generate_latest(registry).decode(), line) == 1


def test_metric_names_pass_promtool(scraped: str) -> None:
    assert promtool("check", "metrics", stdin=scraped.encode()) == ""


def test_alerts_go_off_when_they_should() -> None:
    """The alert rules are valid, and each of them goes off, and stays silent, as its test says."""
    promtool("check", "rules", str(MONITORING / "alerts.yaml"))
    promtool("test", "rules", "alerts.yaml")


@pytest.mark.parametrize("file", ["alerts.yaml", "grafana.json"])
def test_metrics_used_by_alerts_and_panels_are_exported(scraped: str, file: str) -> None:
    text = (MONITORING / file).read_text(encoding="utf-8")
    mentioned = set(re.findall(r"taskmq_[a-z_]+", text))
    exported = set(re.findall(r"^(taskmq_[a-z_]+)", scraped + Metrics().text().decode(), re.MULTILINE))
    assert mentioned - exported == set()
    assert file != "grafana.json" or len(json.loads(text)["panels"]) >= 6


def run(arguments: Sequence[str], folder: Path) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-m", "taskmq", *arguments],
        cwd=folder,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def test_a_worker_serves_its_metrics(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text("from taskmq import App\napp = App('sqlite:///s.db')\n@app.task\ndef f(): pass\n")
    from tests.support.servers import free_port

    address = f"127.0.0.1:{free_port()}"
    with run(["worker", "shop:app", "--metrics", address], tmp_path) as worker:
        assert worker.stdout is not None
        next(line for line in worker.stdout if "shop.f" in line or "worker" in line)
        text = urlopen(f"http://{address}/metrics", timeout=10).read().decode()
        with run(["worker", "shop:app", "--metrics", address], tmp_path) as other:
            assert other.wait(30) == 2
            assert other.stdout is not None
            assert f"cannot serve metrics on {address}" in other.stdout.read()
        worker.terminate()
    assert 'taskmq_attempts_total{handler="shop.f",outcome="dead",queue="default"} 0.0' in text


def test_a_handler_with_aliases_is_exported_once() -> None:
    with App("memory://") as app:

        @app.task(aliases=["old.send"])
        def send() -> None: ...

        with app.worker(pool="solo") as worker:
            lines = as_text(of_worker(worker).collect())[1].splitlines()
    assert len(lines) == len(set(lines))
