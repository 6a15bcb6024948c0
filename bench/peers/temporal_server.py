"""Temporal's development server on a SQLite file, installed from conda-forge with ``micromamba`` on first use."""

import re
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager

from bench.peers import HOME, stop
from tests.support.servers import free_port

START_TIMEOUT = 60.0
FEATURES = (
    *("matching.useNewMatcher", "matching.enableFairness"),
    *("activity.enableStandalone", "history.enableChasm", "history.enableTransitionHistory"),
)
"""The settings that turn on fairness keys and standalone activities."""


def program() -> str:
    """Return the path of the ``temporal`` command."""
    install_folder = HOME / "temporalio-cli"
    if not (install_folder / "ready").exists():
        print(f"making {install_folder}", flush=True)
        create = ["micromamba", "create", "--yes", "--quiet", "--prefix", str(install_folder)]
        subprocess.run([*create, "--channel", "conda-forge", "temporalio-cli"], check=True)
        (install_folder / "ready").touch()
    return str(install_folder / "bin/temporal")


def version() -> str:
    """Return the server's version."""
    return str(re.findall(r"Server ([\d.]+)", subprocess.check_output([program(), "--version"], text=True))[0])


@contextmanager
def development_server() -> Iterator[str]:
    """Start an empty server, and yield its address."""
    port = free_port()
    address = f"127.0.0.1:{port}"
    command = [program(), "server", "start-dev", "--headless", "--ip", "127.0.0.1", "--port", str(port)]
    command += [f"--dynamic-config-value={feature}=true" for feature in FEATURES]
    probe = [program(), "task-queue", "describe", "--task-queue", "default", "--address", address]
    with (
        tempfile.TemporaryDirectory(prefix="taskmq-bench-") as folder,
        subprocess.Popen(
            [*command, "--db-filename", f"{folder}/temporal.db"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        ) as server,
    ):
        try:
            deadline = time.monotonic() + START_TIMEOUT
            while subprocess.run(probe, capture_output=True, check=False).returncode:
                if server.poll() is not None or time.monotonic() > deadline:
                    raise RuntimeError("Temporal's development server did not start")
                time.sleep(0.2)
            yield address
        finally:
            stop(server)
