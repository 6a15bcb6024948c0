"""Prometheus evaluates the supplied alerts on the metrics of a store with customers and orders."""

import json
from collections import defaultdict
from contextlib import closing

import pytest

from taskmq import App, Partition
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq.metrics import of_store
from taskmq.outcome import Ack, Dead, Retry
from taskmq.testing.clock import FakeClock
from tests.stores.factories import STORES
from tests.unit.monitoring.promtool import MONITORING, promtool
from tests.unit.web.shop import worker

MINUTES, HOUR = 25, 3_600_000_000


def run_minute(app, incident):
    """Enqueue a webhook for each of twelve endpoints, and run the ready tasks except for the last four."""
    for number in range(12):
        priority = 0 if (incident, number % 4) == ("starved customer", 0) else 5
        customer = Partition(f"customer-{number % 4}", max_running=2)
        app.ref("deliver", partition=customer, ordered_by=f"endpoint-{number}", priority=priority).enqueue()
    while (ready := app.queue("default").stats()).startable and ready.by_priority.get(5, 0) > 4:
        (delivery,) = app.store.claim(Claim(queues=["default"], limit=1, worker="w1", lease=HOUR)).deliveries
        outcome = Ack()
        if delivery.partition == "!endpoint-1":
            outcome = {"hung order": None, "held order": Dead("gone"), "backoff": Retry(HOUR)}.get(incident, Ack())
        if outcome is not None:
            app.store.settle(Settle(items=[Settlement(delivery, outcome, 0)]))


@pytest.mark.parametrize(
    ("incident", "alert"),
    [
        ("none", None),
        ("backoff", None),
        ("held order", "TaskmqHeld"),
        ("hung order", "TaskmqWaits"),
        ("starved customer", "TaskmqWaits"),
    ],
)
def test_only_an_incident_that_needs_an_operator_fires_an_alert(incident, alert, tmp_path):
    clock, values = FakeClock(), defaultdict(lambda: ["stale"] * (MINUTES + 1))
    with closing(App("memory://")) as app:
        app._store = store = STORES["memory"](clock, tmp_path)
        app.queue("default").configure(on_dead="hold")
        for minute in range(MINUTES + 1):
            store.heartbeat(worker(handlers=["deliver"]), HOUR)
            run_minute(app, incident)
            findings = [finding for finding in app.doctor() if finding.check != "clock"]
            for metric in of_store([app.queue("default").stats()], store.workers(), findings, minute * 60_000_000):
                for sample in metric.samples:
                    labels = ",".join(f'{name}="{value}"' for name, value in sample.labels.items())
                    values[f"{sample.name}{{{labels}}}"][minute] = str(float(sample.value))
            clock.advance(60)
    assert not any("customer" in series or "endpoint" in series for series in values)
    fired = {"expr": f'count by (alertname) (count_over_time(ALERTS{{alertstate="firing"}}[{MINUTES}m]))'}
    samples = [{"labels": f'{{alertname="{alert}"}}', "value": 1}] if alert else []
    test = {
        "interval": "1m",
        "input_series": [{"series": series, "values": " ".join(numbers)} for series, numbers in values.items()],
        "promql_expr_test": [{**fired, "eval_time": f"{MINUTES}m", "exp_samples": samples}],
    }
    (tmp_path / "test.yaml").write_text(json.dumps({"rule_files": [str(MONITORING / "alerts.yaml")], "tests": [test]}))
    promtool("test", "rules", str(tmp_path / "test.yaml"))
