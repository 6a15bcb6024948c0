"""The agent of examples/agent, with a worker that is killed while the model answers."""

from __future__ import annotations

import importlib
import json
import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
from fastapi.testclient import TestClient

from taskmq.testing import Sandbox
from tests.support.waiting import until

ROOT = Path(__file__).parents[3]


@pytest.fixture
def web(tmp_path, monkeypatch):
    monkeypatch.setenv("TASKMQ_URL", f"sqlite:///{tmp_path / 'agent.db'}")
    for name in ("examples.agent.tasks", "examples.agent.web"):
        sys.modules.pop(name, None)
    module = importlib.import_module("examples.agent.web")
    with module.app:
        yield module


@contextmanager
def worker(output):
    command = [sys.executable, "-m", "taskmq", "worker", "examples.agent.tasks:app"]
    with subprocess.Popen(command, cwd=ROOT, env={**os.environ, "TASKMQ_LEASE": "2"}, stdout=output) as process:
        try:
            yield
        finally:
            process.kill()


def test_agent_continues_after_its_worker_is_killed(web, tmp_path):
    with TestClient(web.api) as client, (tmp_path / "tools").open("a") as output:
        assert "EventSource" in client.get("/").text
        handle = web.app.handle(client.post("/purchases", json={"item": "an anvil"}).json()["id"])
        with worker(output):
            next(event for event in handle.events() if event.value == {"turn": 1})
        with worker(output):
            until(lambda: handle.status().waiting_for == ["decision-0"])
            for _ in range(2):
                assert client.post(f"/purchases/{handle.id}/decision", json={"approved": True}).status_code == 204
            body = client.get(f"/purchases/{handle.id}/events", headers={"Last-Event-ID": "1"}).text
        assert client.get(f"/purchases/{'0' * 32}/events").status_code == 404
    *events, result = [json.loads(line[6:]) for line in body.splitlines() if line.startswith("data: ")]
    assert (events[0], events[-1], result) == ({"text": "Let "}, {"quote": "a quote from 3 findings"}, "refunded")
    assert events.count({"text": "Let "}) == events.count(events[-1]) == 1
    tools = (tmp_path / "tools").read_text().replace("tool: ", "").split()
    assert sorted(tools) == ["charge", "price", "refund", "search", "stock"]


def test_agent_reminds_daily_and_takes_a_late_approval(web, capsys, monkeypatch):
    monkeypatch.setattr("examples.agent.services.TOKEN_DELAY", 0)
    with Sandbox(web.app, replay=True) as tasks:
        handle = web.purchase.enqueue("a lathe")
        tasks.run("50h")
        handle.post("decisions", True)
        assert handle.result() == "shipped"
    assert capsys.readouterr().out.replace("tool: ", "").split()[3:] == ["remind", "remind", "charge", "ship"]
