"""Several processes on one store, and recovery after one is killed (§10). Requires a shared store."""

import multiprocessing
from collections import Counter
from multiprocessing.connection import Connection

from taskmq._model.queue import Limit
from taskmq._stores.base import Claim, Enqueue, Settle, Settlement, Store
from taskmq.outcome import Ack
from taskmq.state import TaskState
from tests.stores.scenarios.claimers import TIMEOUT, answer, answers, children, kill_self
from tests.stores.scenarios.kit import LEASE, Kit, names, needs


@needs("shared")
def processes_share_out_the_tasks(kit: Kit) -> None:
    """Workers in three processes take each task once, and none is lost (§10.1, §10.2)."""
    task_names = names("T", 150)
    kit.enqueue(*task_names)

    def job(store: Store, pipe: Connection, number: int) -> None:
        claimed_ids: list[str] = []
        for _ in task_names:
            deliveries = store.claim(Claim(queues=["q"], limit=3, worker=f"w{number}")).deliveries
            if not deliveries:
                break
            assert all(store.settle(Settle(items=[Settlement(delivery, Ack()) for delivery in deliveries])))
            claimed_ids += [delivery.id for delivery in deliveries]
        pipe.send(claimed_ids)

    done = [kit.name(task_id) for claimed_ids in answers(kit, 3, job) for task_id in claimed_ids]
    assert Counter(done) == Counter(task_names)
    assert set(kit.states(*task_names)) == {TaskState.SUCCEEDED}


@needs("shared")
def processes_share_keys(kit: Kit) -> None:
    """Concurrent enqueues from several processes with the same idempotency key create one task (§10.7)."""
    messages = [kit.message(f"T{number}", key="k", args=[1]) for number in range(4)]

    def job(store: Store, pipe: Connection, number: int) -> None:
        (receipt,) = store.enqueue(Enqueue(messages=[messages[number]]))
        pipe.send((receipt.id, receipt.duplicate))

    results = answers(kit, 4, job)
    assert len({task_id for task_id, _ in results}) == 1
    assert sorted(duplicate for _, duplicate in results) == [False, True, True, True]


@needs("shared")
def processes_share_limits(kit: Kit) -> None:
    """max_running holds over several processes that claim concurrently (§8, §10.6)."""
    kit.configure(max_running=5)
    kit.enqueue(*names("T", 40))

    def job(store: Store, pipe: Connection, number: int) -> None:
        claimed = 0
        for _ in range(5):
            claimed += len(store.claim(Claim(queues=["q"], limit=2, worker=f"w{number}")).deliveries)
        pipe.send(claimed)

    assert sum(answers(kit, 3, job)) == 5
    assert kit.stats().running == 5


@needs("shared")
def processes_share_ordered_partitions(kit: Kit) -> None:
    """When several processes claim concurrently, only one gets an ordered partition (§6)."""
    kit.enqueue(*names("T", 9), partition="!x")

    def job(store: Store, pipe: Connection, number: int) -> None:
        reserved = store.claim(Claim(queues=["q"], limit=4, worker=f"w{number}"))
        pipe.send([delivery.id for delivery in reserved.deliveries])

    claims = [claimed_ids for claimed_ids in answers(kit, 3, job) if claimed_ids]
    assert [[kit.name(task_id) for task_id in claimed_ids] for claimed_ids in claims] == [names("T", 4)]


@needs("shared")
def processes_killed_lose_nothing(kit: Kit) -> None:
    """After a worker is killed with SIGKILL, its tasks are requeued in order when their leases expire (§10.1, §2)."""
    kit.enqueue(*names("T", 6))

    def job(store: Store, pipe: Connection, number: int) -> None:
        deliveries = store.claim(Claim(queues=["q"], limit=3, worker="doomed")).deliveries
        store.settle(Settle(items=[Settlement(deliveries[0], Ack())]))
        pipe.send(None)
        kill_self()

    answers(kit, 1, job)
    assert kit.states("T1", "T2") == [TaskState.SUCCEEDED, TaskState.RUNNING]
    assert kit.claim(9, worker="alive") == ["T4", "T5", "T6"]
    kit.ack("T4", "T5", "T6")
    kit.advance(LEASE)
    assert kit.claim(9, worker="alive") == ["T2", "T3"]


@needs("shared")
def processes_killed_free_their_slots(kit: Kit) -> None:
    """A worker killed with SIGKILL releases its slots and partitions when its leases expire (§8, §10.1)."""
    kit.configure(max_running=3)
    kit.enqueue(*names("L", 3), limit=Limit("k", 1), max_attempts=9)
    kit.enqueue(*names("P", 3), partition="p", most=1, max_attempts=9)
    kit.enqueue(*names("X", 3), partition="!x", max_attempts=9)

    def job(store: Store, pipe: Connection, number: int) -> None:
        deliveries = store.claim(Claim(queues=["q"], limit=9, worker="doomed")).deliveries
        pipe.send([delivery.id for delivery in deliveries])
        kill_self()

    (claimed_ids,) = answers(kit, 1, job)
    assert sorted(kit.name(task_id) for task_id in claimed_ids) == ["L1", "P1", "X1"]
    assert kit.claim(9, worker="alive") == []
    kit.advance(LEASE)
    assert sorted(kit.claim(9, worker="alive")) == ["L1", "P1", "X1"]
    kit.ack("L1", "P1", "X1")
    assert sorted(kit.claim(9, worker="alive")) == ["L2", "P2", "X2"]


@needs("shared")
def processes_killed_while_enqueueing_tell_the_truth(kit: Kit) -> None:
    """Once an enqueue returns, the task is stored, even if the process is killed immediately after (§10.1)."""
    messages = [kit.message(f"T{number}") for number in range(300)]

    def job(store: Store, pipe: Connection, number: int) -> None:
        for message in messages:
            store.enqueue(Enqueue(messages=[message]))
            pipe.send(message.id)

    results: list[str] = []
    with children(kit, 1, job) as (pipe,):
        results.append(answer(pipe))
        while len(results) < 50:
            results.append(answer(pipe))
        kit.store.enqueue(Enqueue(messages=[]))
        (child,) = multiprocessing.active_children()
        child.kill()
        child.join(TIMEOUT)
        try:
            while pipe.poll(0):
                results.append(pipe.recv())
        except EOFError, ConnectionError:
            pass
    stored = {kit.id(name) for name in kit.claim(300)}
    assert set(results) <= stored
    kit.enqueue("after")
    assert kit.claim(9) == ["after"]
