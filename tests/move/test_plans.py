"""``taskmq move`` keeps the plans of queues and customers."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from taskmq import App, Rate
from tests.support.servers import redis_server


@pytest.mark.parametrize("direction", [1, -1])
def test_plans_move(direction: int, tmp_path: Path) -> None:
    urls = [f"sqlite:///{tmp_path}/tasks.db", redis_server().url(f"{tmp_path.name}:")][::direction]
    with App(urls[0]) as source, App(urls[1]) as target:
        source.queue("default").configure(partition_max_running=2, partition_rate="9/s")
        source.ref("job", partition="basic").enqueue()
        source.partition("default", "idle").configure(weight=3, rate=None)
        source.partition("default", "own").configure(max_running=5)
        target.partition("default", "own").configure(max_running=7)
        command = [sys.executable, "-m", "taskmq", "move", "--from", urls[0], "--to", urls[1]]
        subprocess.run(command, check=True, capture_output=True, cwd=tmp_path)
        plans = {info.code: (info.weight, info.max_running, info.rate) for info in target.store.partitions("default")}
        assert plans == {"basic": (1, 2, Rate.window(9, 1)), "idle": (3, 2, None), "own": (1, 7, Rate.window(9, 1))}
