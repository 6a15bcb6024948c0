"""Fork children from a process that has already imported the app (the option ``preload``).

The worker cannot fork its children itself, because it has threads, whose locks a fork would copy. Before it starts any
thread or opens its store, it therefore forks one *fork server*, which stays single-threaded. The children share that
process's memory until they write to it, and start within milliseconds.

The fork server is the children's parent, so only it can read their exit codes. It does so only when the worker asks,
which keeps each process id reserved for as long as the worker may signal it.
"""

from __future__ import annotations

import atexit
import gc
import logging
import os
import signal
import socket
import struct
import sys
import time
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

from taskmq._utils import system
from taskmq._utils.clock import monotonic
from taskmq.worker.lifecycle.os_signals import ignore_signals

log = logging.getLogger("taskmq.worker")

REPLY_TIMEOUT = 30.0
"""Seconds after which a fork server that does not reply is given up."""
POLL_INTERVAL = 0.0005

_NUMBER = struct.Struct("!q")
"""A request or a reply. The request 0 forks a child and returns its id, and a child's id returns its exit code."""

# The modules without types, because type checkers hide their Linux functions on other platforms.
_linux_os: Any = os
_linux_signal: Any = signal
_linux_socket: Any = socket

ChildMain = Callable[[int, int], int]
"""The program of a child, which takes the descriptors of its socket and its shared memory and returns an exit code."""


class ForkServer:
    """The worker's handle on its fork server. ``before_fork`` is called there before each fork."""

    def __init__(self, child_main: ChildMain, before_fork: Callable[[], None]) -> None:
        self._socket, server_socket = socket.socketpair()
        _flush_output()
        self.pid: int = _linux_os.fork()
        if not self.pid:
            self._socket.close()
            _exit_after(lambda: _serve(server_socket, child_main, before_fork))
        server_socket.close()
        self._socket.settimeout(REPLY_TIMEOUT)
        self.is_alive = True

    def fork(self, connection: socket.socket, memory_fd: int) -> ForkedChild | None:
        """Start a child. Return None if the fork server is gone, and raise OSError if it cannot fork."""
        pid = self.request(0, [connection.fileno(), memory_fd])
        if pid is not None and pid < 0:
            raise OSError(-pid, os.strerror(-pid))
        return None if pid is None else ForkedChild(self, pid)

    def request(self, number: int, fds: Sequence[int] = ()) -> int | None:
        """Send a request and return the reply, or None if the fork server is gone."""
        if self.is_alive:
            try:
                _linux_socket.send_fds(self._socket, [_NUMBER.pack(number)], fds)
                return int(_NUMBER.unpack(self._socket.recv(_NUMBER.size))[0])
            except (OSError, struct.error):
                log.error("the process that forks the children is gone, so each new child imports the app again")
                self.close()
        return None

    def close(self) -> None:
        """End the fork server."""
        if self.is_alive:
            self.is_alive = False
            self._socket.close()
            with suppress(OSError):  # another part of the program has already reaped it
                os.kill(self.pid, _linux_signal.SIGKILL)
                os.waitpid(self.pid, 0)


class ForkedChild:
    """A child of the fork server, with the methods of ``system.PoolChild``."""

    def __init__(self, server: ForkServer, pid: int) -> None:
        self._server = server
        self.pid = pid
        self._exit_code: int | None = None

    def open_exit_fd(self) -> int | None:
        """Return a descriptor that becomes readable when the process exits, or None if the kernel has none."""
        with suppress(AttributeError, OSError):
            return int(_linux_os.pidfd_open(self.pid))
        return None

    def wait(self, timeout: float | None) -> int | None:
        """Return the exit code, or None if the process is still running after ``timeout`` seconds."""
        if self._exit_code is None and self._reaches_state("ZX", timeout):
            code = self._server.request(self.pid)
            self._exit_code = system.KILLED if code is None else code
        return self._exit_code

    def suspend(self, timeout: float) -> bool:
        """Suspend the process. Return False unless it has stopped or exited within ``timeout`` seconds."""
        self._signal(_linux_signal.SIGSTOP)
        return self._exit_code is not None or self._reaches_state("TZX", timeout, in_all_threads=True)

    def resume(self) -> None:
        """Resume a suspended process."""
        self._signal(_linux_signal.SIGCONT)

    def kill(self) -> None:
        """Kill the process and its subprocesses."""
        with suppress(OSError):
            _linux_os.killpg(self.pid, _linux_signal.SIGKILL)
        self._signal(_linux_signal.SIGKILL)  # a handler may have moved the process to another group

    def _signal(self, number: int) -> None:
        if self._exit_code is None:
            with suppress(OSError):
                os.kill(self.pid, number)

    def _reaches_state(self, states: str, timeout: float | None, *, in_all_threads: bool = False) -> bool:
        """Wait until the process is in one of these states of proc(5), or no longer exists.

        ``states`` has their letters: T is stopped, Z is a zombie, and X is dead.
        """
        folder, deadline = Path(f"/proc/{self.pid}"), None if timeout is None else monotonic() + timeout
        while True:
            with suppress(OSError):  # the process, or one of its threads, has just disappeared
                paths = list(folder.glob("task/*/stat")) if in_all_threads else [folder / "stat"]
                # The state is the first letter after the command name, which is in parentheses.
                if all(chr(path.read_bytes().rpartition(b") ")[2][0]) in states for path in paths):
                    return True
            if not folder.exists():
                return True
            if deadline is not None and monotonic() >= deadline:
                return False
            time.sleep(POLL_INTERVAL)


# ── in the fork server ──


def _serve(connection: socket.socket, child_main: ChildMain, before_fork: Callable[[], None]) -> int:
    """Reply to the worker's requests until its socket closes."""
    ignore_signals()
    _linux_os.setpgid(0, 0)
    signal.signal(_linux_signal.SIGCHLD, signal.SIG_DFL)
    with open(os.devnull, "rb") as empty_input:
        os.dup2(empty_input.fileno(), 0)
    atexit._clear()  # the exit functions of the worker's process must not run in its children
    gc.freeze()  # a garbage collection in a child would otherwise copy every page that has an object
    while True:
        data, fds, _, _ = _linux_socket.recv_fds(connection, _NUMBER.size, 2)
        if not data:
            return 0
        (pid,) = _NUMBER.unpack(data)
        if pid:
            reply = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        else:
            before_fork()
            reply = _fork(connection, child_main, fds)
        connection.sendall(_NUMBER.pack(reply))


def _fork(connection: socket.socket, child_main: ChildMain, fds: list[int]) -> int:
    """Fork a child that leads its own process group. Return its id, or the negated error number."""
    _flush_output()
    try:
        pid: int = _linux_os.fork()
    except OSError as error:
        pid = -(error.errno or 1)
    if not pid:
        connection.close()
        _linux_os.setpgid(0, 0)
        _exit_after(lambda: child_main(*fds))
    if pid > 0:
        with suppress(OSError):  # the child does the same, but the worker may signal the group before that
            _linux_os.setpgid(pid, pid)
    for fd in fds:
        os.close(fd)
    return pid


def _exit_after(main: Callable[[], int]) -> NoReturn:
    """Run the program of a forked process, which must never return to the code that its parent was running."""
    code = 1
    try:
        code = main()
        atexit._run_exitfuncs()
        logging.shutdown()
    except BaseException:
        traceback.print_exc()
    finally:
        _flush_output()
        os._exit(code)


def _flush_output() -> None:
    for stream in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__):
        with suppress(Exception):  # the stream is closed or missing
            stream.flush()  # type: ignore[union-attr]
