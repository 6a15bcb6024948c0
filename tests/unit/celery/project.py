"""Write a Celery project to a folder, and run commands in it."""

import os
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[3]


def define(app: Any, name: str, function: Any, **options: Any) -> Any:
    """Register a lambda as a Celery task. Celery needs a function with a valid name."""
    function.__name__ = "function"
    return app.task(name=name, **options)(function)


class Project:
    """A folder with modules, and the environment for its processes."""

    def __init__(self, folder: Path, modules: dict[str, str], **environment: str) -> None:
        self.folder = folder
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("TASKMQ_", "DJANGO_"))}
        self.environment = {**inherited, "PYTHONPATH": f"{folder}{os.pathsep}{ROOT}", **environment}
        for name, code in modules.items():
            (folder / f"{name}.py").write_text(textwrap.dedent(code))

    def run(self, *arguments: str, timeout: float = 120) -> subprocess.CompletedProcess[str]:
        """Run Python with these arguments."""
        command = [sys.executable, *arguments]
        return subprocess.run(
            command,
            cwd=self.folder,
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
        )

    def script(self, code: str) -> str:
        """Run code that must succeed, and return its output."""
        done = self.run("-c", textwrap.dedent(code))
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    @contextmanager
    def process(self, *arguments: str, output: Any = None) -> Iterator[subprocess.Popen[bytes]]:
        """Run Python in the background, and stop it when the block ends."""
        command = [sys.executable, *arguments]
        with subprocess.Popen(command, cwd=self.folder, env=self.environment, stdout=output, stderr=output) as process:
            try:
                yield process
            finally:
                process.terminate()

    def lines(self, name: str = "log") -> list[str]:
        """Return the lines that the project has written to a file."""
        path = self.folder / name
        return path.read_text().splitlines() if path.exists() else []
