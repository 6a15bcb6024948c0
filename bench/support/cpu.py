"""Measure the CPU time of processes. This needs Linux."""

import os
import time
from contextlib import suppress
from pathlib import Path


def processor(pid: int) -> float:
    """Return the CPU seconds that a process has used, without its children."""
    return time.clock_gettime((~pid << 3) | 2)  # the CPU clock of another process


def tree_cpu_time(pid: int) -> float:
    """Return the CPU seconds of a process and all its descendants, including those that have exited."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        threads = os.listdir(f"/proc/{pid}/task")
        own_seconds = processor(pid)
    except OSError:  # the process has just exited
        return 0.0
    children = []
    for thread in threads:
        with suppress(OSError):  # the thread has just ended
            children += Path(f"/proc/{pid}/task/{thread}/children").read_text().split()
    exited_seconds = (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")
    return own_seconds + exited_seconds + sum(tree_cpu_time(int(child)) for child in children)


class Rate(float):
    """Tasks per second, with the CPU seconds of one task in all processes."""

    cpu_time: float

    def __new__(cls, rate: float, cores: float) -> Rate:
        result = super().__new__(cls, rate)
        result.cpu_time = cores / rate if rate else 0.0
        return result


class Load:
    """The cores that have been busy since this object was created. The servers are children of this process."""

    def __init__(self) -> None:
        self._began, self._own_time = time.monotonic(), time.process_time()
        self._total_time = tree_cpu_time(os.getpid())

    @property
    def seconds(self) -> float:
        """The elapsed time."""
        return time.monotonic() - self._began

    @property
    def own_cores(self) -> float:
        """The share of a core that this process has used."""
        return (time.process_time() - self._own_time) / self.seconds

    @property
    def cores(self) -> float:
        """The cores that this process and its descendants have used."""
        seconds = self.seconds
        return (tree_cpu_time(os.getpid()) - self._total_time) / seconds

    def rate_of(self, count: int) -> Rate:
        """Return the rate of this many tasks in the elapsed time."""
        return Rate(count / self.seconds, self.cores)
