"""A user's project folder, in which tests run commands under another platform's Python.

The default is this Python under the macOS simulation. ``windows.sh`` sets WINE_PYTHON to run Windows' Python instead.
Ctrl-C is sent as SIGINT to the process group, as a terminal sends it, and Wine turns that into the console's Ctrl-C.
"""

import os
import re
import signal
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

ROOT = Path(__file__).parents[3]
WINE_PYTHON = os.environ.get("WINE_PYTHON")
TIMEOUT = 120.0
WINE_NOISE = "unrecognized win32 error code: 127"
"""A warning that libpq prints under Wine."""

JOBS = """
import os, subprocess, sys, time
from pathlib import Path
from taskmq import App, Retry

app = App()
ONCE = Retry(max_attempts=1)

@app.task
def echo(text: str) -> str:
    return text

@app.task
async def aecho(text: str) -> str:
    return text

@app.task
def slow() -> None:
    Path("started").touch()
    while not Path("release").exists():
        time.sleep(0.02)
    Path("finished").touch()

@app.task(timeout=0.3, retry=ONCE)
async def async_hang() -> None:
    import asyncio
    await asyncio.sleep(600)

@app.task(timeout=0.3, retry=ONCE)
def hang() -> None:
    time.sleep(600)

@app.task(retry=ONCE)
def crash() -> None:
    if hasattr(os, "fork") and os.fork() == 0:  # the fork keeps the socket to the worker open
        time.sleep(600)
    os._exit(3)

@app.task
def allocate(megabytes: int) -> int:
    app.allocated = b"x" * (megabytes << 20)
    time.sleep(0.1)
    return os.getpid()

@app.task
def stamp() -> float:
    return time.perf_counter()

@app.task
def kill_worker() -> None:
    if not Path("started").exists():
        Path("started").touch()
        sleeper = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(100)"], stdout=sys.stdout)
        os.kill(os.getppid(), 9)
        sleeper.wait()
    Path("finished").touch()

def outcome(handle):
    try:
        return handle.result(timeout=60)
    except Exception as error:
        return f"{type(error).__name__}: {error}"
"""


class Command:
    """A running Python command. ``output`` is its stdout and stderr so far."""

    def __init__(self, arguments: tuple[str, ...], folder: Path, env: dict[str, str]) -> None:
        self.output = ""
        self.process = subprocess.Popen(
            [WINE_PYTHON or sys.executable, *arguments],
            cwd=folder,
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            encoding="utf-8",
            errors="replace",
            start_new_session=True,
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        with self.process.stdout as lines:
            for line in lines:
                self.output += line.replace(WINE_NOISE, "")

    def wait_until(self, condition: Callable[[], object]) -> None:
        """Wait for a condition. Fail if the command exits first."""
        deadline = time.monotonic() + TIMEOUT
        while not condition():
            assert self.process.poll() is None, f"exit code {self.wait()}: {self.output}"
            assert time.monotonic() < deadline, f"timed out: {self.output}"
            time.sleep(0.02)

    def wait_for(self, text: str, count: int = 1) -> None:
        """Wait until the output contains ``text`` at least ``count`` times."""
        self.wait_until(lambda: self.output.count(text) >= count)

    def wait(self) -> int:
        """Wait for the exit and the remaining output, and return the exit code."""
        code = self.process.wait(TIMEOUT)
        self._reader.join(10)
        return code

    @property
    def output_closed(self) -> bool:
        """Whether every process that shared the command's output has exited."""
        return not self._reader.is_alive()

    def press_ctrl_c(self) -> None:
        os.killpg(self.process.pid, signal.SIGINT)

    def assert_clean_exit(self) -> None:
        assert self.wait() == 0, self.output
        assert "KeyboardInterrupt" not in self.output
        assert "AttributeError" not in self.output

    def close(self) -> None:
        """Stop the command if it is still running."""
        for _ in range(2):  # the second Ctrl-C abandons running tasks
            if self.process.poll() is None:
                self.press_ctrl_c()
                with suppress(subprocess.TimeoutExpired):
                    self.process.wait(3)
        self.process.kill()
        self.wait()


class Project:
    """A folder with the README's program as ``shop.py`` and the handlers above as ``jobs.py``."""

    def __init__(self, folder: Path, url: str) -> None:
        self.folder = folder
        self._commands: list[Command] = []
        self.env = {name: value for name, value in os.environ.items() if not name.startswith(("TASKMQ_", "PYTEST_"))}
        self.env |= {
            "TASKMQ_URL": url,
            "TASKMQ_NAMESPACE": f"n{uuid.uuid4().hex[:8]}",
            "PYTHONPATH": os.pathsep.join([str(Path(__file__).with_name("macos")), str(ROOT)]),
        }
        (shop,) = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
        (folder / "shop.py").write_text(shop)
        (folder / "jobs.py").write_text(JOBS)

    def start(self, *arguments: str) -> Command:
        """Start Python with these arguments."""
        self._commands.append(Command(arguments, self.folder, self.env))
        return self._commands[-1]

    def run(self, *arguments: str, code: int = 0) -> str:
        """Run Python with these arguments, check its exit code, and return its output."""
        command = self.start(*arguments)
        assert command.wait() == code, command.output
        return command.output

    def evaluate(self, code: str) -> str:
        """Run code that can use the names in ``jobs.py``, and return its output."""
        return self.run("-c", f"from jobs import *\n{code}")

    def close(self) -> None:
        for command in self._commands:
            command.close()
