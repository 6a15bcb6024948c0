"""What a worker needs in a Linux container: its share of the CPUs, an init process, and its subprocesses."""

from __future__ import annotations

import math
import os
import signal
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Any, NoReturn

from taskmq._utils import system

_linux_os: Any = os
_linux_signal: Any = signal
"""The modules without types, because type checkers hide their Linux functions on other platforms."""

_init_was_forked = False


# ── CPUs ──


def usable_cpu_count(root: Path = Path("/")) -> int:
    """Return how many CPUs this process can use, given its affinity and the CPU quotas of its cgroups."""
    if not system.LINUX:
        return os.cpu_count() or 1
    return max(1, min([len(_linux_os.sched_getaffinity(0)), *map(math.ceil, _cpu_quotas(root))]))


def _cpu_quotas(root: Path) -> Iterator[float]:
    """Yield the quota, in CPUs, of this process's cgroup and of each ancestor that has one."""
    try:
        memberships = (root / "proc/self/cgroup").read_text(errors="replace").splitlines()
    except OSError:
        return
    for membership in memberships:
        _, controllers, group = membership.split(":", 2)
        if not controllers:  # cgroups version 2
            mount, file_names = "", ["cpu.max"]
        elif "cpu" in controllers.split(","):
            mount, file_names = "cpu", ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
        else:
            continue
        # A container often has its own cgroup mounted at the top, so the last of these folders is the relevant one.
        path = PurePosixPath(group.lstrip("/"))
        for folder in (path, *path.parents):
            with suppress(OSError, ValueError, ZeroDivisionError):  # no such file, or "max" for no quota
                contents = [(root / "sys/fs/cgroup" / mount / folder / name).read_text() for name in file_names]
                quota, period = map(int, " ".join(contents).split())
                if quota > 0:
                    yield quota / period


# ── process 1 ──


def is_process_one() -> bool:
    """Return whether this process adopts the orphans of its container, and must reap them."""
    return system.LINUX and os.getpid() == 1


def fork_init() -> None:
    """If this is process 1, leave that role to a process that only reaps orphans, and continue in its child.

    The worker cannot reap orphans itself, because it would also take the exit codes of its handlers' subprocesses.
    Nothing happens if other threads are running, because the child would not have them.
    """
    global _init_was_forked
    if not is_process_one() or threading.active_count() > 1:
        return
    restore_signals = system.block_signals(signal.valid_signals())
    child_pid = _linux_os.fork()
    if child_pid:
        _act_as_init(child_pid)
    _init_was_forked = True
    restore_signals()


def init_was_forked() -> bool:
    """Return whether this process was started as process 1 and has called ``fork_init``."""
    return _init_was_forked


def _act_as_init(child_pid: int) -> NoReturn:
    """Forward signals to the child and reap all processes. Exit with the child's code when it has exited."""
    while True:
        received = _linux_signal.sigwaitinfo(signal.valid_signals())
        # A positive code means that the kernel sent the signal. A terminal's signals reach the child directly.
        if received.si_code <= 0:
            os.kill(child_pid, received.si_signo)
        while (reaped := _linux_os.waitpid(-1, _linux_os.WNOHANG))[0]:
            if reaped[0] == child_pid:
                code = os.waitstatus_to_exitcode(reaped[1])
                os._exit(code if code >= 0 else 128 - code)  # 128 plus the signal's number, as a shell reports it


# ── subprocesses ──


def kill_subprocesses(started_after: float) -> int:
    """Kill the child processes that were started after this monotonic time, with their descendants.

    Return the number of processes. This does nothing outside Linux.
    """
    if not system.LINUX:
        return 0
    ticks_per_second = _linux_os.sysconf("SC_CLK_TCK")
    children: dict[int, list[int]] = {}
    for path in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError, IndexError):  # the process has exited
            fields = path.read_bytes().rpartition(b")")[2].split()
            # Of the fields after the command name, index 1 is the parent's id and index 19 the start time in ticks.
            if int(fields[19]) >= math.floor(started_after * ticks_per_second):
                children.setdefault(int(fields[1]), []).append(int(path.parent.name))
    pids = children.pop(os.getpid(), [])
    for pid in pids:  # the list grows by each process's children
        pids += children.pop(pid, [])
        with suppress(OSError):
            os.kill(pid, _linux_signal.SIGKILL)
    return len(pids)
