"""Pending endings: the write that ends a task records the work that must follow (model.md §2, §14)."""

from typing import Any

from msgspec.structs import replace

from taskmq._jobs.endings.retention import delete_retired_records
from taskmq._model import envelope
from taskmq._model.ids import new_id
from taskmq._rules.checkpoints import HAS_CHILDREN, OUTCOMES, POST, SEPARATOR, topic_key
from taskmq._stores.base import Settle, Settlement, Store
from taskmq._stores.common.aborted import TAG
from taskmq._stores.values.endings import DEATH_LEASE, ORDER_LEASE, PendingEnding, Post, order_entry_of
from taskmq._utils.clock import SECOND
from taskmq.outcome import Dead, Outcome, Suspend
from taskmq.state import TaskState
from tests.stores.scenarios.kit import Kit, needs, us

MONTH = 30 * 86_400
FAILURE = Dead("failed", "E: gone")


def _store(kit: Kit) -> Store:
    return kit.store


def _enqueue_with(kit: Kit, name: str, fields: dict[str, Any], **options: Any) -> None:
    message = kit.message(name, **options)
    kit.enqueue_all([replace(message, body=envelope.encode(replace(envelope.decode(message.body), **fields)))])


def _spawn(kit: Kit, name: str, **options: Any) -> None:
    _enqueue_with(kit, name, {"parent": new_id()}, **options)


def _pending_names(kit: Kit) -> list[str]:
    return sorted(kit.name(ending.task_id) for ending in _store(kit).pending_links(100))


def _settle_with_hook(kit: Kit, name: str, outcome: Outcome = FAILURE) -> PendingEnding:
    """Settle as a worker with a ``dead`` hook does, and return the entry that a failure would have."""
    kit.store.settle(Settle(items=[Settlement(kit.delivery(name), outcome, reports_death=True)]))
    return PendingEnding.death_of(kit.delivery(name))


def _claim_deaths(kit: Kit, queue: str = "q") -> list[PendingEnding]:
    return [ending for ending, _ in _store(kit).claim_deaths([queue], 100)]


# ── links ──


def links_are_recorded_for_every_ending_of_a_child(kit: Kit) -> None:
    """A child has a pending ending and keeps its record, however it ends and whatever its retention (§14)."""
    for name in ("succeeded", "failed", "lost"):
        _spawn(kit, name, retention=0, max_attempts=1)
    kit.claim(3)
    kit.start("lost")
    kit.ack("succeeded", result=7)
    kit.die("failed")
    _spawn(kit, "cancelled", retention=0)
    kit.cancel("cancelled")
    _spawn(kit, "skipped", retention=0, partition="!p")
    assert kit.store.skip_head("q", "!p")
    _spawn(kit, "purged")
    assert kit.store.cancel_waiting("q") if kit.store.facts.complete else kit.cancel("purged")
    _spawn(kit, "expired", retention=0, expires=1)
    kit.lose_leases()
    kit.advance(MONTH)
    kit.maintain()
    names = ["cancelled", "expired", "failed", "lost", "purged", "skipped", "succeeded"]
    assert _pending_names(kit) == names
    assert (kit.info("succeeded").result, None in kit.states(*names)) == (7, False)
    _store(kit).finish_endings(_store(kit).pending_links(100))
    kit.maintain()
    delete_retired_records(kit.store)
    assert (_pending_names(kit), kit.states(*names), kit.stats().dead) == ([], [None] * len(names), 0)


def links_are_recorded_for_a_child_with_default_options(kit: Kit) -> None:
    """The success of a child is recorded alone and among plain tasks, and its retention counts from its end (§14)."""
    _spawn(kit, "alone")
    assert kit.work_off() == ["alone"]
    kit.enqueue("plain", args=[{"parent": new_id()}])
    _spawn(kit, "among")
    kit.work_off(n=2)
    assert _pending_names(kit) == ["alone", "among"]
    kit.advance(60)
    _store(kit).finish_endings([PendingEnding.links_of(kit.info(name)) for name in ("alone", "among")])
    assert (_pending_names(kit), kit.info("among").delete_at) == ([], kit.info("plain").delete_at)


def links_are_recorded_for_cancelled_parents_and_stopped_workflows(kit: Kit) -> None:
    """Of the tasks without a parent, only those whose children or steps must stop have a pending ending (§14)."""
    kit.enqueue("waiting parent", "running parent", "failed parent", "childless")
    kit.claim(4)
    for name in ("waiting parent", "running parent", "failed parent"):
        assert kit.store.save_checkpoints(kit.delivery(name), {HAS_CHILDREN: "{}"})
    kit.defer("waiting parent", 0)
    kit.die("failed parent")
    assert kit.cancel("running parent", "childless") == [TaskState.RUNNING] * 2
    assert _pending_names(kit) == []
    kit.die("running parent")
    kit.die("childless")
    assert kit.store.cancel_waiting("q") if kit.store.facts.complete else kit.cancel("waiting parent")
    _enqueue_with(kit, "expired root", {"returned": envelope.Returned("0" * 26)}, expires=1)
    kit.lose_leases()
    assert _pending_names(kit) == ["expired root", "running parent", "waiting parent"]


def links_of_a_retried_task_outlast_those_of_its_earlier_ending(kit: Kit) -> None:
    """Finishing the entry of an earlier ending leaves the entry and the record of a later one (§14)."""
    _spawn(kit, "child", retention=0)
    kit.claim()
    kit.die("child")
    earlier_endings = _store(kit).pending_links(100)
    assert kit.replay("child") == [True]
    kit.cancel("child")
    _store(kit).finish_endings(earlier_endings)
    kit.maintain()
    assert _store(kit).pending_links(100) == [PendingEnding.links_of(kit.info("child"))]


def declared_hook_keeps_the_aborted_tasks_of_its_queue(kit: Kit) -> None:
    """After a declaration, each aborted task of the queue is kept for the hook ``aborted``, and no other task (§2)."""
    kit.store.declare_aborted_hook(["q"], us(MONTH))
    kit.enqueue("succeeded", retention=0)
    kit.work_off()
    kit.enqueue("cancelled", retention=0)
    kit.enqueue("purged")
    kit.enqueue("elsewhere", queue="other")
    kit.store.cancel([kit.id("cancelled"), kit.id("elsewhere")])
    kit.store.cancel_waiting("q")
    kit.maintain()
    assert sorted(kit.name(task.id) for task in kit.store.aborted(["q", "other"], 10)) == ["cancelled", "purged"]


def links_keep_the_record_of_a_reported_task(kit: Kit) -> None:
    """A record is kept until both its ``aborted`` hook and its other reactions are done, in either order (§14)."""
    store = kit.store
    for name in ("hook first", "links first"):
        _spawn(kit, name, retention=0, tags=[TAG], partition="!p")
        assert kit.store.skip_head("q", "!p")
    endings = [PendingEnding.links_of(kit.info(name)) for name in ("hook first", "links first")]
    store.mark_reported([kit.id("hook first")])
    _store(kit).finish_endings(endings[1:])
    kit.maintain()
    assert [kit.name(task.id) for task in store.aborted(["q"], 10)] == ["links first"]
    assert kit.states("hook first", "links first") == [TaskState.FAILED] * 2
    store.mark_reported([kit.id("links first")])
    _store(kit).finish_endings(endings[:1])
    kit.maintain()
    delete_retired_records(store)
    assert kit.states("hook first", "links first") == [None, None]


def links_do_not_prolong_an_idempotency_key(kit: Kit) -> None:
    """With a retention of 0, the key is free when the task ends, although its record is still kept (§7)."""
    _spawn(kit, "child", retention=0, key="k")
    kit.work_off()
    assert not kit.enqueue("next", key="k")[0].duplicate
    _store(kit).finish_endings(_store(kit).pending_links(100))
    assert kit.enqueue("third", key="k")[0].id == kit.id("next")


def links_post_the_outcomes_of_many_children_together(kit: Kit) -> None:
    """Posts are appended in order, a repeated one has no effect, and the awaited one wakes its task (§14)."""
    kit.enqueue("woken", "sleeping", "failed", "done")
    kit.claim(4)
    for name in ("woken", "sleeping"):
        assert kit.settle(name, Suspend(us(MONTH), key=topic_key(OUTCOMES, 1)))
    kit.die("failed")
    kit.ack("done")
    recipients = [*map(kit.id, ("woken", "sleeping", "woken", "failed", "done")), new_id()]
    posts = [
        Post(task_id, f"{POST}{OUTCOMES}{SEPARATOR}{number:032x}", f'{{"value":{number}}}')
        for number, task_id in enumerate(recipients)
    ]
    for status in ("stored", "exists"):
        assert [sent.status for sent in _store(kit).finish_endings([], posts)] == [status] * 4 + ["finished", "missing"]
    (values,) = kit.store.load_checkpoints([kit.id("woken")])
    assert [values.get(topic_key(OUTCOMES, index)) for index in range(3)] == ['{"value":0}', '{"value":2}', None]
    assert kit.claim(4) == ["woken"]


# ── deaths ──


def death_is_recorded_only_if_the_attempt_fails_its_task(kit: Kit) -> None:
    """A lost lease, a cancel request, a passed deadline and a worker without the hook leave no pending death (§2)."""
    kit.enqueue("lost")
    kit.claim()
    kit.lose_leases()
    stale_death = _settle_with_hook(kit, "lost")
    kit.enqueue("failed", "no hook", "cancelled")
    kit.enqueue("late", deadline=1)
    kit.claim(5)
    kit.cancel("cancelled")
    kit.advance(2)
    kit.die("no hook")
    deaths = [_settle_with_hook(kit, name) for name in ("failed", "cancelled", "late", "lost")]
    unrecorded_deaths = [stale_death, PendingEnding.death_of(kit.delivery("no hook"))]
    assert _store(kit).renew_deaths([*deaths, *unrecorded_deaths]) == [True, False, False, True, False, False]


def death_is_taken_over_when_its_lease_expires(kit: Kit) -> None:
    """A pending death is claimed by one worker at a time, and keeps the record until it is finished (§2)."""
    kit.enqueue("failed", retention=0)
    kit.claim()
    death, lease = _settle_with_hook(kit, "failed"), DEATH_LEASE / SECOND
    kit.advance(lease - 1)
    assert (_claim_deaths(kit), _store(kit).renew_deaths([death])) == ([], [True])
    kit.advance(lease - 1)
    assert _claim_deaths(kit) == []
    kit.advance(2)
    kit.maintain()
    assert _claim_deaths(kit, "other") == []
    assert _store(kit).claim_deaths(["q"], 100) == [(death, kit.info("failed"))]
    assert _claim_deaths(kit) == []
    _store(kit).finish_endings([death])
    kit.advance(lease + 1)
    assert (_claim_deaths(kit), _store(kit).renew_deaths([death])) == ([], [False])
    assert (kit.state("failed"), kit.stats().dead) == (None, 0)


def death_outlives_a_retry_of_its_task(kit: Kit) -> None:
    """Each failure of a retried task has its own pending death (§2)."""
    kit.enqueue("failed")
    deaths = []
    for _ in range(2):
        kit.claim()
        deaths.append(_settle_with_hook(kit, "failed"))
        assert kit.replay("failed") == [True]
    _store(kit).finish_endings(deaths[:1])
    assert (_store(kit).renew_deaths(deaths), kit.state("failed")) == ([False, True], TaskState.QUEUED)


# ── orders that wait for children, and retention ──


def _cancel_ordered_parent(kit: Kit) -> None:
    """Cancel the task ``parent``, which has started in an order and has children. The task ``behind`` follows it."""
    kit.enqueue("parent", "behind", partition="!order")
    assert kit.claim() == ["parent"]
    assert kit.store.save_checkpoints(kit.delivery("parent"), {HAS_CHILDREN: "{}"})
    kit.defer("parent", 5)
    assert kit.cancel("parent") == [TaskState.CANCELLED]


@needs("complete")
def order_of_a_cancelled_parent_waits_until_it_is_released(kit: Kit) -> None:
    """``keep_orders`` renews the block beyond its first lease, and lifts it with a delay of 0 (§14)."""
    assert kit.store.records_endings()
    _cancel_ordered_parent(kit)
    parent = kit.info("parent")
    assert (kit.store.pending_orders(9), kit.claim()) == ([order_entry_of(parent)], [])
    kit.store.keep_orders([parent], ORDER_LEASE)
    if kit.store.is_shared:
        assert kit.store.pending_orders(9) == []
    kit.advance(ORDER_LEASE / SECOND + 1)
    assert (kit.store.pending_orders(9), kit.claim()) == ([order_entry_of(parent)], [])
    kit.store.keep_orders([parent], 0)
    kit.store.finish_endings([order_entry_of(parent)])
    assert (kit.store.pending_orders(9), kit.claim()) == ([], ["behind"])


@needs("complete")
def order_of_a_cancelled_parent_continues_if_no_process_checks_it(kit: Kit) -> None:
    """The block ends with its lease, and a late renewal does not block the order again (§14)."""
    _cancel_ordered_parent(kit)
    kit.advance(ORDER_LEASE / SECOND)
    assert kit.work_off() == ["behind"]
    kit.enqueue("later", partition="!order")
    kit.store.keep_orders([kit.info("parent")], ORDER_LEASE)
    assert kit.claim() == ["later"]


@needs("complete")
def retired_record_is_offered_until_it_is_purged(kit: Kit) -> None:
    """A parent's record outlives its retention, and its id is returned once after each check (base.py)."""
    kit.enqueue("parent", "childless", retention=10)
    kit.claim(2)
    assert kit.store.save_checkpoints(kit.delivery("parent"), {HAS_CHILDREN: "{}"})
    kit.ack("parent", "childless")
    for _ in range(2):
        assert kit.store.take_retired_ids(9) == []
        kit.advance(3601)
        kit.maintain()
        assert kit.store.take_retired_ids(9) == [kit.id("parent")]
        assert kit.states("parent", "childless") == [TaskState.SUCCEEDED, None]
    assert kit.store.purge([kit.id("parent")]) == 1
    kit.advance(3601)
    kit.maintain()
    assert kit.store.take_retired_ids(9) == []


@needs("complete")
def shortened_retention_applies_only_to_a_success(kit: Kit) -> None:
    """``shorten_retention`` never prolongs a retention, and a failure is kept as long as before (base.py)."""
    kit.enqueue("succeeded", "failed", retention=3600)
    kit.enqueue("brief", retention=1)
    kit.claim(3)
    task_names = ("succeeded", "failed", "brief")
    kit.store.shorten_retention([kit.id(name) for name in task_names], us(60))
    kit.ack("succeeded", "brief")
    kit.die("failed")
    assert [kit.info(name).delete_at for name in task_names] == [kit.now + us(seconds) for seconds in (60, 3600, 1)]
