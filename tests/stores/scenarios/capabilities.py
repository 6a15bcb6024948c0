"""Claims that declare the (handler, version) pairs they can run and whether they support limit keys (§8).

A task is *hidden* from a claim that cannot run it.
"""

from collections.abc import Callable

from taskmq._model.queue import Limit
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq.outcome import Ack
from taskmq.state import TaskState
from tests.stores.scenarios.kit import Kit, names

G = [("g", "")]
H = [("h", "")]
BOTH = [("g", ""), ("h", "")]


def claims_take_only_the_handlers_they_name(kit: Kit) -> None:
    """A claim that lists handlers gets only their tasks; other tasks stay unchanged (§8)."""
    kit.enqueue("g1", "g2", handler="g")
    kit.enqueue("h1", "h2", handler="h")
    assert kit.claim(9, handlers=H) == ["h1", "h2"]
    assert (kit.state("g1"), kit.info("g1").epoch) == (TaskState.QUEUED, 0)
    assert kit.claim(9, handlers=G) == ["g1", "g2"]


def claims_that_name_nothing_take_what_comes(kit: Kit) -> None:
    """Without capabilities a claim takes every handler and version, in order (§8)."""
    kit.enqueue("A", handler="g")
    kit.enqueue("B", handler="h", version="2")
    kit.enqueue("C", handler="i", limit=Limit("k", 1))
    assert kit.claim(9) == ["A", "B", "C"]


def claims_that_can_run_nothing_get_nothing(kit: Kit) -> None:
    """A claim that lists no handlers, or only handlers without tasks, is empty and does not report ``more`` (§8)."""
    kit.enqueue("A", handler="g")
    for handlers in ([], [("never seen", "")], [("G", "")]):
        claimed = kit.request_claim(9, handlers=handlers)
        assert (claimed.deliveries, claimed.more) == ([], False)
    assert kit.claim(9) == ["A"]


def claims_compare_versions_exactly(kit: Kit) -> None:
    """Versions must match exactly; a different or missing version does not match (§8)."""
    for version in ("", "1", "2"):
        kit.enqueue(f"v{version}", handler="h", version=version)
    assert kit.claim(9, handlers=[("h", "2")]) == ["v2"]
    assert kit.claim(9, handlers=[("h", "3")]) == []
    assert kit.claim(9, handlers=H) == ["v"]
    assert kit.claim(9, handlers=[("h", "2"), ("h", "1")]) == ["v1"]


def claims_without_keys_take_no_task_with_a_limit(kit: Kit) -> None:
    """Only a claim that supports keys gets tasks that have a limit (§8)."""
    kit.enqueue("A", limit=Limit("k", 5), priority=9)
    kit.enqueue("B")
    assert kit.claim(9, keys=False) == ["B"]
    assert kit.limit("k") == (0, 0)
    assert kit.claim(9, keys=True) == ["A"]


def claims_without_keys_park_nobody(kit: Kit) -> None:
    """A claim without key support does not park tasks whose key is full (§8)."""
    kit.enqueue("A", "B", limit=Limit("k", 1))
    assert kit.claim() == ["A"]
    assert kit.claim(9, keys=False) == []
    assert kit.limit("k") == (1, 0)


def claims_keep_the_order_over_handlers(kit: Kit) -> None:
    """A claim that can run several handlers gets their tasks in queue order, not grouped by handler (§8, §4)."""
    for number in range(12):
        kit.enqueue(f"{number}", handler="ghi"[number % 3], priority=number % 2)
    expected_names = [str(n) for odd in (1, 0) for n in range(12) if n % 2 == odd and n % 3 != 2]
    assert kit.claim(12, handlers=BOTH) == expected_names
    kit.store.flush()
    kit.configure(order="aging")
    for number in range(6):
        kit.enqueue(f"{number}", handler="ghi"[number % 3])
        kit.advance(1)
    assert kit.claim(9, handlers=BOTH) == ["0", "1", "3", "4"]


def claims_find_the_first_they_can_run_behind_many(kit: Kit) -> None:
    """A claim finds a runnable task behind any number of unpartitioned tasks of another handler (§8)."""
    kit.enqueue(*names("g", 700), handler="g", priority=5)
    kit.enqueue("h", handler="h")
    claimed = kit.request_claim(1, handlers=H)
    assert [kit.name(delivery.id) for delivery in claimed.deliveries] == ["h"]


def claims_find_the_first_partition_they_can_run_behind_many(kit: Kit) -> None:
    """A claim finds the first runnable partition behind any number of hidden ones (§8)."""
    for number in range(60):
        kit.enqueue(f"g{number}", handler="g", partition=f"p{number}", priority=5)
    kit.enqueue("h", handler="h", partition="last")
    assert kit.claim(1, handlers=H) == ["h"]


def claims_do_not_see_a_partition_whose_head_they_cannot_run(kit: Kit) -> None:
    """A head that a claim cannot run hides its whole partition from it, ordered or parallel (§8)."""
    for code in ("!x", "x"):
        kit.enqueue(f"{code} g", handler="g", partition=code)
        kit.enqueue(f"{code} h", handler="h", partition=code)
        assert kit.claim(9, handlers=H) == []
        assert kit.claim(1, handlers=G) == [f"{code} g"]
        kit.ack(f"{code} g")
        assert kit.claim(9, handlers=H) == [f"{code} h"]


def claims_see_a_parallel_partition_up_to_what_they_cannot_run(kit: Kit) -> None:
    """A claim gets a parallel partition's tasks up to the first one that it cannot run (§8)."""
    kit.enqueue("h1", "h2", handler="h", partition="x")
    kit.enqueue("g", handler="g", partition="x")
    kit.enqueue("h3", handler="h", partition="x")
    assert kit.claim(9, handlers=H) == ["h1", "h2"]
    assert kit.claim(9, handlers=H) == []
    assert kit.claim(9, handlers=BOTH) == ["g", "h3"]


def claims_end_a_run_at_what_they_cannot_run(kit: Kit) -> None:
    """A run includes only followers that the claim can run (§8, §6)."""
    kit.enqueue("h1", "h2", handler="h", partition="!x")
    kit.enqueue("g", handler="g", partition="!x")
    kit.enqueue("h3", handler="h", partition="!x")
    assert kit.claim(9, handlers=H) == ["h1", "h2"]
    kit.ack("h1", "h2")
    assert kit.claim(9, handlers=BOTH) == ["g", "h3"]


def claims_without_keys_end_a_run_at_a_limit(kit: Kit) -> None:
    """A follower with a limit ends the run of a claim that does not support keys (§8, §6)."""
    kit.enqueue("A", "B", partition="!x")
    kit.enqueue("C", partition="!x", limit=Limit("k", 1))
    assert kit.claim(9, keys=False) == ["A", "B"]


def hidden_tasks_block_nobody(kit: Kit) -> None:
    """Hidden tasks do not block unpartitioned tasks, other partitions or other queues (§8)."""
    kit.enqueue("g1", handler="g", priority=9)
    kit.enqueue("g2", handler="g", priority=9, partition="!x")
    kit.enqueue("g3", handler="g", priority=9, partition="x")
    kit.enqueue("h1", handler="h")
    kit.enqueue("h2", handler="h", partition="!y")
    kit.enqueue("h3", handler="h", partition="y")
    kit.enqueue("h4", handler="h", queue="other")
    assert sorted(kit.claim(9, "q", "other", handlers=H)) == ["h1", "h2", "h3", "h4"]


def hidden_tasks_cost_no_turn_between_queues(kit: Kit) -> None:
    """A queue whose tasks are hidden is skipped without losing a turn (§8, §5)."""
    kit.enqueue(*names("a", 3), queue="a", handler="g")
    kit.enqueue(*names("b", 3), queue="b", handler="h")
    assert kit.claim(2, "a", "b", handlers=H) == ["b1", "b2"]
    assert (kit.stats("a").served, kit.stats("b").served) == (0, 2)
    assert kit.claim(4, "a", "b", handlers=BOTH) == ["a1", "a2", "a3", "b3"]


def hidden_tasks_cost_no_turn_between_partitions(kit: Kit) -> None:
    """A partition that was hidden is next for a claim that can run it, and gets no catch-up turns (§8)."""
    kit.enqueue(*names("x", 3), handler="g", partition="x")
    kit.enqueue(*names("y", 6), handler="h", partition="y")
    assert kit.claim(2, handlers=H) == ["y1", "y2"]
    expected = ["x1", "y3", "x2", "y4"] if kit.store.facts.fairness else ["x1", "x2", "y3", "x3"]
    assert kit.claim(4, handlers=BOTH) == expected


def hidden_tasks_make_no_band(kit: Kit) -> None:
    """A queue competes with other queues using the first task that the claim can run (§8, §5)."""
    kit.enqueue("a g", queue="a", handler="g", priority=9)
    kit.enqueue("a h", queue="a", handler="h", priority=1)
    kit.enqueue("b h", queue="b", handler="h", priority=5)
    assert kit.claim(9, "a", "b", handlers=H) == ["b h", "a h"]


def hidden_heads_of_partitions_make_no_band(kit: Kit) -> None:
    """The head of a hidden partition does not raise its queue's priority level (§8, §5)."""
    kit.enqueue("a g", queue="a", handler="g", priority=9, partition="!x")
    kit.enqueue("a h", queue="a", handler="h", priority=1, partition="!y")
    kit.enqueue("b h", queue="b", handler="h", priority=5)
    assert kit.claim(9, "a", "b", handlers=H) == ["b h", "a h"]


def hidden_tasks_take_no_token(kit: Kit) -> None:
    """Hidden tasks use none of the queue's rate tokens or running slots (§8)."""
    kit.configure(rate="2/h", max_running=2)
    kit.enqueue(*names("g", 3), handler="g", priority=9)
    kit.enqueue(*names("h", 3), handler="h")
    assert kit.claim(9, handlers=H) == ["h1", "h2"]


def hidden_tasks_keep_their_place(kit: Kit) -> None:
    """A task hidden from many claims keeps its position for the first claim that can run it (§8, §4)."""
    kit.enqueue("A", handler="g")
    kit.enqueue("B", handler="h")
    kit.enqueue("C", handler="g")
    for _ in range(3):
        assert kit.claim(9, handlers=[("i", "")]) == []
    kit.enqueue("D", handler="h")
    assert kit.claim(9) == ["A", "B", "C", "D"]


def hidden_is_a_matter_of_each_claim(kit: Kit) -> None:
    """Workers with different handlers are scheduled independently, and a batch matches n single claims (§8)."""
    for number in range(6):
        kit.enqueue(f"g{number}", handler="g", partition=f"p{number % 2}")
        kit.enqueue(f"h{number}", handler="h", partition=f"r{number % 2}")
    first = kit.claim(3, handlers=G)
    second = kit.claim_one_by_one(6, handlers=H)
    assert first == ["g0", "g1", "g2"]
    assert second == [f"h{number}" for number in range(6)]
    assert kit.claim(9, handlers=G) == ["g3", "g4", "g5"]


def hidden_tasks_come_back_hidden(kit: Kit) -> None:
    """After a retry, yield or lease expiry, a task is still hidden from claims that cannot run it (§8)."""
    kit.enqueue("A", handler="g", max_attempts=9)
    ways: list[Callable[[], object]] = [*(lambda: kit.retry("A"), lambda: kit.hand_back("A"), kit.lose_leases)]
    for back in ways:
        assert kit.claim(9, handlers=H) == []
        assert kit.claim(9, handlers=G) == ["A"]
        back()
    assert kit.claim(9, handlers=H) == []
    assert kit.claim(9, handlers=G) == ["A"]


def settle_and_claim_names_capabilities_too(kit: Kit) -> None:
    """The claim in a combined settle-and-reserve call gets only tasks that it can run (§8; base.py)."""
    kit.enqueue("A", "B", handler="g")
    kit.enqueue("C", handler="h")
    kit.claim(1, handlers=G)
    settle = Settle(items=[Settlement(kit.delivery("A"), Ack())])
    results, claimed = kit.store.settle_and_claim(settle, Claim(queues=["q"], limit=9, worker="w", handlers=H))
    assert results == [True]
    assert [kit.name(delivery.id) for delivery in claimed.deliveries] == ["C"]
