"""Compare a small customer's wait in a flood, and a task's CPU time, with Temporal's development server.

python -m bench.comparison.fairness [TASKS OF THE FLOOD]

``bench/peers/flood.py`` has the scenarios. Temporal is installed on first use, and left out without ``micromamba``.
"""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

from bench.comparison.others import left_out
from bench.peers import HERE, OURS, TEMPORAL, Peer, environment_with, temporal_server
from bench.support.common import Median, duration, report
from bench.support.cpu import Load
from bench.support.stores import new_url, read_words


@contextmanager
def run_scenario(peer: Peer, scenario: str, task_count: int) -> Iterator[Iterator[str]]:
    """Run a scenario on an empty store, and yield the lines of its output."""
    with (
        nullcontext(new_url("sqlite")) if peer is OURS else temporal_server.development_server() as url,
        subprocess.Popen(
            [peer.python(), f"flood_{peer.name}.py", scenario],
            cwd=HERE,
            env=environment_with(URL=url, TASKS=str(task_count)),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        ) as process,
    ):

        def read_line() -> str:
            assert process.stdout is not None
            if not (line := process.stdout.readline()):
                raise RuntimeError(f"the scenario {scenario!r} of {peer.name} has failed")
            return line

        yield iter(read_line, "")


def measure(peer: Peer, row: str, task_count: int) -> None:
    """Report the waits of the small customers, and the CPU time of an empty task in all processes."""
    with run_scenario(peer, "flood", task_count) as lines:
        seconds, start_counts = zip(*json.loads(next(lines)), strict=True)
    report(row, "a small customer's wait", Median(seconds), duration)
    report(row, "other tasks that start meanwhile", Median(start_counts), "{:.0f}".format)
    with run_scenario(peer, "cost", task_count) as lines:
        next(lines)
        load = Load()
        next(lines)
        cpu_time = load.rate_of(task_count).cpu_time
    report(row, "CPU time of a task", Median([cpu_time]), duration)


if __name__ == "__main__":
    _, size = read_words(sys.argv[1:], 1000, ())
    measure(OURS, "taskmq", size)
    with left_out("Temporal"):
        measure(TEMPORAL, f"Temporal {temporal_server.version()}, development server", size)
