"""While only one of a claim's queues has work, the fast path chooses what the general path chooses."""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis.stateful import invariant, run_state_machine_as_test

from taskmq import QueueConfig
from taskmq._stores.base import Claim
from taskmq._stores.registry import open_store
from taskmq._stores.sql.operations.fast_path import FastPath
from taskmq._stores.sql.postgresql.variants import Mode
from tests.stores.busy_programs import busy_machine
from tests.stores.factories import STORES
from tests.stores.machine import ODDITIES, QUEUES
from tests.stores.sql.bookmark_kit import use_mode
from tests.stores.sql.helpers import acknowledge, enqueue, lock_rows
from tests.support.waiting import until


@pytest.mark.parametrize("mode", [Mode.STAMPED, Mode.VARIANTS], ids=lambda mode: mode.name)
def test_quiet_programs_match_sqlite(mode, tmp_path, monkeypatch):
    """Every claim tries the statement, whatever the store remembers of its queues."""
    prepare, to_claimed, results = FastPath.prepare, FastPath._to_claimed, Counter()

    def prepare_without_hints(path, items, claim):
        path._general_claims_left.clear()
        path._timer_at.clear()
        return prepare(path, items, claim)

    def count(path, claim, claimed):
        if len(claim.queues) > 1:
            results["declined" if claimed is None else "tasks" if claimed.tasks else "empty"] += 1
        return to_claimed(path, claim, claimed)

    monkeypatch.setattr(FastPath, "prepare", prepare_without_hints)
    monkeypatch.setattr(FastPath, "_to_claimed", count)

    class QuietPrograms(busy_machine("postgresql", tmp_path)):
        open_in = staticmethod(lambda clock, folder: use_mode(STORES["postgresql"](clock, folder), mode))

        @invariant()
        def add_traffic(self):
            for _ in range(self.random.randint(1, 3)):
                task = self.random.choice(self.tasks) | {"queue": self.random.choice(QUEUES)}
                is_plain = self.random.random() < 0.85
                self.enqueue([task | dict.fromkeys((*ODDITIES, "customer")) if is_plain else task])
            for _ in range(3):
                self.claim(list(QUEUES), self.random.randint(1, 3), "w1", None, True, ())
                self.ack_all() if self.random.random() < 0.8 else self.settle([(-1, self.random.choice(self.ends))])

    options = {"derandomize": True, "suppress_health_check": list(HealthCheck), "phases": [Phase.generate]}
    run_state_machine_as_test(QuietPrograms, settings=settings(max_examples=6, stateful_step_count=25, **options))
    assert min(results[name] for name in ("declined", "tasks", "empty")) >= 5


def test_queue_created_during_the_wait_for_a_lock_is_not_claimed_from_without_its_own(server, url, store):
    enqueue(store, 1, "a")
    store.claim(Claim(queues=["a"], limit=1, worker="w"))
    waits = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type='Lock'"
    with closing(open_store(url)) as other, ThreadPoolExecutor(1) as pool:
        with lock_rows(server, url, "taskmq_queues") as first_lock:
            future = pool.submit(other.claim, Claim(queues=["a", "b"], limit=1, worker="w"))
            until(lambda: server.execute(waits) == [(1,)], "the claim does not wait")
            enqueue(store, 1, "b")
            with lock_rows(server, url, "taskmq_queues WHERE name='b'") as second_lock:
                first_lock.rollback()
                with pytest.raises(TimeoutError):
                    future.result(0.3)
                second_lock.execute("SELECT FROM taskmq_tasks FOR UPDATE NOWAIT")  # the claim has changed no task yet
        assert [delivery.queue for delivery in future.result(10).deliveries] == ["b"]


def test_blocked_backlog_in_another_queue_rarely_costs_a_declined_statement(store, monkeypatch):
    record_decline, declined_claims = FastPath._record_decline, []

    def count(path, claim):
        declined_claims.append(claim)
        record_decline(path, claim)

    store.configure_queues({"blocked": QueueConfig(max_running=1)})
    enqueue(store, 2, "blocked")
    assert len(store.claim(Claim(queues=["blocked"], limit=1, worker="other")).deliveries) == 1
    enqueue(store, 60, "busy")
    monkeypatch.setattr(FastPath, "_record_decline", count)
    for _ in range(60):
        deliveries = store.claim(Claim(queues=["blocked", "busy"], limit=1, worker="w")).deliveries
        assert acknowledge(store, deliveries) == [True]
    assert 1 <= len(declined_claims) <= 4
