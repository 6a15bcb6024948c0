"""The short form of ``rolling.py``; a hundred restarts of each pool take some minutes."""

import subprocess
import sys


def test_rolling_restarts_lose_and_repeat_nothing() -> None:
    """Workers replaced under load hand back what they hold and end what they run: every task runs exactly once."""
    command = [sys.executable, "-m", "tests.unit.worker.rolling", "4", "threads"]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=290, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert "nothing lost, nothing repeated" in ran.stdout
