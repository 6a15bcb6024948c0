"""Make the standard library and taskmq use a simulated world. No line of the package changes.

Only the primitives are replaced: locks, the start of a thread, clocks, randomness and the event loop. Events, queues,
futures and thread pools remain the standard library's own. Each replacement behaves as the original on other real
threads and after the simulation, because a module that is imported meanwhile may keep it.
"""

import _thread
import asyncio
import os
import queue
import random
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from types import ModuleType
from typing import Any

import pytest

from taskmq._jobs.long_tasks import runtime as long_task_runtime
from taskmq._model import ids
from taskmq._utils import containers, system
from taskmq._worker.execution import abandoned_threads, eager
from tests.system.simulation.runtime import EPOCH, EventLoop, Lock, World

UPTIME = 1000.0
"""The monotonic clock's time at the start of a simulation."""
PATCHED_PACKAGES = ("taskmq", "tests", "test_", "conftest")
PATCHED_MODULES = (asyncio, asyncio.events, os, queue, random, threading, time)


def _replace(original: Callable[..., Any], replacement: Callable[..., Any]) -> tuple[object, object]:
    """Return the original, and a function that calls the replacement with the world if the caller is simulated."""

    def dispatch(*args: Any, **kwargs: Any) -> Any:
        world = World.active
        if world is None or world.main.ident != _thread.get_ident():
            return original(*args, **kwargs)
        return replacement(world, *args, **kwargs)

    return original, dispatch


def _start_thread(world: World, thread: Any) -> None:
    def run() -> None:
        try:
            thread.run()
        finally:
            del threading._active[simulated_thread.ident]

    simulated_thread = world.spawn(run, thread.name)
    thread.join = lambda timeout=None: world.join(simulated_thread, timeout) and None
    thread.is_alive = lambda: not simulated_thread.is_finished
    thread._ident = simulated_thread.ident
    threading._active[simulated_thread.ident] = thread


def _seed(world: World, generator: random.Random, seed: Any = None, version: int = 2) -> None:
    _real_seed(generator, world.entropy.getrandbits(64) if seed is None else seed, version)


def _monotonic(world: World, *_: int) -> float:
    return UPTIME + world.now


def _refuse_file_events(world: World, path: str) -> None:
    raise OSError("a wait for file events would block all threads, so SQLite's waiters must poll")


class _StepThreads:
    """Gives each simulated process its own pool of threads for steps."""

    def submit(self, call: Callable[[], None]) -> None:
        process_globals = World.active.current.process.globals
        if "step threads" not in process_globals:
            process_globals["step threads"] = long_task_runtime._Threads()
        process_globals["step threads"].submit(call)


_real_seed = random.Random.seed
_REPLACEMENTS = {
    id(original): replacement
    for original, replacement in (
        _replace(threading.Lock, lambda world: Lock()),
        _replace(threading._allocate_lock, lambda world: Lock()),
        _replace(threading._CRLock, lambda world: threading._PyRLock()),
        _replace(threading.get_ident, lambda world: world.current.ident),
        (queue.SimpleQueue, queue._PySimpleQueue),
        _replace(time.sleep, World.sleep),
        _replace(time.monotonic, _monotonic),
        _replace(time.perf_counter, _monotonic),
        _replace(system.monotonic, _monotonic),
        _replace(time.monotonic_ns, lambda world: round(_monotonic(world) * 1e9)),
        _replace(time.time, lambda world: EPOCH + world.now),
        _replace(time.time_ns, lambda world: EPOCH * 10**9 + round(world.now * 1e9)),
        _replace(os.urandom, lambda world, size: world.entropy.randbytes(size)),
        _replace(system.FileWatcher, _refuse_file_events),
        _replace(abandoned_threads.raise_in_thread, World.raise_in_thread),
        _replace(containers.kill_subprocesses, lambda world, started_after: 0),
        _replace(asyncio.new_event_loop, lambda world: EventLoop()),
    )
}
_, _START_THREAD = _replace(threading.Thread.start, _start_thread)
_, _SEED = _replace(random.Random.seed, _seed)


@cache
def _names_to_replace(module: ModuleType, name_count: int) -> list[str]:
    """Return the module's names for the replaced primitives. ``name_count`` renews the result when it gains a name."""
    return [name for name, value in vars(module).items() if id(value) in _REPLACEMENTS]


@contextmanager
def simulate(seed: int, **options: Any) -> Iterator[World]:
    """Run a block as the main thread of a new world. Create apps, locks and threads inside the block."""
    world = World(seed, **options)
    own_modules = [module for name, module in list(sys.modules.items()) if name.startswith(PATCHED_PACKAGES)]
    with pytest.MonkeyPatch.context() as patch:
        for module in (*PATCHED_MODULES, *own_modules):
            namespace = vars(module)
            for name in _names_to_replace(module, len(namespace)):
                if replacement := _REPLACEMENTS.get(id(namespace.get(name))):
                    patch.setitem(namespace, name, replacement)
        patch.setattr(threading.Thread, "start", _START_THREAD)
        patch.setattr(random.Random, "seed", _SEED)
        patch.setattr(sys, "_current_frames", world.current_frames)
        patch.setitem(sys.modules, "uvloop", None)
        patch.setattr(long_task_runtime, "_threads", _StepThreads())
        patch.setattr(eager, "_idle_loops", [])
        patch.setattr(ids, "_last_ms", 0)
        World.active = world
        try:
            yield world
        finally:
            World.active = None
            for thread in world.abandon_threads():
                threading._active.pop(thread.ident, None)
