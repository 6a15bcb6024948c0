"""How queues stood in the last three hours, and the last seven days. Essay: who writes, and what it costs.

A store keeps texts in numbered slots (``keep_sample``). One dashboard at a time, which holds a named lease, writes how
all queues stand: every 15 seconds into a ring of three hours, every five minutes into one of seven days. Time modulo
the ring says which slot, so writes replace, and nothing is ever deleted. Where no dashboard runs, nobody writes.

All dashboards read: everything once, and then what is new. What cannot be written or read is a gap, and gaps are shown.

How many attempts ended is in the workers' rows, counted since each of them started; a sample has what was added to that
since the one before.
"""

from __future__ import annotations

import secrets
import threading
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import msgspec

from taskmq.errors import TaskMQError
from taskmq.transport.base import Store, Totals, WorkerInfo
from taskmq.web.snapshot import Shared, Snapshot
from taskmq.worker.counters import OTHERS

LEASE = 40_000_000
MOST_QUEUES = 200
"""Queues that a sample names; those with the least to say are summed up under ``OTHERS``."""


class Ring(NamedTuple):
    """Slots that are written one after the other, and over again."""

    first: int
    size: int
    every: int

    def slot(self, at: int) -> int:
        """Where a moment belongs."""
        return self.first + at // self.every % self.size

    def moments(self, after: int, until: int) -> list[int]:
        """The times whose samples may be there, the oldest first."""
        newest = until // self.every
        oldest = max(newest - self.size + 1, after // self.every + 1)
        return [number * self.every for number in range(oldest, newest + 1)]


HOURS = Ring(0, 720, 15_000_000)
WEEK = Ring(720, 2016, 300_000_000)


class Point(msgspec.Struct, array_like=True, frozen=True):
    """A queue at one moment. ``succeeded`` and ``failed``: attempts a minute until then."""

    ready: int = 0
    dead: int = 0
    succeeded: float = 0.0
    failed: float = 0.0

    def __add__(self, other: Point) -> Point:
        return Point(
            self.ready + other.ready,
            self.dead + other.dead,
            self.succeeded + other.succeeded,
            self.failed + other.failed,
        )


class Sample(msgspec.Struct, frozen=True):
    """All queues at one moment."""

    at: int
    queues: dict[str, Point]

    def total(self) -> Point:
        """Everything together."""
        return sum(self.queues.values(), Point())


def ended(before: Iterable[WorkerInfo], after: Iterable[WorkerInfo]) -> dict[str, tuple[int, int]]:
    """How many attempts of each queue succeeded and failed between two looks at the workers."""
    known = {worker.id: worker.totals for worker in before}
    counts: dict[str, tuple[int, int]] = {}
    for worker in after:
        for queue, totals in worker.totals.items():
            old = known.get(worker.id, {}).get(queue, Totals())
            succeeded, failed = counts.get(queue, (0, 0))
            counts[queue] = (
                succeeded + totals.succeeded - old.succeeded,
                failed + totals.failed + totals.dead - old.failed - old.dead,
            )
    return counts


def paces(before: Iterable[WorkerInfo], after: Iterable[WorkerInfo]) -> dict[str, float]:
    """Attempts that succeeded a minute, of each worker that has reported between two looks."""
    known = {worker.id: worker for worker in before}
    found = {}
    for worker in after:
        old = known.get(worker.id)
        if old is not None and old.started_at == worker.started_at and old.seen_at < worker.seen_at:
            done = sum(succeeded for succeeded, _ in ended([old], [worker]).values())
            found[worker.id] = done * 60e6 / (worker.seen_at - old.seen_at)
    return found


def sample(before: Snapshot | None, now: Snapshot) -> Sample:
    """What there is to keep of a snapshot."""
    minutes = 0.0 if before is None else (now.at - before.at) / 60e6
    counts = {} if before is None or minutes <= 0 else ended(before.workers, now.workers)
    points = {
        queue.name: Point(queue.ready, queue.dead, *(count / minutes for count in counts.get(queue.name, ())))
        for queue in now.queues
    }
    if OTHERS in counts:  # of workers with more queues than they count by name
        points[OTHERS] = Point(0, 0, *(count / minutes for count in counts[OTHERS]))
    if len(points) > MOST_QUEUES:
        loudest = sorted(points, key=lambda name: (points[name].ready + points[name].dead, name), reverse=True)
        rest = sum((points.pop(name) for name in loudest[MOST_QUEUES - 1 :]), Point())
        points[OTHERS] = rest
    return Sample(now.at, points)


class History:
    """The samples that a store keeps, and the thread that writes them."""

    def __init__(self, store: Store, snapshots: Shared[Snapshot]) -> None:
        self._store = store
        self._snapshots = snapshots
        self._owner = f"web-{secrets.token_hex(4)}"
        self._samples: dict[Ring, dict[int, Sample]] = {HOURS: {}, WEEK: {}}
        self._read_until = {HOURS: 0, WEEK: 0}
        self._before: Snapshot | None = None
        self.paces: Mapping[str, float] = {}
        """What each worker has done a minute between the last two samples."""
        self._alone = not {"listings", "samples_replace_one_another"}.isdisjoint(store.limitations)
        """The store keeps no samples: what is known is what this process has seen while somebody looked."""
        self._lock = threading.Lock()
        self._stop = threading.Event()
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Begin to write samples, unless this has begun already."""
        if self._alone:
            self.tick()
            return
        with self._lock:
            if self._thread is None and not self._stop.is_set():
                self._thread = threading.Thread(target=self._run, name="taskmq-web-history", daemon=True)
                self._thread.start()

    def stop(self) -> None:
        """End the thread."""
        self._stop.set()
        if self._thread is not None:
            self._thread.join(10)

    def _run(self) -> None:
        while not self._stop.is_set():
            try:
                self.tick()
            except TaskMQError:  # a gap; pages say what is wrong with the store
                pass
            self._stop.wait(HOURS.every / 1e6)

    def tick(self) -> None:
        """Write how things stand, if this is the dashboard that does."""
        snapshot = self._snapshots.get()
        before = 0 if self._before is None else self._before.at
        if snapshot is None or snapshot.at // HOURS.every <= before // HOURS.every:
            return
        kept = sample(self._before, snapshot)
        self.paces = paces(self._before.workers if self._before else (), snapshot.workers)
        self._before = snapshot
        if not self._alone and not self._store.lock("web-samples", self._owner, LEASE):
            return
        text = msgspec.json.encode(kept).decode()
        for ring in (HOURS, WEEK):
            last = max(self._samples[ring], default=0)
            if kept.at // ring.every > last // ring.every:
                with self._lock:
                    self._samples[ring][kept.at] = kept
                    self._drop_old(ring, kept.at)
                if not self._alone:
                    self._store.keep_sample(ring.slot(kept.at), text)

    def samples(self, ring: Ring) -> list[Sample]:
        """What is known, the oldest first."""
        snapshot = self._snapshots.get()
        if snapshot is None:
            return []
        with self._lock:
            self._read(ring, snapshot.at)
            self._drop_old(ring, snapshot.at)
            known = self._samples[ring]
            return [known[at] for at in sorted(known)]

    def _drop_old(self, ring: Ring, now: int) -> None:
        known = self._samples[ring]
        for at in [at for at in known if at < now - ring.size * ring.every]:
            del known[at]

    def _read(self, ring: Ring, now: int) -> None:
        """Read what others have written since the last time."""
        wanted = ring.moments(self._read_until[ring], now)
        for start in range(0, len(wanted), 1000):
            slots = [ring.slot(at) for at in wanted[start : start + 1000]]
            try:
                texts = self._store.samples(slots)
            except TaskMQError:
                return
            for text in texts:
                found = _decoded(text)
                if found is not None and self._read_until[ring] < found.at <= now:
                    self._samples[ring][found.at] = found
        if wanted:
            self._read_until[ring] = max(self._samples[ring], default=self._read_until[ring])

    def rates(self) -> Mapping[str, Point]:
        """The newest sample, for what happens in a minute."""
        newest = self.samples(HOURS)[-1:]
        return newest[0].queues if newest else {}


def _decoded(text: str | None) -> Sample | None:
    try:
        return None if text is None else msgspec.json.decode(text, type=Sample)
    except msgspec.DecodeError:  # somebody has tampered with it, or a later version wrote it
        return None


def series(samples: Sequence[Sample], queue: str | None = None) -> list[tuple[int, Point]]:
    """One queue's points, or those of all together. A sample that does not name the queue knows nothing of it."""
    if queue is None:
        return [(one.at, one.total()) for one in samples]
    return [(one.at, one.queues[queue]) for one in samples if queue in one.queues]
