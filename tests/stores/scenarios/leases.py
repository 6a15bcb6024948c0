"""Leases: epochs, fencing, reaping, and which lost tasks consume an attempt (§2).

A lost task is *blamed* if it consumes an attempt. See poison.py for repeated lease expiry.
"""

from taskmq._stores.base import Extend, Renewal
from taskmq.outcome import Ack, Dead, Defer, Retry, Yield
from taskmq.state import TaskState
from tests.stores.scenarios.kit import LEASE, SECOND, Kit, names


def _attempts(kit: Kit, *names: str) -> list[int]:
    return [kit.info(name).attempt for name in names]


def claim_takes_a_task_again_when_its_lease_ends(kit: Kit) -> None:
    """A task can be claimed again once its lease expires, and not before, without maintenance (§2)."""
    kit.enqueue("A")
    kit.claim(worker="dead")
    kit.advance(LEASE - 1)
    assert kit.claim(worker="alive") == []
    kit.advance(1)
    assert kit.claim(worker="alive") == ["A"]
    assert kit.info("A").worker == "alive"


def maintain_takes_lost_tasks_back(kit: Kit) -> None:
    """Maintenance reaps expired leases in all queues and reports the count (base.py)."""
    kit.enqueue("A", queue="one")
    kit.enqueue("B", queue="two")
    kit.claim(2, "one", "two")
    assert kit.maintain().reaped == 0
    kit.advance(LEASE)
    assert kit.maintain().reaped == 2
    assert kit.states("A", "B") == [TaskState.QUEUED, TaskState.QUEUED]


def claim_raises_the_epoch_at_every_claim(kit: Kit) -> None:
    """The epoch grows by one at every claim of a task (§1)."""
    kit.enqueue("A", max_attempts=9)
    for epoch in (1, 2, 3, 4):
        kit.claim()
        assert kit.delivery("A").epoch == kit.info("A").epoch == epoch
        kit.lose_leases()


def settle_with_an_old_epoch_is_refused(kit: Kit) -> None:
    """A worker presumed dead cannot settle with its old epoch, whichever worker holds the task now (§1, §10.2)."""
    kit.enqueue("A", max_attempts=9)
    kit.claim(worker="slow")
    stale = kit.delivery("A")
    kit.lose_leases()
    outcomes = (Ack(b"1"), Retry(0), Defer(0), Yield(), Dead("failed"))
    assert [kit.settle(stale, outcome) for outcome in outcomes] == [False] * 5
    kit.claim(worker="new")
    before = kit.info("A")
    assert [kit.settle(stale, outcome) for outcome in outcomes] == [False] * 5
    assert kit.info("A") == before
    kit.ack("A", result=2)
    assert kit.info("A").result == 2


def settle_with_an_old_epoch_of_the_same_worker_is_refused(kit: Kit) -> None:
    """A delivery with an old epoch is rejected even if the same worker holds the task now (§1)."""
    kit.enqueue("A")
    kit.claim()
    old = kit.delivery("A")
    kit.hand_back("A")
    kit.claim()
    assert not kit.settle(old, Ack())
    assert kit.settle("A", Ack())


def extend_with_an_old_epoch_is_refused(kit: Kit) -> None:
    """An extend with an old epoch reports a lost lease and changes nothing (§1)."""
    kit.enqueue("A")
    kit.claim()
    stale = kit.delivery("A")
    kit.lose_leases()
    assert kit.renew(stale).lease_until is None
    kit.claim()
    before = kit.info("A")
    assert kit.renew(stale, started=True).lease_until is None
    assert kit.info("A") == before


def extend_of_an_ended_task_is_refused(kit: Kit) -> None:
    """The lease of a finished, purged or yielded task cannot be renewed (§1)."""
    kit.enqueue("A", "B")
    kit.enqueue("C", retention=0)
    kit.claim(3)
    kit.ack("A", "C")
    kit.hand_back("B")
    assert [kit.renew(name).lease_until for name in "ABC"] == [None, None, None]


def extend_keeps_a_task_in_its_worker_s_hands(kit: Kit) -> None:
    """Each heartbeat extends the lease to the current time plus the delivery's lease duration (base.py)."""
    kit.enqueue("A")
    kit.claim(lease=10)
    for _ in range(5):
        kit.advance(8)
        assert kit.renew("A").lease_until == kit.now + 10 * SECOND
        assert kit.claim() == []
    kit.advance(10)
    assert kit.claim() == ["A"]


def extend_answers_each_lease(kit: Kit) -> None:
    """One lost lease does not keep the others from being renewed (base.py)."""
    kit.enqueue("A", "B", "C")
    kit.claim(3)
    kit.ack("A")
    kit.advance(5)
    renewals = kit.store.extend(Extend(items=[Renewal(kit.delivery(name), False) for name in "ABC"]))
    assert [renewed.lease_until is None for renewed in renewals] == [True, False, False]


def claim_uses_the_lease_of_the_queue(kit: Kit) -> None:
    """A queue's lease duration overrides the worker's (settings.md; base.py, Claim)."""
    kit.configure("short", lease=5)
    kit.enqueue("A", queue="short")
    kit.enqueue("B", queue="long")
    kit.claim(2, "short", "long", lease=20)
    ends = [kit.delivery(name).lease_until - kit.now for name in "AB"]
    assert ends == [5 * SECOND, 20 * SECOND]
    kit.advance(5)
    assert kit.claim(2, "short", "long") == ["A"]


# ── attempts consumed by lost leases ──


def lost_batch_blames_its_first(kit: Kit) -> None:
    """The first unsettled task of a lost batch is assumed started; the rest consume no attempt (§2)."""
    kit.enqueue("A", "B", "C")
    kit.claim(3)
    kit.lose_leases()
    assert _attempts(kit, "A", "B", "C") == [1, 0, 0]


def lost_batch_blames_the_first_that_was_not_settled(kit: Kit) -> None:
    """If a worker dies after settling part of a batch, the next unsettled task consumes an attempt (§2)."""
    kit.enqueue("A", "B", "C")
    kit.claim(3)
    kit.ack("A")
    kit.lose_leases()
    assert _attempts(kit, "B", "C") == [1, 0]


def lost_batch_blames_what_heartbeats_named(kit: Kit) -> None:
    """Every lost task that a heartbeat reported as started consumes an attempt (§2)."""
    kit.enqueue("A", "B", "C", "D")
    kit.claim(4)
    kit.start("A", "C")
    kit.lose_leases()
    assert _attempts(kit, "A", "B", "C", "D") == [1, 0, 1, 0]


def lost_batches_blame_one_each(kit: Kit) -> None:
    """When a worker loses two batches, the first unsettled task of each consumes an attempt (§2)."""
    kit.enqueue("A", "B", "C", "D")
    kit.claim(2)
    kit.claim(2)
    kit.lose_leases()
    assert _attempts(kit, "A", "B", "C", "D") == [1, 0, 1, 0]


def lost_runs_blame_one_each(kit: Kit) -> None:
    """The first unsettled task of each run is assumed started, because each run has its own worker slot (§2)."""
    for code in ("!x", "!y"):
        kit.enqueue(f"{code} 1", f"{code} 2", partition=code)
    kit.claim(4)
    kit.lose_leases()
    assert _attempts(kit, "!x 1", "!x 2", "!y 1", "!y 2") == [1, 0, 1, 0]


def lost_crowd_blames_one_each(kit: Kit) -> None:
    """However many leases expire together, one task of each batch and each run is assumed started (§2)."""
    kit.enqueue(*names("A", 250))
    kit.enqueue(*names("!x", 250), partition="!x", queue="runs")
    kit.enqueue(*names("B", 40))
    for count, queue in ((250, "q"), (250, "runs"), (40, "q")):
        kit.claim(count, queue)
    kit.ack("A1", "A2")
    kit.lose_leases()
    everyone = names("A", 250)[2:] + names("!x", 250) + names("B", 40)
    assert [name for name in everyone if kit.info(name).attempt] == ["A3", "!x1", "B1"]
    assert set(kit.states(*everyone)) == {TaskState.QUEUED}


def lost_runs_blame_beside_their_batch(kit: Kit) -> None:
    """A run is considered separately from the other tasks of its batch when charging attempts (§2)."""
    kit.enqueue("A", "B")
    kit.enqueue("!x 1", "!x 2", partition="!x")
    assert sorted(kit.claim(4)) == ["!x 1", "!x 2", "A", "B"]
    kit.lose_leases()
    assert _attempts(kit, "A", "B", "!x 1", "!x 2") == [1, 0, 1, 0]


def lost_rest_of_a_living_batch_is_not_blamed(kit: Kit) -> None:
    """While a batch's first unsettled task is renewed, a later task that is lost consumes no attempt (§2)."""
    kit.enqueue("A", "B")
    kit.claim(2)
    kit.advance(LEASE - 1)
    kit.start("A")
    kit.advance(1)
    kit.maintain()
    assert kit.states("A", "B") == [TaskState.RUNNING, TaskState.QUEUED]
    assert _attempts(kit, "A", "B") == [1, 0]


def lost_attempt_is_in_the_history(kit: Kit) -> None:
    """A lost attempt is recorded with its worker; a loss that consumes no attempt is not recorded (§2)."""
    kit.enqueue("A", "B")
    kit.claim(2, worker="w7")
    kit.lose_leases()
    (attempt,) = kit.info("A").attempts
    assert (attempt.attempt, attempt.epoch, attempt.worker) == (1, 1, "w7")
    assert kit.info("B").attempts == []


def hand_back_of_a_started_neighbour_spares_it(kit: Kit) -> None:
    """A task that repeatedly kills its worker consumes no attempts of other tasks in its batch (§2)."""
    kit.enqueue("killer", "neighbour", max_attempts=5)
    for _ in range(4):
        assert kit.claim(2) == ["killer", "neighbour"]
        kit.start("killer")
        kit.lose_leases()
    assert _attempts(kit, "killer", "neighbour") == [4, 0]
