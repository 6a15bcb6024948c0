"""A missing server and a hanging test fail CI, and the output shows the cause."""

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
TESTS = """
import threading

import pytest

from tests.support.servers import redis_server


def test_needs_redis():
    redis_server()


def wait_in_another_thread():
    threading.Event().wait()


@pytest.mark.timeout(0.5)
def test_hangs():
    threading.Thread(target=wait_in_another_thread, daemon=True).start()
    threading.Event().wait()
"""


def test_missing_server_names_its_package_and_hang_prints_every_stack(tmp_path: Path) -> None:
    (tmp_path / "test_sample.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-p", "tests.conftest", "-c", "pyproject.toml"]
    command += ["-p", "no:cacheprovider", f"--basetemp={tmp_path / 'tmp'}", str(tmp_path / "test_sample.py")]
    environment = os.environ | {"CI": "true", "PATH": str(tmp_path)}
    output = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False).stdout
    assert "2 failed" in output
    assert "apt-get install redis-server" in output
    assert "in wait_in_another_thread" in output
