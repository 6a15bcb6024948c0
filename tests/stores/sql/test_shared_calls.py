"""Calls that one worker runs for others, on database servers."""

import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from msgspec.structs import replace

from taskmq import App, Limit
from taskmq._stores.base import Claim, Maintain, Settle, Settlement
from taskmq._stores.connections.reconnect import ServerUnreachable
from taskmq._stores.registry import open_store
from taskmq._stores.sql.operations import shared_calls
from taskmq._worker.claiming.lost_claims import hand_back_lost_claims
from taskmq.errors import OutcomeUnknown, RequestRejected
from taskmq.outcome import Ack
from taskmq.state import TaskState
from tests.stores.sql.fleet_kit import lead, post_call, query
from tests.stores.sql.helpers import acknowledge, claim, enqueue_all
from tests.support.mariadb_server import mariadb_server

TASK = App("memory://").ref("h", queue="q")
CLAIM = Claim(queues=["q"], limit=2, worker="follower", runs=False)
CALLS = "SELECT request, response FROM taskmq_calls"
LEASE = CLAIM.lease / 1e6
also_pooled = pytest.mark.parametrize("open_process", ["postgresql", "mariadb", "pgbouncer"], indirect=True)


class Killed(BaseException):
    """Ends a call without any cleanup."""


def die():
    raise Killed


@pytest.fixture
def leader(open_process):
    """Return a store in which each of eight customers has a task."""
    store = open_process()
    enqueue_all(store, *(TASK.using(partition=number).message("secret") for number in range(8)))
    return store


def customers_of(claimed):
    return [delivery.partition for delivery in claimed.deliveries]


@also_pooled
def test_leader_settles_and_claims_for_each_follower(leader, open_process):
    first, second = claim(leader, 2)
    items = {"a": [Settlement(first, Ack(b"1"))], "b": [Settlement(replace(second, epoch=9), Ack())], "c": []}
    results = {}

    def call(worker, *later_workers):
        leader._clock.advance(0.001)
        own_claim = replace(CLAIM, worker=worker)
        flags, claimed = post_call(
            open_process(), items[worker], own_claim, lambda: later_workers and call(*later_workers)
        )
        results[worker] = flags, customers_of(claimed)
        assert {task.worker for task in leader.get([delivery.id for delivery in claimed.deliveries])} == {worker}
        assert acknowledge(leader, claimed.deliveries) == [True, True]

    call("a", "b", "c")
    assert results == {"c": ([], ["2", "3"]), "a": ([True], ["4", "5"]), "b": ([False], ["6", "7"])}
    assert leader.get([first.id])[0].result == 1
    assert query(leader, CALLS) == []


def test_leader_answers_only_its_own_group(leader, open_process):
    def lead_other_groups():
        lead(leader, replace(CLAIM, without=[("h", "")]))
        lead(leader.for_namespace("other"), CLAIM)
        assert [response for _, response in query(leader, CALLS)] == [None]

    assert customers_of(post_call(open_process(), (), CLAIM, lead_other_groups)[1]) == ["0", "1"]


@pytest.mark.parametrize(("has_confirmed", "attempts"), [(False, [1, 1]), (True, [2, 1])])
def test_death_of_a_follower_costs_an_attempt_only_after_it_has_its_tasks(
    leader, open_process, has_confirmed, attempts
):
    if has_confirmed:
        post_call(open_process(), (), CLAIM, lambda: lead(leader, CLAIM))
    else:
        with pytest.raises(Killed):
            post_call(open_process(), (), CLAIM, die)
        lead(leader, CLAIM)
    assert len(acknowledge(leader, claim(leader))) == 6
    leader._clock.advance(LEASE + 1)
    assert [delivery.attempt for delivery in claim(leader)] == attempts


def test_frozen_follower_gets_no_task_that_has_been_reaped(leader, open_process):
    def freeze():
        lead(leader, CLAIM)
        leader._clock.advance(LEASE + 1)
        assert len(leader.claim(replace(CLAIM, limit=8)).deliveries) == 8

    _, claimed = post_call(open_process(), (), CLAIM, freeze)
    assert (claimed.deliveries, claimed.more) == ([], True)


def test_failed_leader_repeats_its_own_call_and_leaves_the_others(leader, open_process, monkeypatch):
    exchange = leader._exchange_under_lock

    def reject_combined_call(session, items, claim, unopened, waiting_workers):
        result = exchange(session, items, claim, unopened, waiting_workers)
        session.send()
        if waiting_workers is not None:
            raise RequestRejected("the server rejects a follower's result")
        return result

    def fail_as_leader():
        assert customers_of(post_call(leader, (), replace(CLAIM, worker="leader"))[1]) == ["0", "1"]

    monkeypatch.setattr(leader, "_exchange_under_lock", reject_combined_call)
    assert customers_of(post_call(open_process(), (), CLAIM, fail_as_leader)[1]) == ["2", "3"]
    assert query(leader, CALLS) == []


def test_call_whose_row_is_lost_has_an_unknown_outcome(leader, open_process):
    def lose_response():
        lead(leader, CLAIM)
        leader._engine.write(lambda session: session.execute("DELETE FROM taskmq_calls"))

    with pytest.raises(OutcomeUnknown):
        post_call(open_process(), (), CLAIM, lose_response)


def while_leading(store, call):
    def work(session):
        has_lock = session.try_group_lock(store._shared_calls._group_id(CLAIM))
        session.send()
        assert has_lock()
        return call()

    return store._engine.write(work)


def test_worker_claims_alone_from_a_timeout_until_the_lock_is_free(leader, open_process):
    follower = open_process(read_timeout="3", timeout="1")

    def claim_twice():
        assert customers_of(post_call(follower, (), CLAIM)[1]) == ["0", "1"]
        assert customers_of(post_call(follower, (), CLAIM, die)[1]) == ["2", "3"]

    while_leading(open_process(read_timeout="120"), claim_twice)
    assert query(leader, CALLS) == []
    post_call(follower, (), CLAIM, die)
    with pytest.raises(Killed):
        post_call(follower, (), CLAIM, die)


@pytest.mark.parametrize("open_process", ["mariadb"], indirect=True)
def test_lock_of_a_lost_worker_ends_although_its_transaction_was_rolled_back(leader, open_process):
    store = open_process(read_timeout="3")

    def freeze_after_rollback(session):
        session.try_group_lock(store._shared_calls._group_id(CLAIM))
        session.query("ROLLBACK")
        lead(leader, CLAIM)
        while_leading(leader, die)

    with pytest.raises(Killed):
        store._engine.write(freeze_after_rollback)


@pytest.mark.parametrize("error", [OutcomeUnknown, ServerUnreachable])
def test_interrupted_call_gets_no_task_after_the_search_for_lost_claims(leader, open_process, error):
    def lose_connection():
        raise error("the connection was lost")

    follower = open_process()
    with pytest.raises(OutcomeUnknown):
        post_call(follower, (), CLAIM, lose_connection)
    hand_back_lost_claims(follower, CLAIM.worker, ())
    lead(leader, CLAIM)
    assert len(claim(leader)) == 8


def test_follower_releases_the_lock_before_its_next_round_trip(leader, open_process, monkeypatch):
    follow = shared_calls._PostedCall._read_part
    monkeypatch.setattr(
        shared_calls._PostedCall, "_read_part", lambda *call: while_leading(leader, lambda: follow(*call))
    )
    assert customers_of(post_call(open_process(), (), CLAIM, lambda: lead(leader, CLAIM))[1]) == ["0", "1"]


def test_calls_are_posted_only_at_first_and_after_meeting_another_worker(leader, open_process, monkeypatch):
    store, posted_calls, run = open_process(), [], shared_calls._PostedCall.run
    monkeypatch.setattr(shared_calls._PostedCall, "run", lambda *call: posted_calls.append(call) or run(*call))
    for _ in range(3):
        store.claim(CLAIM)
    while_leading(leader, lambda: store.claim(CLAIM))
    assert len(posted_calls) == 1
    posted_calls.clear()
    for _ in range(5):
        store.claim(CLAIM)
    assert len(posted_calls) == shared_calls.POSTED_CALLS


@pytest.mark.parametrize("eraser", ["leader", "purge", "maintenance"])
def test_result_does_not_stay_in_the_call_of_a_dead_worker(leader, open_process, eraser):
    (delivery,) = claim(leader, 1)
    with pytest.raises(Killed):
        post_call(open_process(), [Settlement(delivery, Ack(b'"secret"'))], CLAIM, die)
    ((request, _),) = query(leader, CALLS)
    assert shared_calls._decode_request(request).items[0].delivery.body == b""
    if eraser == "leader":
        lead(leader, CLAIM)
    elif eraser == "purge":
        acknowledge(leader, [delivery])
        assert leader.purge([delivery.id]) == 1
    else:
        leader._clock.advance(LEASE - 1)
        leader.maintain(Maintain())
    assert [request for request, _ in query(leader, CALLS)] == ([] if eraser == "maintenance" else [None])


def test_database_without_the_table_works_without_sharing(leader, open_process, caplog):
    store = open_process()
    leader._engine.write(lambda session: session.execute("ALTER TABLE taskmq_calls RENAME TO taskmq_hidden"))
    try:
        deliveries = while_leading(leader, lambda: [task for _ in range(4) for task in store.claim(CLAIM).deliveries])
        assert acknowledge(store, deliveries) == [True] * 8
        store.maintain(Maintain())
        assert store.purge([deliveries[0].id]) == 1
        assert caplog.text.count("cannot share their claims through taskmq_calls") == 1
    finally:
        leader._engine.write(lambda session: session.execute("ALTER TABLE taskmq_hidden RENAME TO taskmq_calls"))


@pytest.mark.parametrize(
    ("open_process", "posted_count"), [("mariadb", 1), ("postgresql", 0)], indirect=["open_process"]
)
def test_plain_queue_shares_claims_only_without_a_fast_path(open_process, posted_count, monkeypatch):
    store, requests, encode_request = open_process(), [], shared_calls._encode_request
    monkeypatch.setattr(shared_calls, "_encode_request", lambda *call: requests.append(call) or encode_request(*call))
    enqueue_all(store, TASK.message(), TASK.message())
    assert acknowledge(store, store.claim(CLAIM).deliveries) == [True, True]
    assert len(requests) == posted_count


@pytest.mark.parametrize("privileges", ["USAGE", "SELECT", "SELECT, INSERT, UPDATE", "SELECT, UPDATE, DELETE"])
def test_missing_privilege_on_mysql_is_reported_only_for_a_queue_with_partitions(privileges, caplog):
    server, user = mariadb_server(), uuid.uuid4().hex
    database = server.place(user)
    server.execute(f"CREATE USER '{user}'@localhost")
    for (table,) in server.execute("SHOW TABLES", database):
        granted = privileges if table == "taskmq_calls" else "SELECT, INSERT, UPDATE, DELETE"
        server.execute(f"GRANT {granted} ON {table} TO '{user}'@localhost", database)
    with closing(open_store(server.url(database, user=user))) as store:
        for task, warning_count in ((TASK, 0), (TASK.using(partition="acme"), 1)):
            for _ in range(3):
                enqueue_all(store, task.message())
                assert acknowledge(store, store.claim(CLAIM).deliveries) == [True]
            store.maintain(Maintain())
            assert caplog.text.count("cannot share their claims") == len(caplog.records) == warning_count


@also_pooled
def test_concurrent_workers_run_each_task_once_and_in_order(open_process):
    stores, started = [open_process() for _ in range(6)], []
    orders = [TASK.using(partition=n % 10, ordered_by=n, limit=Limit(f"c{n % 10}", 2)) for n in range(40)]
    messages = [order.message() for order in orders for _ in range(3)]
    enqueue_all(stores[0], *messages)

    def work(number):
        items, own_claim = [], replace(CLAIM, worker=f"w{number}")
        while items or len(started) < len(messages):
            flags, claimed = stores[number].settle_and_claim(Settle(items=items), own_claim)
            assert all(flags)
            started.extend(claimed.deliveries)
            items = [Settlement(delivery, Ack()) for delivery in claimed.deliveries]

    with ThreadPoolExecutor(len(stores)) as threads:
        list(threads.map(work, range(len(stores))))
    ids = [message.id for message in messages]
    assert [delivery.id for delivery in sorted(started, key=lambda delivery: int(delivery.partition[1:]))] == ids
    assert {task.state for task in stores[0].get(ids)} == {TaskState.SUCCEEDED}
    assert (stores[0].limits(), query(stores[0], CALLS)) == ([], [])
