"""The fetch loop: the one place on the hot path that talks to the store.

One turn of the loop, ``step``::

    collect outcomes ──► mark last attempts ──► hand back what is held too long
            ▲                                              │
            │                                              ▼
          sleep ◄── put jobs on the queue ◄── ONE exchange: settle everything pending, reserve into the room left

Why one loop. Settling and reserving in one exchange halves the round trips, and batches form by themselves: while
the exchange is under way, handlers end. A thread per handler that fetches for itself needs a connection each and holds
tasks nobody else in the process can start; a second thread that only settles gained nothing (70.8k against 70.9k
tasks a second), nor did claims of half the room, so that handlers work while the store does (41k against 43k).

When it reserves. ``_hungry`` says whether another reserve may bring something. It is true at the start, after a
reserve that filled its room or stopped early, after the waiter has seen work, and when something falls due. A reserve
that brings less than its room, and says it did not stop early, has emptied the queues: then the loop arms the *waiter*,
which blocks in the store's ``wait`` on its own thread (a connection that waits cannot settle), and is hungry
again when that returns. An exchange that settles reserves as well, hungry or not: it costs nothing more.

    variable        says                                              set by           cleared by
    _hungry         another reserve may bring something               see above        a reserve that emptied the queues
    _distrust       jobs were held too long: fetch no more ahead      _hand_back       the next outcome
    _freed          outcomes since the last exchange                  _listen          an exchange
    _barren         reserves in a row that brought nothing            _received        a delivery
    _short_handed   when to wake more threads for the last batch      _accept          that moment
    _ahead          the store's clock minus ours, microseconds        each delivery

How it sleeps. Until the first outcome; but while outcomes come less than 1 ms apart, first up to 2 ms for as many as
half of what is in hand (``prefetch.wait_for_company``). Never beyond the moment when the job that is held longest
has been held too long, or something falls due.

Errors. A store that fails changes nothing here: outcomes stay pending and are sent again (a settle is idempotent by
epoch), after a growing pause of at most two seconds. An outcome whose lease was lost is logged and never sent again.
Any other exception is a fault of ours; it ends the loop and, by ``threads.py``, the worker.

``turn`` is held during each step. It matters to the solo pool only: there the loop's own thread runs the handlers, and
while one runs long, a deputy takes the turns (``pools/solo.py``).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from threading import Lock
from time import time_ns

from taskmq._utils.clock import monotonic
from taskmq.errors import OutcomeUnknown, TaskMQError
from taskmq.state import TaskInfo
from taskmq.transport.base import Extend, Renewal, Reserve, Reserved, Settle, Store
from taskmq.worker import prefetch
from taskmq.worker.auto_reset_event import AutoResetEvent
from taskmq.worker.backoff import FAILURES, Outage, Trouble
from taskmq.worker.jobs import NEVER, Job, jobs_of, settlements
from taskmq.worker.local_queue import OUT_OF_REACH, LocalQueue
from taskmq.worker.options import Options
from taskmq.worker.outcome_buffer import Settling
from taskmq.worker.progress import News
from taskmq.worker.shutdown import Shutdown
from taskmq.worker.subscription import Subscription
from taskmq.worker.waiter import Waiter

FIRST_PAUSE = 0.05
LONGEST_PAUSE = 2.0
"""Seconds between two tries while the store fails."""
EARLIEST_LOOK = 0.001
"""Seconds before looking for something that should be due already; doubled each time there is still nothing."""


class Fetch:
    """The fetch loop of one worker. ``over`` is set when it has ended."""

    def __init__(
        self,
        store: Store,
        queue: LocalQueue,
        settling: Settling,
        shutdown: Shutdown,
        waiter: Waiter,
        subscription: Subscription,
        options: Options,
        news: News,
        trouble: Trouble,
    ) -> None:
        self.over = False
        self.turn = Lock()
        self._store = store
        self._queue = queue
        self._settling = settling
        self._shutdown = shutdown
        self._waiter = waiter
        self._subscription = subscription
        self._options = options
        self._news = news
        self.on_lease: Callable[[int], None] = lambda lease: None
        """Told the shortest lease (microseconds) of each batch."""
        self._hungry = True
        self._distrust = False
        self._freed = 0
        self._due: float | None = None
        self._barren = 0
        self._short_handed: float | None = None
        self._ahead = 0  # the store's clock minus ours, microseconds, as the last delivery showed
        self._resume_at = 0.0
        self._outage = Outage("the store", FIRST_PAUSE, LONGEST_PAUSE, trouble)
        self._hopeless = False
        self._asks: deque[AutoResetEvent] = deque()
        self._drained: list[AutoResetEvent] = []

    def ask_drained(self, event: AutoResetEvent) -> None:
        """Ring ``event`` once nothing is in hand and a reserve begun after this call has found nothing."""
        self._asks.append(event)
        self._queue.wake()

    # ── one turn ──

    def step(self, ready: Callable[[], bool]) -> None:
        """One turn of the loop. ``ready``: whether the caller has a job to run and must not sleep."""
        now = monotonic()
        self._listen(now)
        if self._shutdown.asked:
            self._shutdown.step(now)
        if now >= self._resume_at:
            try:
                self._work(now)
            except FAILURES as error:
                self._stumble(error)
        if self._shutdown.asked and self._shutdown.over(monotonic(), self._hopeless):
            self.over = True
        elif not ready():
            self._sleep()

    def _listen(self, now: float) -> None:
        """Take notice of what has happened meanwhile."""
        freed = self._settling.collect()
        if freed:
            self._freed += freed
            self._distrust = False
        if self._waiter.heard() or (self._due is not None and now >= self._due):
            self._hungry = True
            self._due = None
        if self._short_handed is not None and now >= self._short_handed:
            self._queue.wake_parked()
            self._short_handed = None
        while self._asks:
            self._drained.append(self._asks.popleft())
            self._hungry = True

    def _work(self, now: float) -> None:
        if self._queue.marks:
            self._mark()
        if self._options.prefetch is None:
            self._hand_back(now)
        room = self._room(now)
        if room or self._settling.pending:
            self._exchange(room)

    # ── before the exchange ──

    def _mark(self) -> None:
        """Tell the store that these last attempts start now; from here on they are never started again."""
        marks = self._queue.marks
        jobs = [marks.popleft() for _ in range(len(marks))]
        try:
            answers = self._store.extend(Extend(items=[Renewal(job.delivery, started=True) for job in jobs]))
        except FAILURES:
            marks.extendleft(reversed(jobs))
            raise
        for job, answer in zip(jobs, answers, strict=True):
            job.lost = answer.lease_until is None
            job.cleared = not job.lost and not answer.cancel
            if not job.cleared:
                job.usable_until = NEVER
            self._queue.let_go(job)

    def _hand_back(self, now: float) -> None:
        """Give back what has been held too long, last first."""
        band = prefetch.first_overheld(self._queue.oldest(), now)
        if band is not None:
            self._distrust = True
            self._settling.give_back(self._queue.take_back(band))

    def _room(self, now: float) -> int:
        """How many to reserve now."""
        if self._shutdown.asked or not (self._hungry or self._settling.pending):
            return 0
        places = self._queue.places
        if not places:
            return 0
        cap = prefetch.most_in_hand(
            places, self._options.prefetch, self._settling.run_time, self._elapsed(now), self._distrust
        )
        return prefetch.room(cap, self._settling.in_hand, min(self._freed, places))

    def _elapsed(self, now: float) -> float | None:
        """How long the running ones have been running, on average."""
        times = [now - job.started for job in self._queue.running if job is not None]
        return sum(times) / len(times) if times else None

    # ── the exchange ──

    def _exchange(self, room: int) -> None:
        """Settle everything pending and reserve into the room, whichever there is, in one exchange."""
        jobs = self._settling.pending[:]
        if jobs and self._news:
            self._news.send_last(self._store, jobs)
        sent = monotonic()
        settle = Settle(items=settlements(jobs, sent))
        reserve = self._claim(room)
        reserved: Reserved | None = None
        if jobs and room:
            answers, reserved = self._store.settle_and_reserve(settle, reserve)
        elif room:
            answers, reserved = [], self._store.reserve(reserve)
        else:
            answers = self._store.settle(settle)
        self._outage.over()
        self._hopeless = False
        self._freed = 0
        if jobs:
            self._settling.answered(jobs, answers)
        if reserved is not None:
            self._received(reserved, room, sent)

    def _claim(self, room: int) -> Reserve:
        """A claim of so many: of all that comes, but for what this worker has met and cannot run."""
        options, left = self._options, self._settling.left
        if left.pairs:
            left.review(self._store.get if self._store.capabilities.records else _see_nothing)
        self._subscription.look(at_once=bool(self._drained))
        return Reserve(
            queues=self._subscription.queues,
            limit=room,
            worker=options.name,
            lease=options.lease,
            runs=False,
            without=left.pairs,
        )

    def _received(self, reserved: Reserved, room: int, sent: float) -> None:
        deliveries = reserved.deliveries
        if deliveries:
            self._accept(reserved, sent)
        self._hungry = reserved.more or len(deliveries) >= room
        if self._hungry:
            return
        if not self._settling.ledger:
            self._tell_drained()
        self._barren = 0 if deliveries else self._barren + 1
        self._due = self._when(reserved.next_due)
        self._waiter.arm(fruitless=not deliveries, without=self._settling.left.pairs)

    def _accept(self, reserved: Reserved, sent: float) -> None:
        """Put deliveries on the queue."""
        now = monotonic()
        deliveries = reserved.deliveries
        jobs = jobs_of(deliveries, sent, now)
        heads, early = _heads(jobs)
        self._settling.ledger.update(jobs)
        self._settling.give_back(early)
        self.on_lease(min([delivery.lease for delivery in deliveries]))
        self._ahead = deliveries[-1].lease_until - deliveries[-1].lease - time_ns() // 1000
        wake = prefetch.threads_to_wake(len(heads), self._settling.brisk)
        self._queue.put(heads, wake)
        self._short_handed = now + prefetch.COMPANY if wake < len(heads) else None

    def _when(self, next_due: int | None) -> float | None:
        """The moment to look again by ourselves; beyond a second the waiter's own timeout is earlier."""
        if next_due is None:
            return None
        seconds = (next_due - self._ahead) / 1e6 - time_ns() / 1e9
        # A clock that is wrong (ours, until a delivery has shown the difference) must not make this loop spin.
        seconds = max(seconds, EARLIEST_LOOK * 2 ** min(self._barren, 10))
        return monotonic() + seconds if seconds < 1.0 else None

    def _tell_drained(self) -> None:
        for event in self._drained:
            event.ring()
        self._drained = []

    # ── errors ──

    def _stumble(self, error: TaskMQError) -> None:
        """The store fails: keep everything, pause, try again."""
        if isinstance(error, OutcomeUnknown):
            self._settling.unanswered()
        self._hungry = True
        self._hopeless = not error.retryable
        kept = len(self._settling.pending)
        self._resume_at = monotonic() + self._outage.failed(error, f"{kept} outcomes kept")

    # ── sleep ──

    def _sleep(self) -> None:
        """Sleep until there is something to do."""
        now = monotonic()
        if now < self._resume_at:
            self._queue.sleep(OUT_OF_REACH, self._until(now, self._resume_at))
            return
        if self._queue.marks or self._asks or self._settling.pending or (self._hungry and self._room(now)):
            return
        timer = self._timer()
        need = prefetch.wait_for_company(self._settling.gap, self._settling.in_hand)
        if need is not None:
            window = self._until(now, now + prefetch.COMPANY if timer is None else min(timer, now + prefetch.COMPANY))
            # A thread without a job must not wait for company while the store may have one for it.
            if self._queue.sleep(need, window, eager=self._hungry) or self._queue.outcomes:
                return
        self._queue.sleep(1, None if timer is None else timer - monotonic())

    def _until(self, now: float, moment: float) -> float:
        if self._shutdown.asked:
            moment = min(moment, self._shutdown.next_time(now))
        return moment - now

    def _timer(self) -> float | None:
        """The next moment that does not announce itself."""
        times = [time for time in (self._due, self._short_handed) if time is not None]
        if self._options.prefetch is None:
            oldest = self._queue.oldest_held()
            if oldest is not None:
                times.append(oldest + prefetch.HOLD + 0.0005)
        if self._shutdown.asked:
            times.append(self._shutdown.next_time(monotonic()))
        return min(times, default=None)


def _see_nothing(task_ids: Sequence[str]) -> list[TaskInfo | None]:
    """What a store shows that has no records."""
    return [None] * len(task_ids)


def _heads(jobs: list[Job]) -> tuple[list[Job], list[Job]]:
    """What may start, and what came too early, last first: followers, from a store that does not know ``runs``."""
    early: dict[Job, None] = {}
    flows: set[tuple[str, str]] = set()
    for job in jobs:
        if job.delivery.partition is not None and job.delivery.ordered:
            flow = job.delivery.queue, job.delivery.partition
            if flow in flows:
                early[job] = None
            flows.add(flow)
    return [job for job in jobs if job not in early] if early else jobs, list(reversed(early))


__all__ = ["Fetch"]
