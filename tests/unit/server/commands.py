"""Run a server and its commands as processes."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from click.testing import CliRunner

from taskmq.cli.main import cli

ROOT = Path(__file__).parents[3]
PLACE = ("--application", "a", "--namespace", "n", "--environment", "e", "--queue", "initial")


def environment(path: Path, package_folder: Path = ROOT) -> dict[str, str]:
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("TASKMQ_")}
    url = f"sqlite:///{path / 't.db'}?synchronous=off"
    return {**inherited, "PYTHONPATH": str(package_folder), "TASKMQ_DATABASE_URL": url}


def run(path: Path, *arguments: str, **variables: str) -> tuple[int, str, str]:
    """A command in this process: exit code, stdout, stderr."""
    unset = {name: None for name in os.environ if name.startswith("TASKMQ_")}
    done = CliRunner(env={**unset, **environment(path), **variables}).invoke(cli, arguments, prog_name="taskmq")
    return done.exit_code, done.stdout, done.stderr


@contextmanager
def server(
    path: Path, *arguments: str, killed: bool = False, package_folder: Path = ROOT
) -> Iterator[tuple[subprocess.Popen[str], str]]:
    """Run a server in a subprocess with SIGINT ignored, and yield its URL. With ``killed``, the test ends it."""
    ignoring = ["sh", "-c", """trap '' INT; exec "$0" "$@" """]
    command = [*ignoring, sys.executable, "-m", "taskmq", "server", "--http-addr", "127.0.0.1:0", *arguments]
    process = subprocess.Popen(
        command, env=environment(path, package_folder), cwd=package_folder, stdout=subprocess.PIPE, text=True
    )
    try:
        assert process.stdout is not None
        line = process.stdout.readline()
        match = re.fullmatch(r"listening=(https?://127\.0\.0\.1:\d+)\n", line)
        assert match is not None, line
        yield process, match[1]
    finally:
        process.send_signal(signal.SIGTERM)
        assert process.wait(20) == (-signal.SIGKILL if killed else 0)
        assert process.stdout is not None
        process.stdout.close()
