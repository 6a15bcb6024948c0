"""The budgets of ``bench.instructions.round_trips``, which configures Django and so needs its own process."""

import subprocess
import sys
from pathlib import Path


def test_features_stay_within_their_budgets():
    command = [sys.executable, "-m", "bench.instructions.round_trips"]
    result = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
