"""The work that limits cause for claims which they do not concern."""

import uuid

import pytest

from taskmq import Limit
from taskmq._rules import key_line
from taskmq._stores.sql.operations import claim as claim
from tests.stores.factories import STORES
from tests.stores.scenarios.kit import Kit
from tests.support.many_keys import finish_tasks, park_tasks

KEY = Limit("api", 3)
SQL = ["sqlite", "postgresql", "mariadb"]


@pytest.fixture(params=["memory", "redis", *SQL])
def kit(request, tmp_path):
    (folder := tmp_path / uuid.uuid4().hex).mkdir()
    with Kit(STORES[request.param], folder) as kit:
        yield kit


def claim_all(kit):
    return [name for _ in range(30) for name in kit.claim(4)]


@pytest.mark.parametrize("priority", [0, 1])
def test_backlog_of_a_full_customer_stays_parked_and_delays_nobody(kit, priority):
    kit.enqueue("a", "b", "c", limit=KEY, priority=1)
    assert len(kit.claim(3)) == 3
    kit.enqueue(*(f"large{n}" for n in range(150)), partition="large", most=1, limit=KEY, priority=1)
    assert claim_all(kit) == []
    kit.ack("a", "b", "c")
    assert claim_all(kit) == ["large0"]
    assert kit.limit("api")[1] > 140
    kit.enqueue("small", partition="small", limit=KEY, priority=priority)
    assert claim_all(kit) == ["small"]
    kit.ack("large0")
    assert claim_all(kit) == ["large1"]


@pytest.mark.parametrize("kit", ["memory", *SQL], indirect=True)
def test_claim_serves_one_of_the_many_keys_of_a_paused_queue(kit, monkeypatch):
    finish_tasks(kit, park_tasks(kit, 30, ["a"]))
    kit.store.pause_queue("q", True)
    lines, withdraw = [], key_line.KeyLine.withdraw_queue
    monkeypatch.setattr(key_line.KeyLine, "withdraw_queue", lambda *call: lines.append(call) or withdraw(*call))
    assert (kit.claim(8), len(lines)) == ([], 1)
    kit.store.pause_queue("q", False)
    assert len(kit.work_off(n=8)) == 30


def is_limited(store):
    if store.name == "redis":
        return store._runner.command("GET", store._at_queue("q").of_queue("state", "q")).split(b",")[5] == b"1"
    return bool(store._engine.write(lambda session: session.lock_queues(["q"]))[0].limited)


@pytest.mark.parametrize("kit", ["redis", *SQL], indirect=True)
def test_queue_is_plain_again_after_its_last_task_with_a_limit(kit, monkeypatch):
    monkeypatch.setattr(claim, "LIMITS_CHECK_INTERVAL", 1)
    kit.enqueue("limited", limit=Limit("api", 1))
    kit.enqueue("a", "b")
    assert kit.claim(1) + kit.claim(1) == ["limited", "a"]
    assert is_limited(kit.store)
    kit.ack("limited")
    assert kit.claim(1) == ["b"]
    assert not is_limited(kit.store)
    kit.enqueue("c", "d", limit=Limit("api", 1))
    assert kit.claim(2) == ["c"]
