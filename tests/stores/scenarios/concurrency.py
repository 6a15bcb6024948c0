"""Guarantees that must hold for any interleaving of many threads on one store (§8, §10)."""

import threading
from collections import Counter

from taskmq._stores.base import Claim, Enqueue, Maintain, Settle, Settlement
from taskmq.errors import IdempotencyConflict
from taskmq.outcome import Ack, Retry
from taskmq.state import TaskState
from tests.stores.scenarios.claimers import run_concurrently
from tests.stores.scenarios.kit import Kit, names


def _claim(kit: Kit, worker: int, limit: int) -> list[str]:
    """Claim tasks and return their names, bypassing the kit's delivery records, which are not thread-safe."""
    reserved = kit.store.claim(Claim(queues=["q"], limit=limit, worker=f"w{worker}"))
    return [kit.name(delivery.id) for delivery in reserved.deliveries]


def claim_gives_each_task_to_one_worker(kit: Kit) -> None:
    """Under concurrent claims, each task is claimed once and none is lost (§10.1, §10.2)."""
    task_names = names("T", 240)
    kit.enqueue(*task_names)

    claimed_names: list[str] = []

    def claim(worker: int) -> None:
        for _ in task_names:
            claimed_names.extend(_claim(kit, worker, 1 + worker % 5))
            if len(claimed_names) >= len(task_names):
                return

    run_concurrently(8, claim)
    assert Counter(claimed_names) == Counter(task_names)
    assert kit.claim() == []


def enqueue_of_one_key_makes_one_task(kit: Kit) -> None:
    """Concurrent enqueues with the same idempotency key create one task (§10.7)."""
    messages = [kit.message(f"T{number}", key="k", args=[1]) for number in range(16)]
    receipts = run_concurrently(16, lambda number: kit.store.enqueue(Enqueue(messages=[messages[number]]))[0])
    assert len({receipt.id for receipt in receipts}) == 1
    assert [receipt.duplicate for receipt in receipts].count(False) == 1
    assert len(kit.claim(99)) == 1


def enqueue_of_conflicting_keys_accepts_one(kit: Kit) -> None:
    """Of concurrent enqueues with one key and different content, one succeeds and the others conflict (§7)."""
    messages = [kit.message(f"T{number}", key="k", args=[number]) for number in range(8)]

    def enqueue(number: int) -> str | None:
        try:
            return kit.store.enqueue(Enqueue(messages=[messages[number]]))[0].id
        except IdempotencyConflict:
            return None

    accepted = [task_id for task_id in run_concurrently(8, enqueue) if task_id is not None]
    assert [kit.id(name) for name in kit.claim(99)] == accepted
    assert len(accepted) == 1


def enqueue_from_many_threads_loses_nothing(kit: Kit) -> None:
    """Batches enqueued concurrently are all stored, and each keeps its order (§10.1, §4)."""
    batches = [[kit.message(f"{number} {item}") for item in range(20)] for number in range(8)]
    run_concurrently(8, lambda number: kit.store.enqueue(Enqueue(messages=batches[number])))
    claimed = kit.claim(200)
    assert len(claimed) == 160
    for number in range(8):
        positions = [int(name.split()[1]) for name in claimed if name.startswith(f"{number} ")]
        assert positions == list(range(20))


def settle_from_two_threads_is_accepted_once(kit: Kit) -> None:
    """If one delivery is settled concurrently, exactly one outcome is accepted (§10.2)."""
    for round_number in range(10):
        name = f"T{round_number}"
        kit.enqueue(name)
        kit.claim()
        item = Settlement(kit.delivery(name), Ack())
        answers = run_concurrently(4, lambda _, item=item: kit.store.settle(Settle(items=[item]))[0])  # type: ignore[misc]
        assert answers.count(True) == 1
        assert kit.state(name) is TaskState.SUCCEEDED


def ordered_partitions_stay_ordered_under_load(kit: Kit) -> None:
    """With eight workers that retry and batch, each partition's tasks succeed singly, in enqueue order (§10.3)."""
    codes = [f"!p{number}" for number in range(6)]
    for code in codes:
        kit.enqueue(*names(f"{code} ", 12), partition=code, max_attempts=9)
    log: list[str] = []
    holders: dict[str, int] = {}
    lock = threading.Lock()

    def work(worker: int) -> None:
        for step in range(2000):
            deliveries = kit.store.claim(Claim(queues=["q"], limit=1 + worker % 4, worker=f"w{worker}")).deliveries
            if not deliveries and all(kit.store.stats(["q"])[0].__getattribute__(f) == 0 for f in ("ready", "running")):
                return
            runs: dict[str, list[Settlement]] = {}
            for position, delivery in enumerate(deliveries):
                fails = (step + position + worker) % 7 == 6 and delivery.attempt < 4
                runs.setdefault(delivery.partition or "", []).append(Settlement(delivery, Retry(0) if fails else Ack()))
            with lock:
                for code in runs:
                    assert holders.setdefault(code, worker) == worker, f"two workers hold {code}"
            for code, items in runs.items():
                for item in items:
                    with lock:
                        if isinstance(item.outcome, Retry) or item is items[-1]:
                            holders.pop(code)
                        if isinstance(item.outcome, Ack):
                            log.append(kit.name(item.delivery.id))
                    assert kit.store.settle(Settle(items=[item])) == [True]
                    if isinstance(item.outcome, Retry):
                        break

    run_concurrently(8, work)
    for code in codes:
        assert [name for name in log if name.startswith(f"{code} ")] == names(f"{code} ", 12)


def maintain_from_many_threads_counts_each_loss_once(kit: Kit) -> None:
    """Concurrent maintenance reaps an expired lease once and charges one attempt for it (base.py, §2)."""
    kit.enqueue(*names("T", 20), max_attempts=9)
    kit.claim_one_by_one(20)
    kit.advance(31)
    done = run_concurrently(8, lambda _: kit.store.maintain(Maintain()).reaped)
    assert sum(done) == 20
    assert [kit.info(name).attempt for name in names("T", 20)] == [1] * 20


def lock_is_taken_by_one_of_many(kit: Kit) -> None:
    """When many owners request a named lease concurrently, exactly one acquires it (base.py)."""
    assert sum(run_concurrently(16, lambda number: kit.store.lock("leader", f"o{number}", 10_000_000))) == 1


def changes_of_two_settings_at_once_both_stand(kit: Kit) -> None:
    """Concurrent changes to different settings do not overwrite each other (base.py, change_queue)."""
    settings = [("weight", 1), ("max_running", 1), ("max_queued", 1)]

    def change(number: int) -> None:
        kit.store.change_queue("q", dict([settings[number]]))

    for value in range(2, 12):
        settings = [(name, value) for name, _ in settings]
        run_concurrently(len(settings), change)
        config = kit.stats("q").config
        assert [(name, getattr(config, name)) for name, _ in settings] == settings
