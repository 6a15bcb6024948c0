"""Limits stay exact with 50 concurrent claimers, in eight processes if the store is shared (§8, §10.6).

Each limit is checked in two ways. When every claimer claims once and none settles, exactly the permitted number of
tasks is claimed. When all of them claim and settle repeatedly, the number of tasks in flight never exceeds the limit,
and no task is lost.
"""

import multiprocessing
import time

from taskmq._model.message import Message
from taskmq._model.queue import Limit, Rate
from taskmq._stores.base import Claim, Enqueue, Store
from taskmq._stores.sql.store import SqlStore
from taskmq._utils import system
from taskmq.errors import QueueFull
from tests.stores.scenarios.claimers import (
    CLAIMERS,
    Hold,
    Work,
    claim_and_settle,
    each_once,
    peak_concurrency,
    run_claimers,
)
from tests.stores.scenarios.kit import Kit, names


def _claim_once(*queues: str) -> Work[list[str]]:
    def work(store: Store, number: int) -> list[str]:
        reserved = store.claim(Claim(queues=queues or ("q",), limit=1, worker=f"w{number}"))
        return [delivery.id for delivery in reserved.deliveries]

    return work


def _exactly(kit: Kit, count: int, *queues: str) -> list[str]:
    """Have 50 claimers each try to claim one task. Assert that exactly ``count`` succeed, and return the names."""
    claimed = [task_id for claimed_ids in run_claimers(kit, _claim_once(*queues)) for task_id in claimed_ids]
    assert len(claimed) == len(set(claimed)) == count
    return [kit.name(task_id) for task_id in claimed]


def _all_done(kit: Kit, holds: list[list[Hold]], limit: int, *queues: str, enqueued: int) -> None:
    """Assert that at most ``limit`` tasks were in flight concurrently, and that the remaining tasks each run once."""
    flat = [hold for claimer_holds in holds for hold in claimer_holds]
    done = {kit.name(task_id) for task_id in each_once(flat)}
    assert 0 < peak_concurrency(flat) <= limit
    remaining = kit.work_off(*queues, n=9)
    assert len(done) + len(remaining) == enqueued
    assert not done & set(remaining)


def crowd_keeps_max_running(kit: Kit) -> None:
    """With a queue's max_running=N, exactly N of 50 claimers get a task, and no more ever run (§8, §10.6)."""
    kit.configure("once", max_running=7)
    kit.enqueue(*names("once", 60), queue="once")
    _exactly(kit, 7, "once")
    kit.configure(max_running=5)
    kit.enqueue(*names("T", 150))
    _all_done(kit, run_claimers(kit, claim_and_settle("q")), 5, "q", enqueued=150)
    assert (kit.stats().running, kit.stats("once").running) == (0, 7)


def crowd_keeps_limits(kit: Kit) -> None:
    """With a key limit of N over two queues, exactly N of 50 claimers get a task, no more ever run (§8, §10.6)."""
    for queue in ("a", "b"):
        kit.enqueue(*names(f"once {queue}", 30), queue=queue, limit=Limit("once", 7))
    _exactly(kit, 7, "a", "b")
    assert kit.limit("once")[0] == 7
    for queue in ("c", "d"):
        kit.enqueue(*names(queue, 60), queue=queue, limit=Limit("k", 4))
    holds = run_claimers(kit, claim_and_settle("c", "d"))
    _all_done(kit, holds, 4, "c", "d", enqueued=120)
    assert kit.limit("k") == (0, 0)


def crowd_keeps_each_task_s_own_limit(kit: Kit) -> None:
    """Under concurrent claims, a task starts only while fewer tasks of its key run than its own limit (§8, §10.6)."""
    kit.enqueue(*names("one", 60), limit=Limit("k", 1))
    kit.enqueue(*names("three", 60), limit=Limit("k", 3))
    holds = run_claimers(kit, claim_and_settle("q"))
    ones = [hold for claimer_holds in holds for hold in claimer_holds if kit.name(hold.task_id).startswith("one")]
    assert peak_concurrency(ones) <= 1
    _all_done(kit, holds, 3, enqueued=120)


def crowd_keeps_a_partition_s_max_running(kit: Kit) -> None:
    """With a partition's max_running=N, exactly N of 50 claimers get a task, and no more ever run (§6, §10.6)."""
    kit.enqueue(*names("once", 60), queue="once", partition="x", most=6)
    _exactly(kit, 6, "once")
    kit.enqueue(*names("T", 120), partition="x", most=3)
    _all_done(kit, run_claimers(kit, claim_and_settle("q")), 3, enqueued=120)
    assert kit.partition("x") is None


def crowd_keeps_a_rate(kit: Kit) -> None:
    """A bucket of N tokens lets concurrent claimers start exactly N tasks, and settling returns no token (§8)."""
    kit.configure(rate=Rate(count=60, per=60.0, burst=9))
    kit.enqueue(*names("T", 90))
    holds = run_claimers(kit, claim_and_settle("q"))
    assert len(each_once([hold for claimer_holds in holds for hold in claimer_holds])) == 9
    kit.advance(4)
    _exactly(kit, 4)


def crowd_keeps_a_key_s_rate(kit: Kit) -> None:
    """A key's bucket of N tokens lets concurrent claimers start exactly N tasks with that key (§8)."""
    kit.enqueue(*names("T", 90), limit=Limit("k", rate=Rate(count=60, per=60.0, burst=9)))
    holds = run_claimers(kit, claim_and_settle("q"))
    assert len(each_once([hold for claimer_holds in holds for hold in claimer_holds])) == 9
    kit.advance(4)
    _exactly(kit, 4)


def _checks_room_without_lock(kit: Kit) -> bool:
    """Return whether calls in flight can together exceed max_queued, as on PostgreSQL and MySQL."""
    return isinstance(kit.store, SqlStore) and kit.store._engine.enqueues_unlocked


def crowd_keeps_max_queued(kit: Kit) -> None:
    """Concurrent publishers fill a queue to max_queued, which then rejects; duplicates get a receipt (§8, §7)."""
    kit.configure(max_queued=12)
    kit.enqueue("first", key="k")
    messages = [kit.message(f"T{number}") for number in range(CLAIMERS)]
    duplicates = [kit.message(f"again {number}", key="k") for number in range(CLAIMERS)]

    def work(store: Store, number: int) -> str | None:
        (receipt,) = store.enqueue(Enqueue(messages=[duplicates[number]]))
        assert receipt.duplicate
        return f"T{number}" if _try_enqueue(store, [messages[number]]) else None

    accepted = {name for name in run_claimers(kit, work) if name is not None}
    assert len(accepted) >= 11 if _checks_room_without_lock(kit) else len(accepted) == 11
    assert not _try_enqueue(kit.store, [kit.message("late")])
    assert set(kit.claim(99)) == {"first", *accepted}


def crowd_keeps_max_queued_beside_claimers(kit: Kit) -> None:
    """Concurrent enqueues and claims keep max_queued, and no batch is partly stored (§8)."""
    kit.configure(max_queued=9)
    batches = [[kit.message(f"{number} {item}") for item in range(4)] for number in range(CLAIMERS)]
    claims = claim_and_settle("q", rounds=3)
    bound = 9 + (4 * (CLAIMERS // 2 - 1) if _checks_room_without_lock(kit) else 0)

    def work(store: Store, number: int) -> tuple[int, list[str]]:
        if number % 2:
            return 0, each_once(claims(store, number))
        accepted = sum(_try_enqueue(store, batches[number + offset]) for offset in (0, 1))
        (stats,) = store.stats(["q"])
        assert stats.ready + stats.scheduled + stats.retrying <= bound
        return 4 * accepted, []

    results = run_claimers(kit, work)
    done = [kit.name(task_id) for _, ids in results for task_id in ids] + kit.work_off(n=9)
    assert len(done) == len(set(done)) == sum(count for count, _ in results)
    assert len(done) >= 8


def _try_enqueue(store: Store, messages: list[Message]) -> bool:
    try:
        store.enqueue(Enqueue(messages=messages))
    except QueueFull:
        return False
    return True


def crowd_keeps_a_pause(kit: Kit) -> None:
    """No claim that begins after a pause has returned gets a task (§8)."""
    kit.enqueue(*names("T", 400))
    paused = multiprocessing.get_context("fork" if system.FORK.available else None).Event()
    claim = claim_and_settle("q", rounds=1, depth=0)

    def work(store: Store, number: int) -> tuple[int, list[tuple[int, list[Hold]]]]:
        """Return when the pause completed (reported by one claimer), and each claim's start time and tasks."""
        claims: list[tuple[int, list[Hold]]] = []
        at = 0
        for _ in range(2 if number == 0 else 400):
            if paused.is_set():
                break
            claims.append((time.monotonic_ns(), claim(store, number)))
        if number == 0:
            store.pause_queue("q", True)
            at = time.monotonic_ns()
            paused.set()
        claims += [(time.monotonic_ns(), claim(store, number)) for _ in range(2)]
        return at, claims

    results = run_claimers(kit, work)
    answered = max(at for at, _ in results)
    claims = [timed_claim for _, claimer_claims in results for timed_claim in claimer_claims]
    claims_after_pause = [holds for began, holds in claims if began > answered]
    assert len(claims_after_pause) >= 2
    assert not any(claims_after_pause)
    each_once([hold for _, holds in claims for hold in holds])
    assert kit.claim(9) == []
    kit.store.pause_queue("q", False)
    assert len(kit.work_off(n=100)) == 400 - sum(len(holds) for _, holds in claims)


def crowd_keeps_ordered_partitions(kit: Kit) -> None:
    """With concurrent claimers, an ordered partition's tasks run one at a time, in enqueue order (§6, §10.3)."""
    codes = [f"!p{number}" for number in range(5)]
    for code in codes:
        kit.enqueue(*names(f"{code} ", 30), partition=code)
    results = run_claimers(kit, claim_and_settle("q", limit=1))
    holds = sorted((hold for claimer_holds in results for hold in claimer_holds), key=lambda hold: hold.since)
    for code in codes:
        partition_holds = [hold for hold in holds if kit.name(hold.task_id).startswith(f"{code} ")]
        assert peak_concurrency(partition_holds) <= 1
        assert [kit.name(hold.task_id) for hold in partition_holds] == names(f"{code} ", 30)[: len(partition_holds)]
    each_once(holds)


def crowd_keeps_turns_between_queues(kit: Kit) -> None:
    """With concurrent claimers, two backlogged queues at one priority differ by at most one turn (§5, §10.5)."""
    kit.configure("a", weight=3)
    kit.configure("b", weight=2)
    for queue in ("a", "b"):
        kit.enqueue(*names(queue, 200), queue=queue)
    run_claimers(kit, claim_and_settle("a", "b", rounds=2))
    served = [kit.stats("a").served / 3, kit.stats("b").served / 2]
    assert abs(served[0] - served[1]) <= 1
    assert min(served) > 0
