"""Real servers for tests, started on first use and stopped when the process exits.

The first program on PATH is used. ``make servers`` puts other versions and Valkey there. ``skip_without`` reports an
absent program: the test is skipped locally and fails with ``CI=true``.
"""

import atexit
import os
import secrets
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from contextlib import suppress
from functools import cache
from itertools import count, islice
from pathlib import Path
from typing import NoReturn

import pytest

from tests.support.guarded import GuardedProcess, freeze

TIMEOUT = PATIENCE = 20.0
PORTS = range(10_000, 32_768)
"""Below those that Linux hands out itself, which any connection may get while their server starts, or is down."""

_numbers = count(secrets.randbelow(len(PORTS)))


def binary() -> str:
    """The server's program. That of Valkey is called redis-server, too."""
    return shutil.which("redis-server") or skip_without("redis-server", "apt-get install redis-server")


class RedisServer:
    """A Redis or Valkey server on a unix socket in a private folder."""

    def __init__(self, *options: str, program: str | None = None) -> None:
        program = program or binary()
        self._owner = os.getpid()
        self._folder = tempfile.mkdtemp(prefix="taskmq-redis-")
        self.socket = f"{self._folder}/server.sock"
        self._command = [
            *(program, "--port", "0", "--unixsocket", self.socket, "--dir", self._folder),
            *("--save", "", "--appendonly", "no", "--daemonize", "no", "--databases", "4", "--loglevel", "warning"),
            *options,
        ]
        self.start()
        atexit.register(self.stop)

    def url(self, prefix: str = "taskmq:", **options: str) -> str:
        """A URL for it."""
        query = "".join(f"&{name}={value}" for name, value in options.items())
        return f"unix://{self.socket}?prefix={prefix}{query}"

    def start(self) -> None:
        """Start it, and return when it answers."""
        log = Path(self._folder) / "log"
        with log.open("ab") as out:
            self._process = GuardedProcess(
                self._command, self._folder, stdout=out, stderr=out, stdin=subprocess.DEVNULL
            )
        deadline = time.monotonic() + TIMEOUT
        while not self._answers():
            if self._process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"{self._command[0]} does not start: {log.read_text()[-1000:]}")
            time.sleep(0.005)

    def _answers(self) -> bool:
        with socket.socket(socket.AF_UNIX) as client:
            return client.connect_ex(self.socket) == 0

    @property
    def pid(self) -> int:
        """The id of the server's process."""
        return self._process.pid

    def kill(self) -> None:
        """Kill the server to simulate a crash."""
        self._process.kill()
        self._process.wait(TIMEOUT)
        Path(self.socket).unlink(missing_ok=True)

    def freeze(self) -> None:
        """Stop it in the middle of what it does, until ``thaw``."""
        freeze(self._process)

    def thaw(self) -> None:
        """Resume the frozen server."""
        self._process.send_signal(signal.SIGCONT)

    def stop(self) -> None:
        """End it and remove its folder. Not in a forked child: it is not its server."""
        if os.getpid() != self._owner:
            return
        self._process.kill()
        self._process.wait(TIMEOUT)
        shutil.rmtree(self._folder, ignore_errors=True)


@cache
def redis_server() -> RedisServer:
    """The server that the tests of this process share."""
    return RedisServer()


def free_port() -> int:
    """Return an unused TCP port that this function has not returned before."""
    for number in islice(_numbers, len(PORTS)):
        with socket.socket() as listener, suppress(OSError):
            listener.bind(("127.0.0.1", port := PORTS[number % len(PORTS)]))
            return port
    raise OSError(f"no port from {PORTS[0]} to {PORTS[-1]} is free")


def openssl(folder: Path | str, *arguments: str) -> None:
    """Make keys and certificates in a folder."""
    if shutil.which("openssl") is None:
        skip_without("openssl", "apt-get install openssl")
    subprocess.run(["openssl", *arguments], cwd=folder, check=True, capture_output=True)


def skip_without(program: str, advice: str) -> NoReturn:
    """Skip a test whose program is missing. With ``CI=true``, ``tests/conftest.py`` turns that into a failure."""
    pytest.skip(f"there is no {program}: {advice}; without root, see environment.yml")
