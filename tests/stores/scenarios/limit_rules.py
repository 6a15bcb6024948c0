"""Waiting tasks follow the current numbers of their limit keys (§8, §10)."""

from collections.abc import Mapping

from taskmq._model.cost import RunCost
from taskmq._model.envelope import Envelope, encode
from taskmq._model.queue import Limit, Partition
from taskmq._stores.base import Settle, Settlement, Store
from taskmq._stores.common.limit_rules import encode_rules, label_of
from taskmq._stores.values.settings import StoredDefinitions
from taskmq.outcome import Ack, WithLimit
from tests.stores.scenarios.kit import Kit, names, needs


def _limit_store(kit: Kit) -> Store:
    return kit.store


def _define(kit: Kit, *bounds: Limit, replacements: Mapping[Limit, Limit] = {}) -> None:
    """Replace the rules, and refresh the key "k"."""
    labels = {(copy.key, label_of(copy)): label_of(limit) for copy, limit in replacements.items()}
    rules = encode_rules(labels, {limit.key: label_of(limit) for limit in bounds})
    revision = _limit_store(kit).limit_definitions().revision
    assert _limit_store(kit).define_limits(StoredDefinitions(revision + 1, "{}", rules), revision)
    _limit_store(kit).refresh_limit("k", 0)


@needs("complete")
def definitions_change_only_from_the_seen_revision(kit: Kit) -> None:
    """Of two concurrent changes, one is rejected (§8)."""
    definitions = StoredDefinitions(7, '{"é": 1}', encode_rules({}, {"k": "2"}))
    assert _limit_store(kit).define_limits(definitions, 0)
    assert not _limit_store(kit).define_limits(StoredDefinitions(8), 0)
    assert _limit_store(kit).limit_definitions() == definitions
    kit.store.flush()
    assert _limit_store(kit).limit_definitions() == StoredDefinitions()


@needs("complete")
def rule_changes_the_slots_of_parked_tasks(kit: Kit) -> None:
    """A raised number starts parked tasks immediately, and the copies apply again without the rule (§10)."""
    kit.enqueue(*names("T", 6), limit=Limit("k", 1))
    assert kit.claim(9) == ["T1"]
    _define(kit, Limit("k", 3))
    assert kit.claim(9) == ["T2", "T3"]
    _define(kit)
    kit.ack("T1", "T2")
    assert kit.claim(9) == []
    kit.ack("T3")
    assert kit.claim(9) == ["T4"]


@needs("complete")
def rule_adds_a_rate_to_each_key_with_a_prefix(kit: Kit) -> None:
    """A rule also applies in a queue that is created later, and the longest prefix comes first (§8)."""
    _define(kit, Limit("user:*", rate="2/m"), Limit("user:vip*", 3))
    for code, key in {"a": "user:1", "b": "user:vip1", "c": "other"}.items():
        kit.enqueue(*names(code, 4), limit=Limit(key, 9))
    started = kit.claim(20)
    assert sorted(started) == ["a1", "a2", "b1", "b2", "b3", *names("c", 4)]
    kit.ack(*started)
    assert kit.claim(20) == ["b4"]
    kit.ack("b4")
    kit.advance(61)
    assert kit.claim(20) == ["a3", "a4"]


@needs("complete")
def rule_replaces_only_the_copy_that_it_names(kit: Kit) -> None:
    """Tasks whose numbers differ on purpose keep them (§8)."""
    _define(kit, replacements={Limit("k", 1): Limit("k", 4)})
    kit.enqueue(*names("other", 3), limit=Limit("k", 2))
    kit.enqueue(*names("T", 3), limit=Limit("k", 1))
    assert kit.claim(9) == ["other1", "other2", "T1", "T2"]


@needs("complete")
def rule_with_a_shorter_period_ends_the_long_wait(kit: Kit) -> None:
    """Tokens that were taken under an hourly rate do not hold back a rate per second for an hour (§8)."""
    kit.enqueue(*names("T", 4), limit=Limit("k", rate="1/h"))
    assert kit.claim(9) == ["T1"]
    _define(kit, Limit("k", rate="3/s"))
    kit.advance(1.1)
    assert kit.claim(9) == ["T2", "T3", "T4"]


@needs("complete")
def task_above_a_lowered_budget_holds_up_only_its_order(kit: Kit) -> None:
    """A task that costs more than the whole budget waits until the budget is raised (§10)."""
    large, small = Limit("k", budget="100/m", cost=50), Limit("k", budget="100/m", cost=1)
    _define(kit, Limit("k", budget="10/m"))
    kit.enqueue("large", limit=large)
    kit.enqueue("ordered", partition="!order", limit=large)
    kit.enqueue("lent", partition="!other", customer=Partition("customer"), limit=large)
    kit.enqueue("behind", partition="!order", limit=small)
    kit.enqueue("small1", limit=small)
    kit.enqueue("small2", partition="customer", limit=small)
    assert sorted(kit.work_off()) == ["small1", "small2"]
    kit.advance(100)
    assert kit.work_off() == []
    _define(kit, Limit("k", budget="1000/m"))
    kit.advance(31)
    assert sorted(kit.work_off()) == ["behind", "large", "lent", "ordered"]


@needs("complete")
def empty_claim_reports_when_its_parked_tasks_continue(kit: Kit) -> None:
    """A claim that only parks tasks sets ``more`` or ``next_due``, so that no caller stops waiting for them (§8)."""
    kit.enqueue("T1", "T2", limit=Limit("k", budget="100/m", cost=60))
    assert kit.claim() == ["T1"]
    kit.ack("T1")
    kit.enqueue("other", queue="other", delay=3600)
    while (reserved := kit.request_claim(1, "q", "other")).more:
        assert not reserved.deliveries
    assert reserved.next_due is not None
    assert reserved.next_due <= kit.store.now() + 62_000_000


@needs("complete")
def returned_task_keeps_the_limit_that_it_was_given(kit: Kit) -> None:
    """``WithLimit`` consumes no attempt, and leaves the task in its position (§8)."""
    body = encode(Envelope(extra_attempts=1))
    for limit in (Limit("k", 1), Limit("k", rate="1/h"), Limit("k", budget="10/h", cost=6)):
        kit.store.flush()
        kit.enqueue("T1", "T2")
        assert all(kit.settle_all([(name, WithLimit(limit, body)) for name in kit.claim(2)]))
        assert kit.claim(2) == ["T1"]
        assert (kit.delivery("T1").attempt, kit.delivery("T1").limit_key) == (1, "k")
        assert (kit.info("T2").limit, kit.delivery("T1").body) == (limit, body)


@needs("complete")
def backlog_names_tasks_whose_messages_can_be_read(kit: Kit) -> None:
    """Workers read the next parked tasks, to compute their limits again (§8)."""
    limit = Limit("k", budget="10/h", cost=6)
    kit.enqueue("T1", "T2", "T3", limit=limit)
    assert kit.claim(3) == ["T1"]
    (info,) = kit.store.busy_limits()
    assert [backlog.next_ids for backlog in info.backlogs] == [(kit.id("T2"), kit.id("T3"))]
    messages = _limit_store(kit).waiting_messages("q", [kit.id("T1"), kit.id("T2")])
    assert [(kit.name(message.id), message.limit) for message in messages] == [("T2", limit)]


@needs("complete")
def rule_gives_its_budget_to_every_task_of_the_key(kit: Kit) -> None:
    """A task with only a cost gets the key's budget, and one without a cost waits while that is overdrawn (§8)."""
    _define(kit, Limit("k", budget="100/m"))
    kit.enqueue("T1", "T2", "T3", limit=Limit("k", cost=40))
    assert kit.claim(9) == ["T1", "T2"]
    assert kit.info("T3").limit == Limit("k", cost=40)
    kit.enqueue("plain", handler="other", limit=Limit("k", 5))
    assert kit.claim(9) == ["plain"]
    assert kit.store.settle(Settle(items=[Settlement(kit.delivery("plain"), Ack(), 0, RunCost.of(70))])) == [True]
    kit.enqueue("later", handler="other", limit=Limit("k", 5))
    assert (kit.claim(9), kit.store.limits(["k"])[0].spent) == ([], 150)
    kit.ack("T1", "T2")
    kit.advance(61)
    assert sorted(kit.work_off(n=9)) == ["T3", "later"]
