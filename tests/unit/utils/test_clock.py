"""The clocks of a process."""

import runpy
import subprocess
import sys
import time

import pytest

from taskmq._utils import clock, system

AFTER_SLEEP = """
import asyncio, time
read = time.clock_gettime
time.clock_gettime = lambda which: read(which) + 3600 * (which == time.CLOCK_BOOTTIME)

from taskmq import App, Retry, TaskFailed

app = App("memory://")

@app.task(timeout=0.05, retry=Retry(max_attempts=1))
async def hang():
    await asyncio.Event().wait()

for pool in "threads", "asyncio":
    with app.worker(pool=pool):
        try:
            hang.enqueue().result()
        except TaskFailed as failed:
            print(failed.error)
"""


@pytest.mark.skipif(not hasattr(time, "CLOCK_BOOTTIME"), reason="only Linux stops time.monotonic during sleep")
def test_monotonic_runs_on_while_the_machine_sleeps(monkeypatch: pytest.MonkeyPatch) -> None:
    """After an hour of sleep, which ``time.monotonic`` does not count, an hour has passed for leases."""
    read = time.clock_gettime
    monkeypatch.setattr(time, "clock_gettime", lambda which: read(which) + 3600 * (which == time.CLOCK_BOOTTIME))
    after_sleep = runpy.run_path(system.clocks.__file__)["monotonic"]
    assert after_sleep() - clock.monotonic() > 3599


@pytest.mark.skipif(not hasattr(time, "CLOCK_BOOTTIME"), reason="only Linux stops time.monotonic during sleep")
def test_a_coroutine_ends_by_its_timeout_after_the_machine_slept() -> None:
    """An hour of sleep before it began is not added to the timeout."""
    ran = subprocess.run([sys.executable, "-c", AFTER_SLEEP], capture_output=True, text=True, timeout=60, check=True)
    assert ran.stdout.count("took longer than its timeout of 0.05 s") == 2
