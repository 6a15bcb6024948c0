"""The order of examples/approval.py."""

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[3]


def test_order_is_charged_once_across_a_killed_worker(tmp_path: Path) -> None:
    environment = {**os.environ, "TASKMQ_URL": f"sqlite:///{tmp_path}/q.db"}
    command = [sys.executable, "-m", "examples.approval"]
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=90, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    charged, killed, *remaining_lines = done.stdout.splitlines()
    assert charged == "charging order 7"
    assert killed.startswith("the worker was killed; it waits for message 'approval' until ")
    assert remaining_lines == ["shipping order 7", "order 7 was shipped, paid by pay-7"]
