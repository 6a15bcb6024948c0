"""``taskmq move`` keeps the plans of queues and customers."""

import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from taskmq import App, QueueConfig, Rate
from taskmq._operate.actions.limit_definitions import list_settings
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq.cli.main import cli
from taskmq.outcome import Ack
from tests.support.servers import redis_server


@pytest.mark.parametrize("direction", [1, -1])
def test_plans_move(direction: int, tmp_path: Path) -> None:
    urls = [f"sqlite:///{tmp_path}/tasks.db", redis_server().url(f"{tmp_path.name}:")][::direction]
    with App(urls[0]) as source, App(urls[1]) as target:
        source.queue("default").configure(partition_max_running=2, partition_rate="9/s", partition_budget="9/d")
        source.customer("idle").configure(budget="50/d")
        source.ref("job", partition="basic").enqueue()
        source.partition("default", "idle").configure(weight=3, rate=None)
        source.partition("default", "own").configure(max_running=5)
        target.partition("default", "own").configure(max_running=7)
        command = [sys.executable, "-m", "taskmq", "move", "--from", urls[0], "--to", urls[1]]
        subprocess.run(command, check=True, capture_output=True, cwd=tmp_path)
        plans = {info.code: (info.weight, info.max_running, info.rate) for info in target.store.partitions("default")}
        assert plans == {"basic": (1, 2, Rate.window(9, 1)), "idle": (3, 2, None), "own": (1, 7, Rate.window(9, 1))}
        budgets = {info.code: str(info.budget) for info in target.store.partitions("default")}
        assert budgets == {"basic": "9/d", "idle": "50/d", "own": "9/d"}
        assert str(target.store.customer_record("idle").budget) == "50/d"


@pytest.mark.parametrize("direction", [1, -1])
@pytest.mark.parametrize("target_has_tasks", [False, True])
def test_settings_and_pauses_move_once_without_waiting_tasks(direction, target_has_tasks, tmp_path):
    urls = [f"sqlite:///{tmp_path}/tasks.db", redis_server().url(f"{tmp_path.name}:")][::direction]

    def move():
        result = CliRunner().invoke(cli, ["move", "--from", urls[0], "--to", urls[1]])
        assert result.exit_code == 0, result.output
        return result.stderr

    def read_settings(app):
        return (
            [app.queue(name).stats().config for name in ("default", "payouts")],
            [(info.code, info.paused, info.weight) for info in app.store.partitions("default")],
            list_settings(app.store),
            [info.key for info in app.limits() if info.paused_until],
        )

    with App(urls[0]) as source, App(urls[1]) as target:
        source.ref("pay", key="invoice-7").enqueue()
        (delivery,) = source.store.claim(Claim(queues=["default"], limit=1, worker="w")).deliveries
        source.store.settle(Settle(items=[Settlement(delivery, Ack())]))
        source.queue("default").configure(max_running=3)
        source.queue("payouts").pause()
        source.partition("default", "acme").pause()
        source.partition("default", "bolt").configure(weight=2)
        source.limit("user:*").configure(n=2)
        source.limit("bank").pause()
        settings = read_settings(source)
        if target_has_tasks:
            target.ref("pay", queue="payouts").enqueue()
        output = move()
        assert read_settings(target) == settings
        assert target.ref("pay", key="invoice-7").enqueue().duplicate
        assert "queue payouts stays paused" in output

        target.queue("default").configure(max_running=None)
        target.queue("payouts").resume()
        target.partition("default", "acme").resume()
        target.partition("default", "bolt").reset()
        target.limit("user:*").reset()
        target.limit("bank").resume()
        move()
        assert read_settings(target) == ([QueueConfig()] * 2, [], [], [])


@pytest.mark.parametrize("direction", [1, -1])
def test_settings_for_later_queues_move_with_their_exceptions(direction, tmp_path):
    urls = [f"sqlite:///{tmp_path}/tasks.db", redis_server().url(f"{tmp_path.name}:")][::direction]

    def move():
        result = CliRunner().invoke(cli, ["move", "--from", urls[0], "--to", urls[1]])
        assert result.exit_code == 0, result.output

    def read_settings(app):
        return {info.queue: (info.paused, info.weight, info.max_running) for info in app.customer("acme").info()}

    with App(urls[0]) as source, App(urls[1]) as target:
        source.ref("job", partition="acme").enqueue()
        source.customer("acme").pause()
        source.customer("acme").configure(weight=3)
        source.ref("job", queue="unclaimed", partition="acme").enqueue()
        exception = source.customer("acme", queue="exports")
        exception.resume()
        exception.reset()
        exception.configure(max_running=2)
        move()
        target.ref("job", queue="later", partition="acme").enqueue()
        expected_settings = dict.fromkeys(("default", "unclaimed", "later"), (True, 3, None))
        assert read_settings(target) == expected_settings | {"exports": (False, 1, 2)}
        target.customer("acme").resume()
        move()
        assert not target.store.customer_record("acme").paused
        assert not any(info.paused for info in target.customer("acme").info())
