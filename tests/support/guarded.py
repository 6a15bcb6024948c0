"""Subprocesses that exit when their parent does, even if it is killed.

A killed test process runs no exit handlers, which would leave its servers and their folders behind. PR_SET_PDEATHSIG
does not help, because it follows the starting thread, and test threads exit. Instead a shell reads a pipe that only
this process can write to, and stops the server when the pipe closes without a message.
"""

import os
import signal
import subprocess
from typing import Any

_WATCH = 'read word || { kill -9 "$0"; sleep 1; rm -rf "$1"; }'


class GuardedProcess(subprocess.Popen[bytes]):
    """A process that ends with this one, and takes its folder with it when it had to be ended."""

    def __init__(self, command: list[str], folder: str, **options: Any) -> None:
        self._watch: subprocess.Popen[bytes] | None = None
        super().__init__(command, **options)
        self._watch = subprocess.Popen(
            ["sh", "-c", _WATCH, str(self.pid), folder],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd="/",
            start_new_session=True,  # what is sent to the tests' group of processes is not meant for it
        )
        self._owner = os.getpid()

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the process to exit, and stop guarding it."""
        code = super().wait(timeout)
        watch, self._watch = self._watch, None
        if watch is not None and os.getpid() == self._owner:
            watch.communicate(b"over\n")
        return code


def freeze(process: subprocess.Popen[Any], frozen: bool = True) -> None:
    """Freeze or resume a child process.

    Return when all threads have stopped. The signal wakes only one thread, and the others
    keep responding until that one is scheduled.
    """
    process.send_signal(signal.SIGSTOP if frozen else signal.SIGCONT)
    if frozen and process.returncode is None:
        os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
