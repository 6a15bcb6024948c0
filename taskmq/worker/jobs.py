"""What a worker has in its hands: jobs. Plain values; who may touch which is said in ``local_queue.py``."""

from __future__ import annotations

from collections.abc import Iterable
from math import floor
from typing import Protocol

import msgspec

from taskmq.message import Delivery
from taskmq.outcome import Outcome, Yield
from taskmq.transport.base import Settlement

NEVER = float("-inf")
"""A ``usable_until`` that has always passed: the job must not be started any more."""


FOREVER = float("inf")


class Wakeable(Protocol):
    """Whoever waits for a job or for an answer: a lock that a thread blocks on, or a pool's way to be called."""

    def release(self) -> None:
        """Let it go on. From any thread, once for each time it waits."""
        ...


class Job(msgspec.Struct, eq=False, gc=False):
    """One delivery from its reserve to its settle. All times but ``at`` are ``time.monotonic``.

    ``band``          the priority deque it belongs to; an aging queue's are all of band 0 and keep claim order
    ``at``            the store's clock at the claim, in microseconds
    ``claimed``       when the store's answer arrived: the hold clock
    ``usable_until``  it must not be started from here on: lease over, or the task's ``expires`` passed
    ``start_by``      the part of ``usable_until`` that no heartbeat can move
    ``started`` and ``ended``  of the handler; 0.0 while not yet
    ``cleared``       may be started although it is its last attempt: the store knows
    ``gate``          who waits until it is cleared
    ``told``          when its progress was last sent to the store
    ``lost``          the store said so: somebody else may have the task
    ``given_up``      it still ran after that, and has been given back: its late result is dropped
    ``unsure``        its settle was sent once without an answer
    """

    delivery: Delivery
    band: int
    at: int
    claimed: float
    usable_until: float
    start_by: float
    cleared: bool
    started: float = 0.0
    ended: float = 0.0
    outcome: Outcome | None = None
    gate: Wakeable | None = None
    told: float = 0.0
    lost: bool = False
    given_up: bool = False
    unsure: bool = False

    def startable(self, now: float) -> bool:
        """Whether its handler may still be started."""
        return now < self.usable_until

    def refuse(self) -> None:
        """It must not be started any more; whoever takes it hands it back."""
        self.usable_until = self.start_by = NEVER


def jobs_of(deliveries: Iterable[Delivery], sent: float, received: float) -> list[Job]:
    """Fresh deliveries as jobs; ``sent`` and ``received`` enclose the reserve that brought them.

    The lease counts from ``sent``, which is never later than the store's own moment of claiming. The store's clock
    at the claim is in the lease, as long as nobody has renewed it, so the time left to start needs no clock of ours.
    """
    jobs = []
    lease = until = None
    for delivery in deliveries:
        if delivery.lease_until != until or delivery.lease != lease:
            lease, until = delivery.lease, delivery.lease_until
            at, usable_until = until - lease, sent + lease / 1e6
        band = 0 if delivery.aging else delivery.priority
        job = Job(delivery, band, at, received, usable_until, FOREVER, delivery.attempt < delivery.max_attempts)
        if delivery.expires_at is not None:
            job.start_by = sent + (delivery.expires_at - at) / 1e6
            job.usable_until = min(usable_until, job.start_by)
        jobs.append(job)
    return jobs


def settlements(jobs: Iterable[Job], now: float) -> list[Settlement]:
    """What the store is told of ended jobs. A start is told as an age: the store's clock is not ours."""
    return [
        Settlement(job.delivery, job.outcome or Yield(), floor((now - job.started) * 1e6) if job.started else None)
        for job in jobs
    ]


__all__ = ["NEVER", "Job", "Wakeable", "jobs_of", "settlements"]
