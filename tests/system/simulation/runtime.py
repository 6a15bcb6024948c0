"""Threads, locks and a clock that a seed controls.

Every simulated thread is a greenlet, and one runs at a time. When all are blocked, the clock jumps to the next wake-up,
so waiting takes no real time. ``patches.py`` makes the standard library use these classes.
"""

import asyncio
import heapq
import itertools
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf
from random import Random
from types import FrameType

from greenlet import getcurrent, greenlet

EPOCH = 1_800_000_000
"""The wall clock's time at the start of a simulation, in seconds."""
WAKE_JITTER = 2e-5
"""The longest delay of a wake-up in seconds. It decides the order of threads that are woken together."""
PREEMPTION_TIMES = (0.0, 0.0, 0.0005, 0.005, 0.03)
"""The seconds for which a thread may lose the CPU."""
MAX_SWITCHES = 3_000_000

_abandoned_threads: list[SimulatedThread] = []
"""The threads that outlived their world. Collecting a greenlet would raise an exception in it and let it continue."""


class SimulationStalled(BaseException):
    """The main thread waits for something that cannot happen, or the threads spin."""


class Process:
    """A group of threads that are killed and frozen together."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.is_dead = False
        self.frozen_until = 0.0
        self.globals: dict[str, object] = {}
        """The module-level objects of which each real process has its own."""


class SimulatedThread:
    def __init__(self, coroutine: greenlet, process: Process, ident: int) -> None:
        self.greenlet = coroutine
        self.process = process
        self.ident = ident
        self.wake_count = 0
        """Identifies the current wait, so that the timeout of an earlier wait is ignored."""
        self.is_finished = False
        self.joiners = Waiters()
        self.pending_error: type[BaseException] | None = None


class World:
    """The scheduler and the clock. The thread that creates a world becomes its main thread.

    ``now`` is in seconds since the start. With ``preempt_every``, a thread also loses the CPU after that many calls of
    ``preempt`` on average.
    """

    active: World | None = None

    def __init__(self, seed: int, *, preempt_every: int = 0, time_limit: float = 100_000.0) -> None:
        self.now = 0.0
        self.switches = 0
        self.entropy = Random(f"entropy {seed}")
        """The source of ``os.urandom``."""
        self.escaped_errors: list[tuple[str, BaseException]] = []
        self.main = self.current = SimulatedThread(getcurrent(), Process("main"), threading.get_ident())
        self.atomic_depth = 0
        self._random = Random(f"schedule {seed}")
        self._preempt_every = preempt_every
        self._statements_left = preempt_every or inf
        self._time_limit = time_limit
        self._wakeups: list[tuple[float, int, SimulatedThread, int]] = []
        self._sequence = itertools.count(1)
        self._threads: dict[int, SimulatedThread] = {}
        self._stall: str | None = None
        self._scheduler = greenlet(self._schedule)

    def spawn(self, function: Callable[[], object], name: str, process: Process | None = None) -> SimulatedThread:
        """Start a thread, by default in the calling thread's process."""

        def run() -> None:
            try:
                function()
            except SystemExit:
                pass
            except BaseException as error:
                self.escaped_errors.append((name, error))
            thread.is_finished = True
            thread.joiners.wake_all()
            del self._threads[thread.ident]
            self._select_next_thread()

        thread = SimulatedThread(greenlet(run, self._scheduler), process or self.current.process, next(self._sequence))
        self._threads[thread.ident] = thread
        self.wake(thread, thread.wake_count)
        return thread

    def join(self, thread: SimulatedThread, timeout: float | None = None) -> bool:
        """Wait until a thread has finished, and return False if the timeout passes first."""
        return thread.joiners.wait_until(lambda: thread.is_finished, timeout)

    def wake(self, thread: SimulatedThread, wake_count: int, delay: float = 0.0) -> None:
        """End a thread's wait after a delay, unless that wait has ended by then."""
        time = self.now + delay + self._random.random() * WAKE_JITTER
        heapq.heappush(self._wakeups, (time, next(self._sequence), thread, wake_count))

    def sleep(self, seconds: float | None) -> None:
        """Let other threads run until the time has passed or ``wake`` is called for this wait."""
        thread = self.current
        if seconds is not None:
            self.wake(thread, thread.wake_count, max(0.0, seconds))
        if (next_thread := self._select_next_thread()) is not thread:
            # A greenlet inherits the stack depth of the one that starts it, so only the scheduler starts threads.
            _switch_to(next_thread.greenlet or self._scheduler)
        if self._stall is not None:
            stall, self._stall = self._stall, None
            raise SimulationStalled(stall)
        if thread.pending_error is not None:
            error_class, thread.pending_error = thread.pending_error, None
            raise error_class

    def raise_in_thread(self, ident: int, error_class: type[BaseException]) -> None:
        """Make a thread raise an exception instead of running any more of its code. Python ignores an ended one."""
        if (thread := self._threads.get(ident)) is not None:
            thread.pending_error = error_class
            self.wake(thread, thread.wake_count)

    @staticmethod
    def preempt() -> None:
        """Count a statement in the active world, and sometimes let other threads run."""
        if (world := World.active) is not None:
            world._statements_left -= 1.0
            if world._statements_left <= 0.0 and not world.atomic_depth:
                world._statements_left = world._random.expovariate(1 / world._preempt_every)
                world.sleep(world._random.choice(PREEMPTION_TIMES))

    def kill_current_process(self) -> None:
        """Kill the calling thread's process. The call never returns."""
        self.current.process.is_dead = True
        self.sleep(None)

    @contextmanager
    def atomic(self) -> Iterator[None]:
        """Run a block without preemption and network latency, because the block holds a lock of a real database."""
        self.atomic_depth += 1
        try:
            yield
        finally:
            self.atomic_depth -= 1

    def current_frames(self) -> dict[int, FrameType]:
        """Return the frame at which each blocked thread waits, as ``sys._current_frames`` does."""
        frames = {ident: thread.greenlet.gr_frame for ident, thread in self._threads.items()}
        return {ident: _first_foreign_frame(frame) for ident, frame in frames.items() if frame is not None}

    def abandon_threads(self) -> list[SimulatedThread]:
        """Stop all remaining threads permanently, and return them."""
        threads = list(self._threads.values())
        _abandoned_threads.extend(threads)
        for thread in threads:
            thread.is_finished = True
        return threads

    def _schedule(self) -> None:
        """Run the selected thread when it is new, or when its predecessor has ended."""
        while True:
            self.current.greenlet.switch()

    def _select_next_thread(self) -> SimulatedThread:
        while self._wakeups:
            time, _, thread, wake_count = heapq.heappop(self._wakeups)
            if wake_count != thread.wake_count or thread.is_finished or thread.process.is_dead:
                continue
            self.now = max(self.now, time)
            if thread.process.frozen_until > self.now:
                self.wake(thread, wake_count, thread.process.frozen_until - self.now)
                continue
            self.switches += 1
            if self.now > self._time_limit or self.switches % MAX_SWITCHES == 0:
                self._stall = f"the simulation still runs after {self.now:,.0f} s and {self.switches:,} switches"
                self._time_limit += 1000  # leave time to clean up
                self.wake(thread, wake_count)
                return self._resume(self.main)
            return self._resume(thread)
        self._stall = "all threads wait without a timeout"
        return self._resume(self.main)

    def _resume(self, thread: SimulatedThread) -> SimulatedThread:
        thread.wake_count += 1
        self.current = thread
        return thread


def _first_foreign_frame(frame: FrameType) -> FrameType:
    while frame.f_globals["__name__"] in (__name__, "tests.system.simulation.patches") and frame.f_back is not None:
        frame = frame.f_back
    return frame


def _switch_to(coroutine: greenlet) -> None:
    """Switch to another greenlet. asyncio keeps its running loop and task for each real thread, so both are saved."""
    loop = asyncio._get_running_loop()
    if loop is None:
        coroutine.switch()
        return
    task = asyncio.current_task(loop)
    if task is not None:
        asyncio._leave_task(loop, task)
    asyncio._set_running_loop(None)
    try:
        coroutine.switch()
    finally:
        asyncio._set_running_loop(loop)
        if task is not None:
            asyncio._enter_task(loop, task)


class Waiters:
    """The threads that wait for one condition."""

    __slots__ = ("_waits",)

    def __init__(self) -> None:
        self._waits: dict[SimulatedThread, int] = {}

    def wait_until(self, is_ready: Callable[[], bool], timeout: float | None) -> bool:
        """Block until ``is_ready()`` is true after a ``wake_all``. Return False if the timeout passes first."""
        world = World.active
        if world is None:
            return is_ready()
        deadline = inf if timeout is None else world.now + timeout
        while not is_ready():
            if world.now >= deadline:
                return False
            self._waits[world.current] = world.current.wake_count
            world.sleep(None if deadline == inf else deadline - world.now)
        return True

    def wake_all(self) -> None:
        if self._waits and World.active is not None:
            for thread, wake_count in self._waits.items():
                World.active.wake(thread, wake_count)
            self._waits.clear()


class Lock:
    """The replacement for ``threading.Lock``, from which the standard library builds events, conditions and queues."""

    __slots__ = ("__weakref__", "_is_locked", "_waiters")

    def __init__(self) -> None:
        self._is_locked = False
        self._waiters: Waiters | None = None

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if self._is_locked:
            if not blocking:
                return False
            self._waiters = self._waiters or Waiters()
            if not self._waiters.wait_until(lambda: not self._is_locked, None if timeout == -1 else timeout):
                return False
        self._is_locked = True
        return True

    def release(self) -> None:
        if not self._is_locked:
            raise RuntimeError("release unlocked lock")
        self._is_locked = False
        if self._waiters is not None:
            self._waiters.wake_all()

    def locked(self) -> bool:
        return self._is_locked

    def _at_fork_reinit(self) -> None:
        self._is_locked = False

    __enter__ = acquire

    def __exit__(self, *_: object) -> None:
        self.release()


class EventLoop(asyncio.BaseEventLoop):
    """asyncio's own loop, without sockets. It reads the patched clock, and waits on a simulated lock."""

    def __init__(self) -> None:
        super().__init__()
        self._selector = self
        self._waiters = Waiters()
        self._has_callbacks = False

    def select(self, timeout: float | None) -> None:
        if timeout == 0 and World.active is not None:
            World.active.sleep(0)  # otherwise a coroutine that polls with sleep(0) would stop the clock
        self._waiters.wait_until(lambda: self._has_callbacks, timeout)
        self._has_callbacks = False

    def _process_events(self, events: None) -> None:
        pass

    def _write_to_self(self) -> None:
        self._has_callbacks = True
        self._waiters.wake_all()
