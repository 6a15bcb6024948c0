"""The differences between Linux, macOS and Windows. No other module tests ``sys.platform``.

Guards are written as ``sys.platform == …`` so that ``mypy --platform`` checks each branch. Modules that only workers
need are imported where they are used, to keep startup fast. docs/platforms.md lists the differences that users see.
"""

from __future__ import annotations

import os
import select
import signal
import socket
import sys
import time
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

from taskmq.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence
    from subprocess import Popen

if sys.platform == "win32":
    import msvcrt
else:
    import fcntl

LINUX = sys.platform == "linux"
WINDOWS = sys.platform == "win32"

# ── features that some platforms lack ──


class MissingFeature(ConfigError):
    """A feature was used on a platform that lacks it."""


class Feature:
    """A facility of the operating system. ``message`` is one sentence that names the alternative."""

    def __init__(self, available: bool, message: str) -> None:
        self.available = available
        self.message = message

    def require(self) -> None:
        """Raise MissingFeature if this platform lacks the feature."""
        if not self.available:
            raise MissingFeature(self.message)


HEALTH_PROBES = Feature(LINUX, "taskmq health can find workers on Linux only: use taskmq status to list the workers")
UNIX_SOCKETS = Feature(not WINDOWS, "Unix sockets are not available on Windows: give a host and a port in the URL")
TIMER_SIGNALS = Feature(not WINDOWS, "Windows cannot interrupt a function: use timeout, or make it an async def")
PRELOAD = Feature(LINUX, "preload can fork child processes on Linux only: leave it out, and each child imports the app")
FORK = Feature(not WINDOWS, "fork() is not available on Windows: use Linux, macOS or WSL")

# ── time ──

monotonic: Callable[[], float]
"""Return monotonic seconds that all processes share. Time spent suspended counts, because leases expire during it."""
if sys.platform == "linux":
    monotonic = partial(time.clock_gettime, time.CLOCK_BOOTTIME)
elif sys.platform == "win32":
    monotonic = time.perf_counter  # before Python 3.13, time.monotonic advances in steps of 15.6 ms
else:
    monotonic = partial(time.clock_gettime, time.CLOCK_MONOTONIC)  # on macOS, time.monotonic stops during sleep

# ── sockets ──

READ: int = getattr(select, "POLLIN", 1)
WRITE: int = getattr(select, "POLLOUT", 4)
SIGNAL_POLL_INTERVAL = 0.2
"""Seconds between checks for signals on Windows, where a signal does not interrupt a wait."""


def wait_interruptibly(wait: Callable[[float | None], bool], timeout: float | None) -> bool:
    """Return ``wait(timeout)``. On Windows, wait in short steps so that Ctrl-C takes effect."""
    if not WINDOWS:
        return wait(timeout)
    deadline = float("inf") if timeout is None else monotonic() + timeout
    while not wait(max(0.0, min(deadline - monotonic(), SIGNAL_POLL_INTERVAL))):
        if monotonic() >= deadline:
            return False
    return True


class Poller(Protocol):
    """The part of ``select.poll`` that taskmq uses. The timeout is in milliseconds."""

    def register(self, fd: int, events: int, /) -> None: ...

    def poll(self, timeout: float | None, /) -> list[tuple[int, int]]: ...


class SelectPoller:
    """A ``Poller`` for platforms without ``select.poll``."""

    def __init__(self) -> None:
        self._events: dict[int, int] = {}

    def register(self, fd: int, events: int, /) -> None:
        self._events[fd] = events

    def poll(self, timeout: float | None, /) -> list[tuple[int, int]]:
        readers, writers = ([fd for fd, events in self._events.items() if events & kind] for kind in (READ, WRITE))
        readable, writable, _ = select.select(readers, writers, [], None if timeout is None else timeout / 1000)
        return [(fd, READ) for fd in readable] + [(fd, WRITE) for fd in writable]


def poller(fd: int, events: int = READ) -> Poller:
    """Return a poller that watches ``fd``. Prefer poll(), because select() fails on Unix for descriptors above 1023."""
    result: Poller = getattr(select, "poll", SelectPoller)()  # looked up on each call, because gevent replaces it
    result.register(fd, events)
    return result


class Waker:
    """An event that a thread can wait for together with sockets, by watching ``read_fd``.

    The waker is a pipe, or a socket pair on Windows, where select() accepts only sockets.
    """

    def __init__(self) -> None:
        if sys.platform == "win32":
            self._reader, self._writer = socket.socketpair()
            self._reader.setblocking(False)
            self._writer.setblocking(False)
            self._writer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.read_fd, self.write_fd = self._reader.fileno(), self._writer.fileno()
        else:
            self.read_fd, self.write_fd = os.pipe()
            os.set_blocking(self.read_fd, False)
            os.set_blocking(self.write_fd, False)

    def set(self) -> None:
        """Wake the waiting thread. Safe to call from any thread, and after ``close``."""
        with suppress(OSError):  # a full buffer already wakes the thread
            if sys.platform == "win32":
                self._writer.send(b"\0")
            else:
                os.write(self.write_fd, b"\0")

    def clear(self) -> bytes:
        """Remove the pending wake-ups and return them. ``signal.set_wakeup_fd`` writes the numbers of signals."""
        with suppress(BlockingIOError):
            if sys.platform == "win32":
                return self._reader.recv(4096)
            else:  # noqa: RET505  # for type checkers
                return os.read(self.read_fd, 4096)
        return b""

    def wait(self, timeout: float | None) -> bytes:
        """Wait for ``set`` or for ``timeout`` seconds, then return ``clear()``. Signal handlers run during the wait."""
        watched = poller(self.read_fd)
        if sys.platform == "win32":
            wait_interruptibly(lambda seconds: bool(watched.poll(1000 * (seconds or 0))), timeout)
        else:
            watched.poll(None if timeout is None else 1000 * max(0.0, timeout))
        return self.clear()

    def close(self) -> None:
        """Release both ends."""
        if sys.platform == "win32":
            self._reader.close()
            self._writer.close()
        else:
            ends, self.read_fd, self.write_fd = (self.read_fd, self.write_fd), -1, -1
            for end in ends:
                os.close(end)


def tcp_options(options: Mapping[str, int]) -> dict[int, int]:
    """Map the Linux names of TCP options to this platform's numbers, omitting the options that it lacks."""
    names = {"TCP_KEEPIDLE": "TCP_KEEPALIVE"} if sys.platform == "darwin" else {}
    numbers = ((getattr(socket, names.get(name, name), None), value) for name, value in options.items())
    return {number: value for number, value in numbers if number is not None}


def prepare_listener(listener: socket.socket) -> None:
    """Let a restarted server bind its port immediately, without letting two servers share the port."""
    if sys.platform == "win32":
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_EXCLUSIVEADDRUSE, 1)
    else:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)


def unix_socket() -> socket.socket:
    """Return a new Unix socket. Raise MissingFeature on Windows."""
    if sys.platform == "win32":
        raise MissingFeature(UNIX_SOCKETS.message)
    return socket.socket(socket.AF_UNIX)


def peer_is_owner_or_root(connection: socket.socket) -> bool:
    """Return whether the peer of a Unix socket runs as this user or as root. Always False outside Linux."""
    if sys.platform == "linux":
        credentials = memoryview(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        return credentials.cast("I")[1] in (0, os.getuid())  # the credentials are the pid, uid and gid
    return False


# ── files ──

OPEN_FILES_CAN_BE_DELETED = not WINDOWS
PRIVATE_FILE_FLAGS: int = getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_NONBLOCK", 0) | getattr(os, "O_BINARY", 0)
"""Flags for ``os.open`` that reject a link, do not block on a FIFO, and do not translate line endings."""

if sys.platform == "win32":

    def lock_file(fd: int) -> None:
        """Lock a file exclusively. Raise OSError if another process holds the lock."""
        msvcrt.locking(fd, msvcrt.LK_NBLCK, 1)

    def unlock_file(fd: int) -> None:
        """Release the lock that ``lock_file`` took."""
        msvcrt.locking(fd, msvcrt.LK_UNLCK, 1)

else:

    def lock_file(fd: int) -> None:
        """Lock a file exclusively. Raise OSError if another process holds the lock."""
        fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def unlock_file(fd: int) -> None:
        """Release the lock that ``lock_file`` took."""
        fcntl.lockf(fd, fcntl.LOCK_UN)


def create_without_opening(path: str, mode: int) -> None:
    """Create an empty file with this mode, or raise OSError. Do nothing on Windows, which has no file modes.

    The path is never opened, because closing a file drops every lock that this process has on it.
    """
    if sys.platform == "linux":
        os.mknod(path, mode)
    elif sys.platform != "win32" and not os.path.lexists(path):  # on macOS, only root may call mknod
        temporary = f"{path}.{os.urandom(8).hex()}"
        os.close(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode))
        try:
            os.link(temporary, path)
        finally:
            os.unlink(temporary)


def privacy_problem(path: str, status: os.stat_result) -> str | None:
    """Describe why a file is not private to this user, or return None. Windows access lists are not checked."""
    if sys.platform != "win32":
        if status.st_uid != os.geteuid():
            return "belongs to another user"
        if status.st_mode & 0o077:
            return f"can be read by others: chmod 600 {path}"
    return None


class FileWatcher:
    """A wait that a write to a file or another thread can end. Raises OSError if inotify is unavailable."""

    _event = _inotify = -1

    if sys.platform == "linux":

        def __init__(self, path: str) -> None:
            import ctypes

            flags, in_modify = os.O_NONBLOCK | os.O_CLOEXEC, 0x2
            libc = ctypes.CDLL(None, use_errno=True)
            self._inotify = libc.inotify_init1(flags)
            if self._inotify < 0 or libc.inotify_add_watch(self._inotify, os.fsencode(path), in_modify) < 0:
                raise OSError(ctypes.get_errno(), "inotify is unavailable")
            self._event = os.eventfd(0, flags)
            self._poll_event, self._poll_all = poller(self._event), poller(self._event)
            self._poll_all.register(self._inotify, READ)

        def __del__(self) -> None:
            for fd in (self._event, self._inotify):
                if fd >= 0:
                    os.close(fd)

        def interrupt(self) -> None:
            """End the current or next wait. Safe to call from any thread."""
            with suppress(BlockingIOError):  # the eventfd counter is full
                os.eventfd_write(self._event, 1)

        def wait(self, timeout: float, ignore_writes: bool) -> tuple[bool, bool]:
            """Wait for at most ``timeout`` seconds. Return whether there was an interrupt and whether a write."""
            (self._poll_event if ignore_writes else self._poll_all).poll(timeout * 1000)
            interrupted = written = True
            try:
                os.eventfd_read(self._event)
            except BlockingIOError:
                interrupted = False
            try:
                os.read(self._inotify, 65536)
            except BlockingIOError:
                written = False
            return interrupted, written

    else:

        def __init__(self, path: str) -> None:
            raise OSError("inotify is unavailable")

        if TYPE_CHECKING:

            def interrupt(self) -> None: ...

            def wait(self, timeout: float, ignore_writes: bool) -> tuple[bool, bool]: ...


def use_utf8_output() -> None:
    """Write UTF-8 to redirected output on Windows, whose default code pages cannot encode most text."""
    if sys.platform == "win32" and not os.environ.get("PYTHONIOENCODING"):
        for stream in (sys.stdout, sys.stderr):
            if hasattr(stream, "reconfigure"):
                stream.reconfigure(encoding="utf-8", errors="backslashreplace")


# ── signals and forks ──

if sys.platform == "win32":
    SHUTDOWN_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGBREAK)
    QUIT_SIGNALS: tuple[int, ...] = ()
    INTERRUPT_SIGNAL = 0
else:
    SHUTDOWN_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
    QUIT_SIGNALS: tuple[int, ...] = (signal.SIGQUIT,)
    INTERRUPT_SIGNAL = signal.SIGUSR1
    """The signal with which a worker interrupts a child's handler. It needs ``TIMER_SIGNALS``."""


def register_at_fork(**hooks: Callable[[], object]) -> None:
    """Register hooks with ``os.register_at_fork``, on platforms that can fork."""
    if sys.platform != "win32":
        os.register_at_fork(**hooks)


def block_signals(signals: Iterable[int]) -> Callable[[], object]:
    """Block signals in this thread, and return a function that restores the previous mask."""
    if sys.platform == "win32":
        return lambda: None
    return partial(signal.pthread_sigmask, signal.SIG_SETMASK, signal.pthread_sigmask(signal.SIG_BLOCK, signals))


def dump_stacks_on_signal() -> None:
    """Make SIGUSR1 print the stack of each thread instead of ending the process, unless the program handles it."""
    if sys.platform != "win32" and signal.getsignal(signal.SIGUSR1) == signal.SIG_DFL:
        import faulthandler

        faulthandler.register(signal.SIGUSR1, 2)  # the program may have replaced sys.stderr


def add_signal_handler(loop: Any, number: int, callback: Callable[[], object]) -> None:
    """Call ``callback`` on an event loop when a signal arrives. The caller restores the previous handler."""
    if sys.platform == "win32":
        signal.signal(number, lambda *_: loop.call_soon_threadsafe(callback))
    else:
        loop.add_signal_handler(number, callback)


def remove_signal_handler(loop: Any, number: int) -> None:
    """Undo the effect that ``add_signal_handler`` had on the loop."""
    if sys.platform != "win32":
        loop.remove_signal_handler(number)


def fork_context() -> Any:
    """Return the ``multiprocessing`` context that forks. Raise MissingFeature on Windows."""
    import multiprocessing

    FORK.require()
    return multiprocessing.get_context("fork")


# ── this process ──


def resident_memory() -> int:
    """Return this process's resident memory in bytes, or its peak where the current value is unavailable."""
    if sys.platform == "win32":
        import ctypes

        counters = (ctypes.c_size_t * 10)()  # PROCESS_MEMORY_COUNTERS: two DWORDs, the peak, the working set
        _call("K32GetProcessMemoryInfo", -1, ctypes.addressof(counters), ctypes.sizeof(counters))
        return int(counters[8 // ctypes.sizeof(ctypes.c_size_t) + 1])
    try:
        with open("/proc/self/statm", "rb") as file:
            return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except (OSError, ValueError, IndexError):
        import resource

        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return peak if sys.platform == "darwin" else peak * 1024


def anonymous_file(size: int) -> int:
    """Return the descriptor of a new file for shared memory. The file disappears with its last user."""
    if sys.platform == "linux" and hasattr(os, "memfd_create"):
        fd = os.memfd_create("taskmq")
    else:
        import tempfile

        with tempfile.TemporaryFile() as file:
            fd = os.dup(file.fileno())
    os.ftruncate(fd, size)
    return fd


def kill_self() -> None:
    """End this process without any cleanup, as a crash would."""
    os.kill(os.getpid(), getattr(signal, "SIGKILL", signal.SIGTERM))


def kill_own_group() -> None:
    """Kill a ``PoolChild`` and its subprocesses from inside. On Windows, the job object ends them with the worker."""
    if sys.platform != "win32":
        with suppress(OSError):
            os.killpg(os.getpid(), signal.SIGKILL)


# ── child processes ──

if sys.platform == "win32":
    KILLED = 0x40010004
    """The return code of a killed ``PoolChild``."""
    _STOP_VARIABLE = "_TASKMQ_STOP_SEMAPHORE"

    def _call(name: str, *arguments: int | str, library: str = "kernel32") -> int:
        """Call a Windows function whose arguments are strings, handles, addresses or integers."""
        import ctypes

        function = ctypes.WinDLL(library, use_last_error=True)[name]
        function.restype = ctypes.c_void_p if name.startswith(("Create", "Open")) else ctypes.c_int
        return (
            function(*(argument if isinstance(argument, str) else ctypes.c_void_p(argument) for argument in arguments))
            or 0
        )

    def _start_python(arguments: Sequence[str], env: Mapping[str, str], **options: Any) -> tuple[Popen[bytes], Any]:
        """Start Python where Ctrl-C does not reach it, and return the process and its job object.

        Closing the job object's handle kills the process and its subprocesses.
        """
        import ctypes
        import subprocess

        # A virtual environment's python.exe is a launcher, whose process id is not the interpreter's.
        python = getattr(sys, "_base_executable", sys.executable)
        if python != sys.executable:
            env = {**env, "__PYVENV_LAUNCHER__": sys.executable}
        flags = subprocess.CREATE_NEW_PROCESS_GROUP
        process: Any = subprocess.Popen([python, *arguments], env=env, creationflags=flags, **options)  # noqa: S603
        job = type(process._handle)(_call("CreateJobObjectW", 0, 0))  # closed when it is garbage collected
        limits = (ctypes.c_uint32 * (36 if sys.maxsize > 2**32 else 28))()  # JOBOBJECT_EXTENDED_LIMIT_INFORMATION
        limits[4] = 0x2000  # LimitFlags = JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE
        _call("SetInformationJobObject", job, 9, ctypes.addressof(limits), ctypes.sizeof(limits))
        _call("AssignProcessToJobObject", job, process._handle)
        return process, job

else:
    KILLED = -signal.SIGKILL
    """The return code of a killed ``PoolChild``."""


class PoolChild:
    """A new interpreter in its own process group, which receives a socket and a file by calling ``inherit``."""

    popen: Popen[bytes]

    def __init__(self, arguments: Sequence[str], connection: socket.socket, file: int) -> None:
        import subprocess

        if sys.platform == "win32":
            handle = msvcrt.get_osfhandle(file)
            os.set_handle_inheritable(handle, True)
            startup = subprocess.STARTUPINFO(lpAttributeList={"handle_list": [handle]})
            self.popen, self._job = _start_python(
                [*arguments, "0", str(handle)], os.environ, stdin=subprocess.PIPE, startupinfo=startup
            )
            assert self.popen.stdin is not None
            with self.popen.stdin as stdin:
                stdin.write(connection.share(self.popen.pid))
        else:
            fds = (connection.fileno(), file)
            command = [sys.executable, *arguments, *map(str, fds)]
            self.popen = subprocess.Popen(command, stdin=subprocess.DEVNULL, pass_fds=fds, process_group=0)  # noqa: S603

    @staticmethod
    def inherit(connection: int, file: int) -> tuple[socket.socket, int]:
        """Return the socket and the file's descriptor in the child, given its last two command-line arguments."""
        if sys.platform == "win32":
            return socket.fromshare(sys.stdin.buffer.read()), msvcrt.open_osfhandle(file, os.O_RDWR)
        return socket.socket(fileno=connection), file

    @property
    def pid(self) -> int:
        """The process id."""
        return self.popen.pid

    def wait(self, timeout: float | None) -> int | None:
        """Return the exit code, or None if the process is still running after ``timeout`` seconds."""
        import subprocess

        with suppress(subprocess.TimeoutExpired):
            return self.popen.wait(timeout)
        return None

    def open_exit_fd(self) -> int | None:
        """Return a descriptor that becomes readable when the process exits, or None if the platform has none."""
        if sys.platform == "linux":
            with suppress(AttributeError, OSError):  # an old kernel, or a Python that was built for one
                return os.pidfd_open(self.popen.pid)
        return None

    def suspend(self, timeout: float) -> bool:
        """Suspend the process. Return False unless it has stopped or exited within ``timeout`` seconds."""
        if sys.platform == "win32":
            status = _call("NtSuspendProcess", vars(self.popen)["_handle"], library="ntdll")
            time.sleep(0.001)  # the call returns before threads on other processors have stopped
            return status == 0 or self.popen.poll() is not None
        if self.popen.returncode is not None:
            return True
        with suppress(OSError):
            os.kill(self.popen.pid, signal.SIGSTOP)
            deadline = monotonic() + timeout
            while monotonic() < deadline:
                if self._has_stopped():
                    return True
                time.sleep(0.0005)
        return False

    if sys.platform != "win32":

        def _has_stopped(self) -> bool:
            if sys.platform == "linux":
                flags = os.WSTOPPED | os.WEXITED | os.WNOHANG | os.WNOWAIT
                return os.waitid(os.P_PID, self.popen.pid, flags) is not None
            # macOS has no waitid before Python 3.13, and waitpid reaps a process that has exited
            pid, status = os.waitpid(self.popen.pid, os.WUNTRACED | os.WNOHANG)
            if pid and not os.WIFSTOPPED(status):
                self.popen.returncode = os.waitstatus_to_exitcode(status)
            return pid != 0

    def send_signal(self, number: int) -> None:
        """Send a signal unless the process has exited. On Windows, this ends the process."""
        self.popen.send_signal(number)

    def resume(self) -> None:
        """Resume a suspended process."""
        if sys.platform == "win32":
            _call("NtResumeProcess", vars(self.popen)["_handle"], library="ntdll")
        elif self.popen.returncode is None:
            with suppress(OSError):
                os.kill(self.popen.pid, signal.SIGCONT)

    def kill(self) -> None:
        """Kill the process and its subprocesses."""
        if sys.platform == "win32":
            _call("TerminateProcess", vars(self.popen)["_handle"], KILLED)
            _call("TerminateJobObject", self._job, KILLED)
        else:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self.popen.pid, signal.SIGKILL)
            self.popen.kill()  # a handler may have moved the process to another group


class OrphanGuard:
    """A request that Linux kill a child's process group if this process dies before it calls ``close``.

    The guard is a pipe whose ends both stay in this process. When one end is closed, the kernel sends the other end's
    signal. Unlike ``PR_SET_PDEATHSIG``, this also reaches subprocesses, and the children of a fork server.

    The guard does nothing on other platforms, or once a quarter of the allowed file descriptors are in use.
    """

    def __init__(self, group_id: int) -> None:
        self._fds: tuple[int, ...] = ()
        if sys.platform == "linux":
            try:
                self._fds = os.pipe()
                if max(self._fds) > os.sysconf("SC_OPEN_MAX") // 4:
                    self.close()
                for fd in self._fds:
                    fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGKILL)
                    fcntl.fcntl(fd, fcntl.F_SETOWN, -group_id)
                    fcntl.fcntl(fd, fcntl.F_SETFL, os.O_ASYNC)
            except OSError:  # no descriptor is free, the child has exited, or a sandbox lacks these calls
                self.close()

    def close(self) -> None:
        """Withdraw the request."""
        fds, self._fds = self._fds, ()
        if sys.platform == "linux":
            for fd in fds:
                with suppress(OSError):
                    fcntl.fcntl(fd, fcntl.F_SETFL, 0)
        for fd in fds:
            os.close(fd)


def describe_exit(code: int) -> str:
    """Describe a return code, as in ``was killed by SIGSEGV``."""
    if sys.platform == "win32":
        if code == KILLED:
            return "was killed"
        if code >= 0xC0000000:
            return f"crashed with status 0x{code:08X}"
    if code >= 0:
        return f"exited with code {code}"
    try:
        return f"was killed by {signal.Signals(-code).name}"
    except ValueError:
        return f"was killed by signal {-code}"


class DetachedWorker:
    """A new interpreter that the terminal's Ctrl-C does not reach. It must call ``accept_stop_requests``.

    Windows cannot send SIGTERM to another process, so a request travels through a named semaphore there.
    """

    popen: Popen[bytes]

    def __init__(self, arguments: Sequence[str], env: Mapping[str, str]) -> None:
        if sys.platform == "win32":
            name = f"taskmq-stop-{os.urandom(16).hex()}"
            semaphore = _call("CreateSemaphoreW", 0, 0, 1000, name)
            self.popen, self._job = _start_python(arguments, {**env, _STOP_VARIABLE: name})
            self._semaphore = type(self._job)(semaphore)
        else:
            import subprocess

            self.popen = subprocess.Popen([sys.executable, *arguments], start_new_session=True, env=env)  # noqa: S603

    def request_stop(self) -> None:
        """Deliver SIGTERM to the process."""
        if sys.platform == "win32":
            _call("ReleaseSemaphore", self._semaphore, 1, 0)
        else:
            self.popen.terminate()


def accept_stop_requests() -> None:
    """Raise SIGTERM in this process for each ``DetachedWorker.request_stop``, where the signal cannot be sent."""
    if sys.platform == "win32" and (name := os.environ.pop(_STOP_VARIABLE, None)):
        from threading import Thread

        synchronize, infinite = 0x100000, 0xFFFFFFFF
        semaphore = _call("OpenSemaphoreW", synchronize, 0, name)

        def forward() -> None:
            while _call("WaitForSingleObject", semaphore, infinite) == 0:
                signal.raise_signal(signal.SIGTERM)

        Thread(target=forward, name="taskmq-stop-requests", daemon=True).start()
