"""A worker returns tasks that it cannot run and excludes them from its later claims (§8)."""

from collections.abc import Iterable

from taskmq._model.envelope import Envelope, encode
from taskmq._model.queue import Limit
from taskmq._stores.base import Claim, Settle, Settlement, Wait
from taskmq.outcome import Ack, Leave
from taskmq.state import TaskState
from tests.stores.scenarios.kit import Kit

G = [("g", "")]
EXCLUDED = [("h", "!")]
BODY = encode(Envelope(headers={"left": "once"}))


def _leave(kit: Kit, names: Iterable[str], version: str = "!") -> None:
    assert all(kit.settle_all([(name, Leave(version, BODY)) for name in names]))


def claims_leave_out_what_they_name(kit: Kit) -> None:
    """A claim gets all tasks except those of the (handler, version) pairs it excludes, which stay unchanged (§8)."""
    kit.enqueue("g", handler="g")
    kit.enqueue("h", handler="h")
    kit.enqueue("g2", handler="g", version="2")
    kit.enqueue("new", handler="never.seen.before")
    assert kit.claim(9, without=G) == ["h", "g2", "new"]
    assert (kit.state("g"), kit.info("g").epoch) == (TaskState.QUEUED, 0)
    assert kit.claim(9, without=G) == []
    assert kit.claim(9) == ["g"]


def claims_leave_out_what_they_can_run(kit: Kit) -> None:
    """An exclusion applies even if the claim also lists the pair as one that it can run (§8)."""
    kit.enqueue("g", handler="g")
    kit.enqueue("h", handler="h")
    kit.enqueue("i", handler="i")
    assert kit.claim(9, handlers=[("g", ""), ("h", "")], without=G) == ["h"]


def claims_without_keys_leave_out_too(kit: Kit) -> None:
    """A claim can exclude both handlers and tasks that have a limit (§8)."""
    kit.enqueue("g", handler="g")
    kit.enqueue("limited", handler="h", limit=Limit("k", 1))
    kit.enqueue("h", handler="h")
    assert kit.claim(9, keys=False, without=G) == ["h"]


def claims_do_not_see_a_partition_whose_head_they_leave_out(kit: Kit) -> None:
    """If a claim excludes a partition's head, that partition waits and the others continue (§8)."""
    kit.enqueue("g", handler="g", partition="!x")
    kit.enqueue("h", handler="h", partition="!x")
    kit.enqueue("y", handler="h", partition="!y")
    assert kit.claim(9, without=G) == ["y"]
    assert kit.claim(9) == ["g", "h"]


def claims_leave_out_in_each_queue(kit: Kit) -> None:
    """A claim's exclusions apply to all its queues, and the remaining tasks keep their order (§8, §5)."""
    for queue in ("a", "b"):
        kit.enqueue(f"{queue} g", queue=queue, handler="g", priority=9)
        kit.enqueue(f"{queue} h", queue=queue, handler="h")
    kit.enqueue("b urgent", queue="b", handler="h", priority=5)
    assert kit.claim(9, "a", "b", without=G) == ["b urgent", "a h", "b h"]


def wait_ignores_what_the_claims_leave_out(kit: Kit) -> None:
    """``wait`` ignores excluded tasks, partitioned or not, and returns for any other task (base.py)."""
    kit.enqueue("g1", handler="g")
    kit.enqueue("g2", handler="g", partition="!x")
    kit.enqueue("g3", handler="g", partition="x")
    assert not kit.store.wait(Wait(queues=["q", "other"], timeout=0.02, without=[*G, ("never seen", "")]))
    assert kit.store.wait(Wait(queues=["q"], timeout=5, without=[("never seen", "")]))
    kit.enqueue("h", handler="h", partition="!y")
    assert kit.store.wait(Wait(queues=["q"], timeout=5, without=G))
    assert kit.claim(9, without=G) == ["h"]
    assert not kit.store.wait(Wait(queues=["q"], timeout=0.02, without=G))
    kit.enqueue("i", handler="i", queue="other")
    assert kit.store.wait(Wait(queues=["q", "other"], timeout=5, without=G))


def left_tasks_go_back_to_their_place(kit: Kit) -> None:
    """A task left to other workers returns to its position immediately and consumes no attempt (§8, §2)."""
    kit.enqueue("A", "B", "C", handler="h", max_attempts=1, expires=60)
    assert kit.claim(2) == ["A", "B"]
    kit.start("A", "B")
    _leave(kit, "BA")
    assert (kit.state("A"), kit.info("A").attempt, kit.info("A").attempts) == (TaskState.QUEUED, 0, [])
    assert kit.claim(9) == ["A", "B", "C"]
    assert [kit.delivery(name).attempt for name in "ABC"] == [1, 1, 1]
    _leave(kit, "A")
    kit.advance(61)
    kit.claim(9)
    assert kit.state("A") == TaskState.EXPIRED


def left_tasks_are_of_another_version(kit: Kit) -> None:
    """A returned task gets the version and body set by its worker, and claims can exclude that version (§8)."""
    kit.enqueue("A", "B", handler="h")
    assert kit.claim(1) == ["A"]
    _leave(kit, "A")
    assert (kit.info("A").version, kit.info("A").headers) == ("!", {"left": "once"})
    assert kit.claim(9, without=EXCLUDED) == ["B"]
    assert kit.claim(9, handlers=[("h", "")]) == []
    assert kit.claim(9, handlers=EXCLUDED) == ["A"]
    assert (kit.delivery("A").version, kit.delivery("A").body) == ("!", BODY)
    assert kit.stats().by_handler == {"h": 2}
    kit.ack("A", "B")
    assert (kit.stats().by_handler, kit.info("A").version) == ({}, "!")


def left_tasks_may_get_their_old_version_again(kit: Kit) -> None:
    """A task can be returned repeatedly, each time with any version (§8)."""
    kit.enqueue("A", handler="h")
    for version in ("!", "!", "", "2", "!"):
        assert kit.claim(1) == ["A"]
        _leave(kit, "A", version)
        assert kit.claim(9, without=[("h", version)]) == []
    assert kit.claim(9) == ["A"]


def left_tasks_are_counted_once(kit: Kit) -> None:
    """A task counts as one ready task however often it is returned (§8, §10)."""
    kit.enqueue("A", handler="h")
    for version in ("!", "!", ""):
        assert kit.claim(1) == ["A"]
        _leave(kit, "A", version)
        assert kit.stats().ready == 1


def left_heads_wait_in_their_place(kit: Kit) -> None:
    """A task returned to an ordered partition keeps its position and blocks later tasks, even in its run (§8, §6)."""
    kit.enqueue("A", "B", "C", handler="h", partition="!x")
    assert kit.claim(2) == ["A", "B"]
    _leave(kit, "A")
    assert kit.claim(9, without=EXCLUDED) == []
    assert kit.claim(9) == ["A", "B", "C"]


def left_tasks_of_parallel_partitions_wait_in_their_place(kit: Kit) -> None:
    """A task returned to a parallel partition keeps its position (§8, §6)."""
    kit.enqueue("A", "B", handler="h", partition="x")
    kit.enqueue("C", handler="h", partition="y")
    assert kit.claim(1) == ["A"]
    _leave(kit, "A")
    assert kit.claim(9, without=EXCLUDED) == ["C"]
    assert kit.claim(9) == ["A", "B"]


def left_tasks_free_their_slot(kit: Kit) -> None:
    """A returned task frees its slot of the limit key and keeps its limit (§8)."""
    kit.enqueue("A", "B", handler="h", limit=Limit("k", 1))
    assert kit.claim(9) == ["A"]
    _leave(kit, "A")
    assert kit.claim(9, without=EXCLUDED) == ["B"]
    assert kit.claim(9) == []
    kit.ack("B")
    assert kit.claim(9) == ["A"]


def left_tasks_can_be_cancelled(kit: Kit) -> None:
    """Returning a task completes a pending cancellation, and a returned task can be cancelled (§8, §2)."""
    kit.enqueue("A", "B", handler="h")
    kit.claim(2)
    kit.cancel("A")
    _leave(kit, "AB")
    assert kit.states("A", "B") == [TaskState.CANCELLED, TaskState.QUEUED]
    kit.cancel("B")
    assert (kit.state("B"), kit.stats().by_handler) == (TaskState.CANCELLED, {})


def left_tasks_keep_their_key(kit: Kit) -> None:
    """Idempotency checks use the originally enqueued content, regardless of a worker's changes (§8, §7)."""
    kit.enqueue("A", handler="h", key="k")
    kit.claim(1)
    _leave(kit, "A")
    (receipt,) = kit.enqueue("again", handler="h", key="k")
    assert (receipt.id, receipt.duplicate) == (kit.id("A"), True)


def the_same_exchange_leaves_out_what_it_has_left(kit: Kit) -> None:
    """A worker can return a task and claim more in one call without getting the same task again (§8; base.py)."""
    kit.enqueue("A", "B", "C", handler="h")
    kit.claim(2)
    settle = Settle(items=[Settlement(kit.delivery("A"), Leave("!", BODY)), Settlement(kit.delivery("B"), Ack())])
    claim = Claim(queues=["q"], limit=9, worker="w", runs=False, without=EXCLUDED)
    results, claimed = kit.store.settle_and_claim(settle, claim)
    assert results == [True, True]
    assert [kit.name(delivery.id) for delivery in claimed.deliveries] == ["C"]
    assert kit.claim(9) == ["A"]


def only_who_holds_a_task_can_leave_it(kit: Kit) -> None:
    """A worker that has lost its lease cannot change the task by returning it (§8, §2)."""
    kit.enqueue("A", handler="h")
    kit.claim(1)
    stale = kit.delivery("A")
    kit.lose_leases()
    assert kit.claim(1) == ["A"]
    assert kit.settle(stale, Leave("!", BODY)) is False
    assert (kit.state("A"), kit.info("A").version) == (TaskState.RUNNING, "")
