"""Call the store of a release in another process."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path


class Driver:
    """A process that runs store_driver.py with one version of taskmq."""

    def __init__(self, stack: ExitStack, package_folder: Path, url: str) -> None:
        command = [sys.executable, str(Path(__file__).with_name("store_driver.py")), url]
        environment = os.environ | {"PYTHONPATH": str(package_folder)}
        self._process = stack.enter_context(
            subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        )
        self._time = 0.0

    def call(self, time: float, *request: object) -> list[str]:
        print(json.dumps([time - self._time, *request]), file=self._process.stdin, flush=True)
        self._time = time
        return json.loads(self._process.stdout.readline())
