"""Concurrency limits by key: ``limit=Limit("user:7", 2)`` (§8). See parking.py for tasks that wait for a slot."""

from collections.abc import Callable

from taskmq._model.queue import Limit
from taskmq._stores.base import LimitInfo, Wait
from taskmq.state import TaskState
from tests.stores.scenarios.kit import LEASE, Kit, names, needs

ONE_SLOT = Limit("k", 1)
TWO = Limit("k", 2)


def limit_lets_n_run_at_once(kit: Kit) -> None:
    """At most two tasks with ``Limit("k", 2)`` run concurrently, across all batches and workers (§8)."""
    kit.enqueue(*names("T", 5), limit=TWO)
    assert kit.claim(1, worker="one") == ["T1"]
    assert kit.claim(9, worker="two") == ["T2"]
    assert kit.claim(9) == []
    kit.ack("T1")
    assert kit.claim(9) == ["T3"]


def limit_holds_inside_a_batch(kit: Kit) -> None:
    """One batch claims no more tasks of a key than its limit (§8)."""
    kit.enqueue(*names("T", 5), limit=TWO)
    assert kit.claim(9) == ["T1", "T2"]


def limit_counts_over_all_queues(kit: Kit) -> None:
    """A key's scope is the namespace: tasks of two queues share its slots, also within a batch (§8)."""
    for queue in ("a", "b", "c"):
        kit.enqueue(*names(queue, 2), queue=queue, limit=TWO)
    assert kit.claim(9, "a", "b", "c") == ["a1", "b1"]
    kit.ack("b1")
    assert kit.claim_after_hold(9, "c") == ["c1"]
    assert kit.claim(9, "a", "b") == []
    kit.ack("a1", "c1")
    assert sorted(kit.claim(9, "a", "b", "c")) == ["a2", "b2"]


def limit_keys_are_independent(kit: Kit) -> None:
    """A full key does not block tasks with another key or without a limit (§8)."""
    kit.enqueue("A1", "A2", limit=Limit("a", 1))
    kit.enqueue("B1", "B2", limit=Limit("b", 1))
    kit.enqueue("C1", "C2")
    assert kit.claim(9) == ["A1", "B1", "C1", "C2"]


def limit_keys_are_compared_as_bytes(kit: Kit) -> None:
    """Keys are compared as bytes, so case, trailing spaces and Unicode normalization are significant (§8, names)."""
    keys = ["k", "K", "k ", "\u00e9", "e\u0301"]
    for number, key in enumerate(keys):
        kit.enqueue(*names(f"{number}.", 2), limit=Limit(key, 1))
    assert kit.claim(99) == [f"{number}.1" for number in range(len(keys))]
    assert [info.key for info in kit.store.limits()] == sorted(keys, key=lambda key: key.encode())


def limit_n_is_each_task_s_own(kit: Kit) -> None:
    """A task starts only while fewer tasks of its key are running than its own limit (§8)."""
    kit.enqueue("one", limit=Limit("k", 1))
    kit.enqueue("three", "3", limit=Limit("k", 3))
    kit.enqueue("two", limit=Limit("k", 2))
    assert kit.claim(9) == ["one", "three", "3"]
    kit.ack("one")
    assert kit.claim(9) == []
    kit.ack("three")
    assert kit.claim(9) == ["two"]
    kit.ack("3")
    kit.enqueue("another", limit=Limit("k", 1))
    assert kit.claim(9) == []
    kit.ack("two")
    assert kit.claim(9) == ["another"]


def limit_n_lets_the_larger_pass_the_smaller(kit: Kit) -> None:
    """A later task with a higher limit can start while the first task is blocked by its limit (§8)."""
    kit.enqueue("running", limit=TWO)
    kit.claim()
    kit.enqueue("one", limit=ONE_SLOT)
    kit.enqueue("two", limit=TWO)
    assert kit.claim(9) == ["two"]
    kit.ack("two")
    assert kit.claim(9) == []
    kit.ack("running")
    assert kit.claim(9) == ["one"]


def limit_counts_what_is_claimed(kit: Kit) -> None:
    """A claimed task counts as running whether or not it has started (§8)."""
    kit.enqueue("A", "B", "C", limit=TWO)
    kit.claim(2)
    kit.start("A")
    assert kit.claim() == []
    assert kit.limit("k") == (2, 1)


def limit_is_freed_by_every_end(kit: Kit) -> None:
    """Ack, retry, defer, yield, dead-lettering, cancellation and lease expiry each free exactly one slot (§8)."""

    def cancel() -> None:
        kit.cancel("A")
        kit.retry("A")

    ends: list[Callable[[], object]] = [
        *(lambda: kit.ack("A"), lambda: kit.retry("A", delay=60), lambda: kit.defer("A", 60)),
        *(lambda: kit.die("A"), cancel),
    ]
    for number, end in enumerate(ends):
        kit.store.flush()
        kit.enqueue("A", "B", "C", limit=ONE_SLOT, max_attempts=9)
        assert kit.claim(9) == ["A"]
        assert kit.claim(9) == []
        end()
        assert kit.claim(9) == ["B"], f"with outcome {number}"
        assert kit.claim(9) == [], f"with outcome {number}"
        assert kit.limit("k") == (1, 1)


def limit_is_freed_by_lost_leases(kit: Kit) -> None:
    """A dead worker's slots are freed when its leases expire, in time for the next claim (§8, §2)."""
    kit.enqueue(*names("T", 4), limit=TWO, max_attempts=9)
    kit.claim(2)
    kit.advance(LEASE)
    assert kit.claim(9) == ["T1", "T2"]
    assert kit.limit("k") == (2, 2)
    kit.lose_leases()
    assert kit.limit("k") == (0, 2)


def limit_keeps_the_place_of_what_comes_back(kit: Kit) -> None:
    """A retried or yielded task precedes the tasks that waited for its slot (§8, §2)."""
    kit.enqueue("A", "B", "C", limit=ONE_SLOT, max_attempts=9)
    for end in (kit.retry, kit.hand_back):
        assert kit.claim(9) == ["A"]
        end("A")
    assert kit.work_off() == ["A", "B", "C"]


def limit_is_freed_task_by_task_in_a_run(kit: Kit) -> None:
    """Each task of a run holds a slot until it is settled; a follower whose key is full ends the run (§8, §6)."""
    kit.enqueue(*names("T", 4), partition="!x", limit=TWO)
    assert kit.claim(9) == ["T1", "T2"]
    assert kit.limit("k") == (2, 0)
    kit.ack("T1")
    assert kit.limit("k") == (1, 0)
    kit.ack("T2")
    assert kit.claim(9) == ["T3", "T4"]


def limit_is_freed_by_the_rest_of_a_run(kit: Kit) -> None:
    """Requeueing the rest of an interrupted run frees its slots (§8, §6)."""
    kit.enqueue(*names("T", 3), partition="!x", limit=Limit("k", 3), max_attempts=9)
    kit.enqueue("other", limit=Limit("k", 3))
    assert kit.claim(3) == ["T1", "other", "T2"]
    kit.retry("T1", delay=60)
    assert kit.limit("k") == (1, 0)


def limit_of_a_replayed_task_holds(kit: Kit) -> None:
    """A replayed dead letter has its limit again (§8, §2)."""
    _replay_into(kit, None)


def limit_of_a_task_replayed_into_another_queue_holds(kit: Kit) -> None:
    """A dead letter replayed into another queue has its limit again (§8, §2)."""
    _replay_into(kit, "other")


def _replay_into(kit: Kit, target: str | None) -> None:
    kit.enqueue("A", "B", limit=ONE_SLOT)
    kit.claim()
    kit.die("A")
    assert kit.claim(9) == ["B"]
    assert kit.replay("A", queue=target) == [True]
    assert kit.claim(9, "q", "other") == []
    assert kit.limit("k") == (1, 1)
    kit.ack("B")
    assert kit.claim(9, "q", "other") == ["A"]


def limit_of_a_delayed_task_counts_when_it_is_due(kit: Kit) -> None:
    """A delayed task holds no slot, and waits for one like any other task once it is due (§8, §4)."""
    kit.enqueue("later", limit=ONE_SLOT, delay=10)
    kit.enqueue("now", limit=ONE_SLOT)
    assert kit.claim(9, lease=60) == ["now"]
    kit.advance(10)
    assert kit.claim(9) == []
    assert kit.limit("k") == (1, 1)
    kit.ack("now")
    assert kit.claim(9) == ["later"]


def limit_orders_by_age_in_an_aging_queue(kit: Kit) -> None:
    """In an aging queue the tasks of a key come in the order of their aging keys (§8, §4)."""
    kit.configure(order="aging", aging_step=30.0)
    kit.enqueue("running", limit=ONE_SLOT)
    kit.claim(lease=3600)
    kit.enqueue("old", limit=ONE_SLOT)
    kit.advance(20)
    kit.enqueue("urgent", limit=ONE_SLOT, priority=1)
    kit.advance(60)
    kit.enqueue("late", limit=ONE_SLOT, priority=1)
    kit.ack("running")
    assert kit.work_off() == ["urgent", "old", "late"]


def limit_gives_a_batch_as_it_gives_singles(kit: Kit) -> None:
    """With limits, a batch of n returns the same tasks and ``served`` counts as n single claims (§5, §8)."""
    answers = []
    for batch in (False, True):
        kit.store.flush()
        for number in range(24):
            queue = "ab"[number % 2]
            limit = (None, ONE_SLOT, TWO, Limit("other", 2))[number % 4]
            partition = (None, "p", "r")[number % 3]
            name = f"{number}"
            kit.enqueue(name, queue=queue, limit=limit, partition=partition, priority=number % 5 % 2)
        claim = kit.claim if batch else kit.claim_one_by_one
        answers.append((claim(8, "a", "b"), kit.stats("a").served, kit.stats("b").served))
    assert answers[0] == answers[1]


def limits_show_who_runs_and_who_waits(kit: Kit) -> None:
    """``limits`` lists active or requested keys in order, with running and parked counts (base.py, LimitInfo)."""
    kit.enqueue(*names("b", 4), limit=Limit("b", 3))
    kit.enqueue(*names("a", 3), limit=Limit("a", 1))
    assert kit.store.limits() == []
    kit.claim(9)
    assert kit.store.limits() == [LimitInfo(key="a", running=1, parked=2), LimitInfo(key="b", running=3, parked=1)]
    assert [info.key for info in kit.store.limits(["b", "missing", "b"])] == ["b"]


def limits_leave_nothing_behind(kit: Kit) -> None:
    """A key is removed once it has no running or parked tasks, however they finished (base.py, limits)."""
    kit.enqueue(*names("T", 4), limit=ONE_SLOT, retention=0)
    kit.claim(9)
    kit.cancel("T3")
    kit.enqueue("late", limit=ONE_SLOT, expires=5)
    kit.advance(5)
    kit.maintain()
    assert kit.work_off() == []
    kit.ack("T1")
    assert kit.work_off() == ["T2", "T4"]
    assert kit.store.limits() == []


def limits_make_waiting_tasks_no_work(kit: Kit) -> None:
    """``wait`` does not return for tasks of a full key, and does when a slot is free (base.py, wait)."""
    kit.enqueue("A", "B", limit=ONE_SLOT)
    kit.claim(9, lease=3600)
    kit.claim(9)
    assert not kit.store.wait(Wait(queues=["q"], timeout=0.02))
    kit.ack("A")
    assert kit.store.wait(Wait(queues=["q"], timeout=0.02))
    assert kit.claim() == ["B"]


def limits_tell_when_a_lease_may_free_a_slot(kit: Kit) -> None:
    """A claim that is empty because a key is full reports when a lease on that key expires (base.py, Reserved)."""
    kit.enqueue("A", "B", limit=ONE_SLOT)
    kit.claim()
    assert kit.request_claim(9).next_due == kit.delivery("A").lease_until


@needs("shared")
def limits_are_exact_across_stores(kit: Kit) -> None:
    """The count is in the store: two processes share the slots of a key (§8)."""
    other = kit.open()
    kit.enqueue(*names("T", 6), limit=Limit("k", 3))
    assert kit.claim(2) == ["T1", "T2"]
    assert kit.claim(9, store=other) == ["T3"]
    kit.ack("T1")
    assert kit.claim(9, store=other) == ["T4"]
    assert other.limits() == kit.store.limits()


@needs("durable")
def limits_survive_a_restart(kit: Kit) -> None:
    """Running and parked tasks are preserved when the store is reopened (§8, §10.1)."""
    kit.enqueue("A", "B", "C", limit=ONE_SLOT)
    kit.claim(9)
    kit.store.close()
    kit.store = kit.open()
    assert kit.claim(9) == []
    assert kit.limit("k") == (1, 2)
    kit.ack("A")
    assert kit.work_off() == ["B", "C"]
    assert kit.states("A", "B", "C") == [TaskState.SUCCEEDED] * 3
