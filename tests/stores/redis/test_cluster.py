"""Cluster-specific behaviour on a real cluster of three masters, with and without Lua."""

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from redis.crc import key_slot
from redis.exceptions import MovedError

from taskmq import App, ConfigError, IdempotencyConflict, Limit, QueueConfig, TransportError
from taskmq._handlers.hooks import Hooks
from taskmq._jobs.workflows.plan import Plan
from taskmq._model.durations import Moment
from taskmq._model.envelope import Envelope, encode
from taskmq._model.ids import new_id
from taskmq._model.message import Message
from taskmq._model.queue import Partition
from taskmq._stores.base import Claim, Enqueue, Find, Maintain, Settle, Settlement, Store, Wait
from taskmq._stores.common.group_commit import GroupCall
from taskmq._stores.redis.client.cluster import Cluster, Step, slot_of
from taskmq._stores.redis.client.scripts import script
from taskmq._stores.redis.client.settings import Settings
from taskmq._stores.redis.cluster.store import RedisClusterStore
from taskmq._stores.redis.keys import Keys
from taskmq._stores.registry import open_store
from taskmq.errors import OutcomeUnknown, QueueFull, TransportUnavailable
from taskmq.outcome import Ack, Dead, Retry
from taskmq.state import TaskState
from taskmq.testing.clock import FakeClock
from tests.stores.redis.helpers import documented_rules
from tests.support.redis_cluster import RedisCluster, free_port, redis_cluster, wait_until
from tests.support.servers import RedisServer

QUEUES = tuple(f"q{number}" for number in range(12))


@pytest.fixture(params=["redis", "redis-nolua"])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    """Return the URL of a new prefix on the cluster."""
    url = redis_cluster().url(f"{tmp_path.name}:", lua="off" if request.param.endswith("nolua") else "on")
    yield url
    with App(url) as app:
        app.store.flush()


@pytest.fixture
def clock() -> FakeClock:
    """Return a fake clock."""
    return FakeClock()


@pytest.fixture
def store(url: str, clock: FakeClock) -> Iterator[RedisClusterStore]:
    """The store there."""
    store = open_store(url, clock=clock)
    assert isinstance(store, RedisClusterStore)
    yield store
    store.close()


def message(queue: str, **values: Any) -> Message:
    return Message(id=new_id(), queue=queue, handler="h", body=encode(Envelope()), **values)


def enqueue(store: Store, queue: str, count: int = 1, **values: Any) -> list[str]:
    batch = [message(queue, **values) for _ in range(count)]
    return [receipt.id for receipt in store.enqueue(Enqueue(messages=batch))]


def claim(store: Store, n: int, *queues: str, lease: int = 30_000_000) -> list[Any]:
    return list(store.claim(Claim(queues=queues, limit=n, worker="w", lease=lease)).deliveries)


def settle(store: Store, deliveries: list[Any], outcome: Any = None) -> list[bool]:
    return store.settle(Settle(items=[Settlement(delivery, outcome or Ack(), 0) for delivery in deliveries]))


# ── where keys live ──


def test_slot_calculation_matches_server() -> None:
    client = redis_cluster().nodes[0].client
    for key in (b"a", b"{a}b", b"a{}b", b"{}", b"a{b", b"a}b{c}", b"{a}{b}", "é{ü}".encode(), b"x" * 500, b"{{a}}"):
        assert key_slot(key) == client.execute_command("CLUSTER KEYSLOT", key)


def test_all_keys_of_a_queue_share_a_slot() -> None:
    """Whatever a queue, a code, a key or an id is called, everything of the queue is where the queue is."""
    for queue in ("q", "a:b", "wake", "state", "t:1", "queues"):
        keys = Keys("p:", queue)
        slot_keys = [
            *(
                keys.of_queue("state", queue),
                keys.of_spec("line", 3, queue),
                keys.task("01"),
                keys.log("01"),
                keys.limits,
            ),
            *(keys.partition(queue, b"{x}"), keys.partition(queue, b"}{"), keys.limit("{k}"), *keys.declared),
        ]
        assert slot_of(tuple(slot_keys)) == key_slot(queue.encode())
        assert len(set(slot_keys)) == len(slot_keys) - 1  # state is among the declared ones


def test_queues_are_on_different_masters(store: RedisClusterStore) -> None:
    """Twelve queues are spread over all three masters, and each master has just its own keys."""
    for queue in QUEUES:
        enqueue(store, queue)
    cluster = redis_cluster()
    masters = {queue: cluster.node_of(key_slot(queue.encode())).port for queue in QUEUES}
    assert len(set(masters.values())) == 3
    for node in cluster.nodes:
        states = node.client.scan_iter(f"{store._prefix}*:state".translate({91: "\\[", 93: "\\]"}))
        hash_tags = {key.split(b"{")[1].split(b"}")[0].decode() for key in states}
        assert hash_tags == {queue for queue in QUEUES if masters[queue] == node.port}


def test_keys_of_two_slots_are_refused_before_they_are_sent(store: RedisClusterStore) -> None:
    """A command over two slots never leaves this process: a node might write half of it."""
    before = store._cluster.round_trips
    with pytest.raises(TransportError, match="2 different slots"):
        store._cluster.command("MGET", "a", "b")
    assert store._cluster.round_trips == before


# ── operations across slots ──


def test_claims_and_settles_span_masters(store: RedisClusterStore) -> None:
    ids = [task_id for queue in QUEUES for task_id in enqueue(store, queue)]
    deliveries = claim(store, 12, *QUEUES)
    assert sorted(delivery.id for delivery in deliveries) == sorted(ids)
    assert settle(store, deliveries) == [True] * 12
    assert settle(store, deliveries) == [False] * 12
    assert {task.state for task in store.get(ids) if task} == {TaskState.SUCCEEDED}


def test_a_claim_takes_two_round_trips_whatever_the_number_of_queues(url: str, clock: FakeClock) -> None:
    """Look at all, claim where it was chosen: two exchanges for twelve queues; with a settle before it, two as well."""
    store = open_store(url.replace("lua=off", "lua=on"), clock=clock)
    assert isinstance(store, RedisClusterStore)
    for queue in QUEUES:
        enqueue(store, queue, 3)
    claim(store, 1, *QUEUES)  # every master has the scripts
    settle(store, claim(store, 12, *QUEUES))
    before = store._cluster.round_trips
    first = claim(store, 6, *QUEUES)
    assert store._cluster.round_trips - before == 2
    request = Claim(queues=QUEUES, limit=6, worker="w", lease=30_000_000)
    items = [Settlement(delivery, Ack(), 0) for delivery in first]
    before = store._cluster.round_trips
    settled, claimed = store.settle_and_claim(Settle(items=items), request)
    assert store._cluster.round_trips - before == 2
    assert (settled, len(claimed.deliveries)) == ([True] * 6, 6)
    store.close()


def test_expired_leases_come_back_on_every_master(store: RedisClusterStore, clock: FakeClock) -> None:
    ids = [task_id for queue in QUEUES for task_id in enqueue(store, queue)]
    claim(store, 12, *QUEUES, lease=1_000_000)
    clock.advance(2)
    assert sorted(delivery.id for delivery in claim(store, 12, *QUEUES)) == sorted(ids)


def test_due_tasks_are_found_without_maintenance(store: RedisClusterStore, clock: FakeClock) -> None:
    enqueue(store, "q1", partition=Partition("!x"))
    (delivery,) = claim(store, 1, "q0", "q1")
    settle(store, [delivery], Retry(5_000_000, None, None, False))
    (delayed,) = store.enqueue(Enqueue(messages=[message("q0", run_after=Moment(5_000_000, True))]))
    assert claim(store, 9, "q0", "q1") == []
    clock.advance(6)
    assert {delivery.id for delivery in claim(store, 9, "q0", "q1")} == {delivery.id, delayed.id}


def test_queues_share_by_weight(store: RedisClusterStore) -> None:
    """Weights 3:1, a hundred tasks each: of forty taken, thirty and ten."""
    store.configure_queues({"heavy": QueueConfig(weight=3), "light": QueueConfig(weight=1)})
    for queue in ("heavy", "light"):
        enqueue(store, queue, 100)
    served_queues = [delivery.queue for _ in range(8) for delivery in claim(store, 5, "heavy", "light")]
    assert abs(served_queues.count("heavy") - 30) <= 2
    assert len(served_queues) == 40


def test_priority_still_beats_weights(store: RedisClusterStore) -> None:
    store.configure_queues({"heavy": QueueConfig(weight=1000), "light": QueueConfig(weight=1)})
    enqueue(store, "heavy", 10)
    (urgent,) = enqueue(store, "light", priority=9)
    assert claim(store, 1, "heavy", "light")[0].id == urgent


def test_scan_counts_reclaimed_tasks_once(store: RedisClusterStore, clock: FakeClock) -> None:
    """A task whose lease has ended stands before others of its partition again; what follows is not counted twice."""
    (first,) = enqueue(store, "q0", priority=9, partition=Partition("p"))
    assert [delivery.id for delivery in claim(store, 1, "q0")] == [first]
    (second,) = enqueue(store, "q0", priority=5, partition=Partition("p"))
    enqueue(store, "q0", partition=Partition("p"))
    (third,) = enqueue(store, "q1", priority=3)
    clock.advance(31)
    assert [delivery.id for delivery in claim(store, 3, "q0", "q1")] == [first, second, third]


def test_four_threads_take_every_task_once(url: str) -> None:
    with App(url) as app:
        for queue in QUEUES:
            app.store.enqueue(Enqueue(messages=[message(queue) for _ in range(17)]))
        ids_by_claimer: list[list[str]] = [[] for _ in range(4)]

        def work(number: int) -> None:
            store = open_store(url)
            while deliveries := claim(store, 7, *QUEUES):
                ids_by_claimer[number] += [delivery.id for delivery in deliveries]
                assert all(settle(store, deliveries))
            store.close()

        threads = [threading.Thread(target=work, args=(number,)) for number in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        everything = [task_id for claimer_ids in ids_by_claimer for task_id in claimer_ids]
        assert len(everything) == len(set(everything)) == 12 * 17


def test_a_batch_is_stored_queue_by_queue(store: RedisClusterStore) -> None:
    enqueue(store, "q0", key="k")
    batch = [message("q1"), message("q0", key="k", priority=3), message("q0")]
    with pytest.raises(IdempotencyConflict, match="what this batch had for 'q1' was stored"):
        store.enqueue(Enqueue(messages=batch))
    assert [task is not None for task in store.get([m.id for m in batch])] == [True, False, False]
    store.configure_queues({"q2": QueueConfig(max_queued=1)})
    with pytest.raises(QueueFull, match="'q3' was stored"):
        store.enqueue(Enqueue(messages=[message("q2"), message("q2"), message("q3")]))


def test_a_key_is_one_task_in_its_queue(store: RedisClusterStore) -> None:
    same = [message("q0", key="k") for _ in range(3)]
    receipts = store.enqueue(Enqueue(messages=same))
    assert [receipt.duplicate for receipt in receipts] == [False, True, True]
    assert {receipt.id for receipt in receipts} == {same[0].id}


def test_limits_count_in_their_queue(store: RedisClusterStore) -> None:
    """A limit by key is exact within a queue, and counts in each queue by itself: ``cross_queue_limits``."""
    for queue in ("q0", "q1"):
        enqueue(store, queue, 3, limit=Limit("k", 2))
    assert [delivery.queue for delivery in claim(store, 9, "q0", "q1")].count("q0") == 2
    (info,) = store.limits()
    assert (info.running, info.parked) == (4, 2)


# ── replay into another queue ──


def _dead(store: RedisClusterStore, queue: str, **values: Any) -> str:
    (task_id,) = enqueue(store, queue, **values)
    (delivery,) = claim(store, 1, queue)
    assert store.settle(Settle(items=[Settlement(delivery, Dead("failed", "E: boom"), 0)])) == [True]
    return task_id


def test_a_dead_letter_moves_to_another_masters_queue(url: str, store: RedisClusterStore, clock: FakeClock) -> None:
    """The whole record moves: history and id stay, and ack, get and cancel by the old id work after it."""
    task_id = _dead(store, "q0")
    other = open_store(url, clock=clock)  # does not know where the task is
    assert store.replay([task_id], "q1") == [True]
    for reader in (store, other):
        (task,) = reader.get([task_id])
        assert task is not None
        assert (task.queue, task.state, task.replays, len(task.attempts)) == ("q1", TaskState.QUEUED, 1, 1)
    assert [stats.dead for stats in store.stats(["q0", "q1"])] == [0, 0]
    (delivery,) = claim(store, 9, "q0", "q1")
    assert settle(store, [delivery]) == [True]
    assert other.watch(task_id, 1)
    second = _dead(store, "q0")
    assert store.replay([second], "q1") == [True]
    assert other.cancel([second]) == [TaskState.CANCELLED]
    other.close()


def _interrupted(store: RedisClusterStore, task_id: str, queue: str, stop: str) -> None:
    """A replay into another queue that ends before this step: "arrive" there, or "leave" here."""
    run = store._run

    def crash(which: Any, *args: Any, **options: Any) -> Any:
        if which.name == stop or (stop == "leave" and which.name == "depart" and args[2] == ""):
            raise KeyboardInterrupt
        return run(which, *args, **options)

    store._run = crash  # type: ignore[method-assign]
    with pytest.raises(KeyboardInterrupt):
        store.replay([task_id], queue)
    store._run = run  # type: ignore[method-assign]


@pytest.mark.parametrize("stop", ["arrive", "leave"])
def test_a_move_that_was_interrupted_leaves_one_deliverable_task(store: RedisClusterStore, stop: str) -> None:
    """A crash between the steps of a move loses nothing and doubles nothing; the next replay ends it."""
    task_id = _dead(store, "q0")
    _interrupted(store, task_id, "q1", stop)
    (task,) = store.get([task_id])
    assert task is not None
    assert task.state is (TaskState.FAILED if stop == "arrive" else TaskState.QUEUED)
    store.replay([task_id])  # wherever it is asked to go, it goes where it was going
    deliveries = claim(store, 9, "q0", "q1")
    assert [(delivery.id, delivery.queue) for delivery in deliveries] == [(task_id, "q1")]
    assert store.stats(["q0"])[0].dead == (0 if stop == "arrive" else 1)
    assert settle(store, deliveries) == [True]
    assert store.replay([task_id]) == [False]


def test_replay_after_interrupted_move_uses_latest_record(store: RedisClusterStore) -> None:
    """After an interrupted move the task died again: the replay takes that life, with all its attempts."""
    task_id = _dead(store, "q0")
    _interrupted(store, task_id, "q1", "leave")
    assert store.settle(Settle(items=[Settlement(claim(store, 1, "q1")[0], Dead("failed", "E: again"), 0)])) == [True]
    assert store.replay([task_id], "q0") == [True]
    (task,) = store.get([task_id])
    assert task is not None
    assert (task.queue, task.state, task.replays, len(task.attempts)) == ("q0", TaskState.QUEUED, 2, 2)
    assert settle(store, claim(store, 9, "q0", "q1")) == [True]


def test_late_move_cleanup_keeps_newer_record(store: RedisClusterStore) -> None:
    """One operator moves a dead letter there and is slow to clear up; another moves it back meanwhile: it stays."""
    task_id = _dead(store, "q0")
    _interrupted(store, task_id, "q1", "leave")
    assert store.settle(Settle(items=[Settlement(claim(store, 1, "q1")[0], Dead("failed", "E: again"), 0)])) == [True]
    assert store.replay([task_id], "q0") == [True]
    store._run(script("depart"), "q0", task_id, "", 0, key_group="q0")  # the first one's last step, at last
    assert [delivery.id for delivery in claim(store, 9, "q0", "q1")] == [task_id]


def test_a_moved_task_that_has_ended_does_not_run_again(store: RedisClusterStore, clock: FakeClock) -> None:
    """What an interrupted move left behind outlives the record of the task's success, and is no dead letter."""
    task_id = _dead(store, "q0")
    _interrupted(store, task_id, "q1", "leave")
    assert settle(store, claim(store, 1, "q1")) == [True]
    clock.advance(2 * 86_400)
    store.maintain(Maintain())
    assert store.replay([task_id]) == [False]
    assert store.replay([task_id], "q1") == [False]
    assert claim(store, 9, "q0", "q1") == []


def test_move_markers_persist_until_cleanup(store: RedisClusterStore, clock: FakeClock) -> None:
    """No full server can evict it, because it has no lifetime; tidying deletes it, or the end of its queue."""

    def move() -> bytes:
        task_id = _dead(store, "q0")
        assert store.replay([task_id], "q1") == [True]
        assert settle(store, claim(store, 1, "q1")) == [True]
        return store._keys_in("q1").of_queue(f"moved:{task_id}", "q1")

    mark = move()
    assert store._runner.command("PTTL", mark) == -1
    clock.advance(9 * 86_400)
    store.maintain(Maintain())
    assert store._runner.command("PTTL", mark) == -2
    mark = move()
    assert store.delete_queue("q1")
    assert store._runner.command("PTTL", mark) > 0


# ── the rest ──


def test_the_index_lists_queues_on_all_masters(store: RedisClusterStore) -> None:
    ids = [task_id for queue in QUEUES for task_id in enqueue(store, queue)]
    assert [stats.name for stats in store.stats()] == sorted(QUEUES)
    assert {task.id for task in store.find(Find(limit=50)).tasks} == set(ids)
    assert store.delete_queue("q0") is False
    settle(store, claim(store, 1, "q0"))
    assert store.delete_queue("q0")
    assert "q0" not in [stats.name for stats in store.stats()]
    enqueue(store, "q0")
    assert "q0" in [stats.name for stats in store.stats()]


def test_a_queue_that_another_process_deleted_is_listed_again(
    url: str, store: RedisClusterStore, clock: FakeClock
) -> None:
    enqueue(store, "q0")
    settle(store, claim(store, 1, "q0"))
    other = open_store(url, clock=clock)
    assert other.delete_queue("q0")
    enqueue(store, "q0")
    assert [stats.name for stats in other.stats()] == ["q0"]
    other.close()


def test_flush_removes_only_its_own_prefix(url: str, store: RedisClusterStore, clock: FakeClock) -> None:
    """Deleting a prefix goes over all masters, and leaves look-alike prefixes alone."""
    neighbour = open_store(url.replace("prefix=", "prefix=x"), clock=clock)
    for queue in QUEUES:
        enqueue(store, queue)
        enqueue(neighbour, queue)
    store.flush()
    assert store.stats() == []
    assert len(neighbour.stats()) == 12
    neighbour.flush()


def test_a_waiter_is_woken_by_another_process(url: str) -> None:
    waiting, publisher = open_store(url), open_store(url)
    for queue in QUEUES[:3]:
        enqueue(publisher, queue)
        settle(waiting, claim(waiting, 1, queue))
    for queue in QUEUES[:3]:
        with ThreadPoolExecutor(1) as pool:
            future = pool.submit(waiting.wait, Wait(queues=QUEUES[:3], timeout=30))
            enqueue(publisher, queue)
            assert future.result(40)
        settle(waiting, claim(waiting, 1, queue))
    waiting.close()
    publisher.close()


def test_app_runs_tasks_with_urgent_one_first(url: str) -> None:
    ran: list[int] = []
    with App(url) as app:

        @app.task
        def note(number: int) -> int:
            ran.append(number)
            return number

        handles = app.enqueue_many([note.message(number) for number in range(20)])
        urgent = note.using(priority=9).enqueue(99)
        with app.worker(concurrency=1, pool="solo") as worker:
            worker.drain()
        assert [handle.result(timeout=10) for handle in handles] == list(range(20))
        assert urgent.result(timeout=10) == 99
        assert app.why(urgent.id)
    assert ran == [99, *range(20)]


def test_documented_acl_rules_are_sufficient() -> None:
    """A user with exactly these rules on every node works, waits for results, looks, and flushes."""
    cluster = redis_cluster()
    for node in cluster.nodes:
        node.client.execute_command("ACL", "SETUSER", "app", "reset", "on", ">p", *documented_rules())
    with App(cluster.url().replace("redis://", "redis://app:p@")) as app:

        @app.task
        def double(number: int) -> int:
            return 2 * number

        with app.worker(concurrency=1, pool="solo"):
            assert double.enqueue(4).result(timeout=20) == 8
        app.store.maintain(Maintain())
        assert app.store.stats()
        assert app.store.checkup() is not None
        app.store.flush()


# ── bad input ──


@pytest.mark.parametrize(
    ("change", "says"),
    [
        (("prefix=", "prefix={x}"), "the prefix .* has a brace"),
        (("/0?", "/3?"), "only database 0, not 3"),
        (("cluster=1&", ""), "several hosts are the nodes of a cluster: add cluster=1"),
        (("cluster=1", "cluster=1&min_replicas=x"), "min_replicas=x is not a number"),
    ],
)
def test_a_wrong_url_is_refused(change: tuple[str, str], says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        open_store(redis_cluster().url().replace(*change))


def test_unix_socket_is_rejected_for_cluster() -> None:
    with pytest.raises(ConfigError, match="by host and port"):
        open_store("unix:///run/redis.sock?cluster=1")


def test_a_namespace_with_a_brace_is_refused() -> None:
    """It stands in front of every key, as the prefix does; on a single server it means nothing."""
    with pytest.raises(ConfigError, match=r"the namespace 'a\{\}b' has a brace"):
        open_store("redis://h/0?cluster=1", namespace="a{}b")
    open_store("redis://h/0", namespace="a{}b").close()


def test_a_queue_with_a_brace_is_refused(store: RedisClusterStore) -> None:
    with pytest.raises(ConfigError, match=r"queue 'a\{b\}' has a brace"):
        enqueue(store, "a{b}")


def test_cluster_mode_is_never_guessed() -> None:
    port = redis_cluster().nodes[0].port
    with pytest.raises(ConfigError, match=r"add \?cluster=1 to the URL"):
        open_store(f"redis://127.0.0.1:{port}").stats()
    plain = free_port()
    server = RedisServer("--port", str(plain), "--bind", "127.0.0.1")
    try:
        with pytest.raises(ConfigError, match="remove cluster=1 from the URL"):
            open_store(f"redis://127.0.0.1:{plain}?cluster=1").stats()
    finally:
        server.stop()


def test_one_dead_node_in_the_list_does_not_matter(tmp_path: Path) -> None:
    alive = redis_cluster().nodes[2].port
    store = open_store(f"redis://127.0.0.1:1,127.0.0.1:{alive}/0?cluster=1&prefix={tmp_path.name}:")
    assert store.stats() == []
    store.maintain(Maintain())
    store.close()


def test_slots_without_a_master_are_named() -> None:
    cluster = RedisCluster(1, 0, None, "--cluster-require-full-coverage", "no")
    try:
        slot = key_slot(b"q0")
        cluster.nodes[0].client.execute_command("CLUSTER DELSLOTS", slot)
        store = open_store(cluster.url())
        assert any(finding.check == "slots" and "1 of the 16384" in finding.text for finding in store.checkup())
        with pytest.raises(TransportError, match=f"no master has slot {slot}; the cluster covers 16383 of 16384"):
            store.enqueue(Enqueue(messages=[message("q0")]))
        store.close()
    finally:
        cluster.stop()


def test_doctor_looks_at_every_master() -> None:
    store = open_store(redis_cluster().url())
    findings = store.checkup()
    for node in redis_cluster().nodes:
        assert any(f"127.0.0.1:{node.port} has no replica" in finding.text for finding in findings)
    assert not [finding for finding in findings if finding.check in ("slots", "clocks")]
    store.close()


# ── one master of several is in trouble ──


@pytest.fixture
def maimed(request: pytest.FixtureRequest) -> Iterator[tuple[str, Any]]:
    """A cluster of three masters that works without one of them, and its URL."""
    cluster = RedisCluster(3, 0, None, "--cluster-require-full-coverage", "no")
    yield cluster.url(lua=request.param), cluster
    cluster.stop()


def _on(cluster: RedisCluster, port: int) -> list[str]:
    return [queue for queue in QUEUES if cluster.node_of(key_slot(queue.encode())).port == port]


@pytest.mark.parametrize("maimed", ["on", "off"], indirect=True)
def test_a_dead_master_stops_only_its_own_queues(
    maimed: tuple[str, RedisCluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    """What the others store is acknowledged or told, and their tasks can be claimed."""
    url, cluster = maimed
    store = open_store(url)
    for queue in QUEUES:
        enqueue(store, queue)
    monkeypatch.setattr("taskmq._stores.redis.client.cluster.RETRY_TIMEOUT", 0.3)
    index = cluster.node_of(key_slot(b"taskmq:queues"))
    broken = next(node for node in cluster.nodes if node is not index)
    (well, *_), (ill, *_) = _on(cluster, index.port), _on(cluster, broken.port)
    broken.kill()
    lonely, first, second = message(ill), message(well), message(ill)
    with pytest.raises(TransportError, match="node"):
        store.enqueue(Enqueue(messages=[lonely]))  # on a broken connection, so the outcome is unknown
    with pytest.raises(OutcomeUnknown, match=f"what this batch had for '{well}' was stored"):
        store.enqueue(Enqueue(messages=[second, first]))
    calls = [GroupCall([message(queue)]) for queue in (ill, well)]
    store._enqueue_together(calls)  # of two threads that came together
    assert isinstance(calls[0].error, TransportUnavailable)
    assert calls[1].result[0].id == calls[1].request[0].id
    claimed = claim(store, 30, *QUEUES)
    assert {delivery.queue for delivery in claimed} == set(QUEUES) - set(_on(cluster, broken.port))
    assert first.id in {delivery.id for delivery in claimed}
    with pytest.raises(TransportError):
        claim(store, 30, *QUEUES)  # nothing else is there to be claimed, so it is told
    store.close()


def test_claim_returns_tasks_despite_one_failed_master(store: RedisClusterStore) -> None:
    """A claim that fails on one master between looking and claiming does not lose what the others gave."""
    for queue in QUEUES:
        enqueue(store, queue)
    run_each = store._cluster.run_each

    def fail(calls: Any, **options: Any) -> list[Any]:
        answers = run_each(calls, **options)
        if hasattr(calls[0], "script") and calls[0].args[9].count(","):  # a plan, so it is the claim
            answers[0] = TransportUnavailable("gone")
        return answers

    store._cluster.run_each = fail  # type: ignore[method-assign]
    assert len(claim(store, 12, *QUEUES)) == 11


@pytest.mark.parametrize("lua", ["on", "off"])
def test_min_replicas_applies_to_every_write_path(lua: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without replicas nothing is confirmed, and no call says it was."""
    monkeypatch.setattr("taskmq._stores.redis.client.cluster.RETRY_TIMEOUT", 0.1)
    store = open_store(redis_cluster().url(f"min-{lua}:", lua=lua, min_replicas=1))
    with pytest.raises(OutcomeUnknown, match="only 0 confirmed"):
        enqueue(store, "q0")
    store.flush()
    store.close()


@pytest.fixture(scope="module")
def lagging() -> Iterator[RedisCluster]:
    """A Valkey master with a replica that has all until ``freeze``. There WAIT waits for one's own writes only."""
    cluster = RedisCluster(1, 1, None, "--cluster-node-timeout", "60000")
    yield cluster
    cluster.stop()


@pytest.mark.parametrize("lua", ["on", "off"])
def test_duplicate_write_waits_for_replicas(lagging: RedisCluster, lua: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A repeated enqueue or outcome is acknowledged only once a replica has it, regardless of the first sender."""
    url = lagging.url(f"lag-{lua}:", lua=lua, min_replicas=1)
    first, second_store = open_store(url), open_store(url)
    enqueue(first, "q0", 2)
    enqueue(second_store, "q0")
    (delivery, *_) = claim(first, 3, "q0")
    sent = message("q0", key="k")
    monkeypatch.setattr("taskmq._stores.redis.client.cluster.RETRY_TIMEOUT", 0.1)
    monkeypatch.setattr("taskmq._stores.redis.client.replicas.CONFIRM_TIMEOUT", 0.1)
    lagging.nodes[1].freeze()
    try:
        for store in (first, second_store):
            with pytest.raises(OutcomeUnknown, match="only 0 confirmed"):
                store.enqueue(Enqueue(messages=[sent]))
            with pytest.raises(OutcomeUnknown, match="only 0 confirmed"):
                settle(store, [delivery])
            with pytest.raises(OutcomeUnknown, match="only 0 confirmed"):
                enqueue(store, "new")  # the index of queues, too
    finally:
        lagging.nodes[1].thaw()
        monkeypatch.undo()
    wait_until(lagging.ready, "the replica does not follow")
    assert [receipt.duplicate for receipt in second_store.enqueue(Enqueue(messages=[sent]))] == [True]
    assert settle(second_store, [delivery]) == [False]
    first.flush()
    assert not [key for key in lagging.nodes[0].client.scan_iter() if b":trace" not in key]
    first.close()
    second_store.close()


def test_removed_node_is_skipped(tmp_path: Path) -> None:
    stray = RedisCluster(1)
    stray.nodes[0].client.execute_command("CLUSTER RESET")
    alive = redis_cluster().nodes[0].port
    store = open_store(f"redis://127.0.0.1:{stray.nodes[0].port},127.0.0.1:{alive}/0?cluster=1&prefix={tmp_path.name}:")
    enqueue(store, "q0")
    assert len(claim(store, 1, "q0")) == 1
    store.flush()
    store.close()
    stray.stop()


def test_queue_recreated_during_deletion_stays_listed(url: str, store: RedisClusterStore, clock: FakeClock) -> None:
    """An enqueue between the deletion of a queue and that of its entry in the index."""
    other = open_store(url, clock=clock)
    enqueue(other, "q0")
    settle(other, claim(other, 1, "q0"))
    command = store._runner.command

    def intercept(*args: Any) -> Any:
        if args[0] == "ZREM":
            enqueue(other, "q0")
        return command(*args)

    store._runner.command = intercept  # type: ignore[method-assign]
    assert store.delete_queue("q0")
    assert [stats.name for stats in store.stats()] == ["q0"]
    other.close()


def test_dead_letter_lookup_does_not_scan_all_queues(store: RedisClusterStore) -> None:
    """Only a task that is moving may be in two queues."""
    for queue in QUEUES:
        enqueue(store, queue)
    ids = [_dead(store, "q0") for _ in range(5) if settle(store, claim(store, 1, "q0")) is not None]
    looked: list[int] = []
    look_for = store._locate_tasks

    def count(task_ids: Any, candidates: Any) -> Any:
        looked.append(len(candidates))
        return look_for(task_ids, candidates)

    store._locate_tasks = count  # type: ignore[method-assign]
    assert all(store.get(ids))
    assert looked == [5]


def test_task_cache_is_bounded(store: RedisClusterStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("taskmq._stores.redis.cluster.store.REMEMBERED_TASKS", 10)
    for number in range(100):
        store._remember("q", [str(number)])
        assert len(store._queue_of) + len(store._older_queue_of) <= 21
    assert {str(number) for number in range(90, 100)} <= {*store._queue_of, *store._older_queue_of}


def test_moved_slot_is_recorded_only_if_table_exists() -> None:
    """Of two replies the first may have the table forgotten, and the second tells where a slot is now."""
    cluster = Cluster(Settings("redis://127.0.0.1:1?cluster=1"))
    cluster._loaded_at = time.monotonic()
    step = Step(1, ("GET", "a"))
    step.reply = MovedError("1 127.0.0.1:2")
    assert cluster._follow_redirection(step) is False
    cluster.close()


class Killed(BaseException):
    """A process ends here."""


def die_with_an_end(store: Any, command_limit: int) -> list[str]:
    """Fail the store after the given number of round trips that follow a step's end, and return those it began."""
    begun: list[str] = []
    bring = store._deliver_read_notes

    def until_death(name: str, call: Any) -> Any:
        def instead(*args: Any, **options: Any) -> Any:
            begun.append(name)
            if len(begun) > command_limit:
                raise Killed
            return call(*args, **options)

        return instead

    def bring_found(looks: Any, replies: Any) -> None:
        for name in ("_run", "_run_per_key_group", "_commands"):
            setattr(store, name, until_death(name, getattr(store, name)))
        bring(looks, replies)

    store._deliver_read_notes = bring_found
    return begun


def test_workflow_continues_after_worker_dies_between_steps(
    store: RedisClusterStore, url: str, clock: FakeClock
) -> None:
    """Wherever that is between the end of a step and the turn of the next one, it runs once, by maintenance."""
    app = App("memory://")
    for command_limit in range(20):
        steps = [app.ref("a", queue=queue).step() for queue in QUEUES[:2]]
        Plan(app.ref("b", queue=QUEUES[2]).using(after=steps).step()).start(store, {"queue": QUEUES[3]}, Hooks())
        doomed = open_store(url, clock=clock)
        begun = die_with_an_end(doomed, command_limit)
        with suppress(Killed):
            settle(doomed, [task for queue in QUEUES[:2] for task in claim(doomed, 1, queue)])
        doomed.close()
        store.maintain(Maintain())
        for queue in QUEUES[2:4]:
            assert settle(store, claim(store, 5, queue)) == [True]
        if len(begun) <= command_limit:
            break
    assert command_limit > 2


def test_enqueue_does_not_wait_for_a_call_to_another_master(
    store: RedisClusterStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.enqueue(Enqueue(messages=[message(queue) for queue in QUEUES]))
    stuck_queue, healthy_queue, *_ = {redis_cluster().node_of(key_slot(q.encode())).port: q for q in QUEUES}.values()
    is_stuck, may_continue, run_each = threading.Event(), threading.Event(), store._run_each

    def block_first_call(*arguments: Any, **options: Any) -> list[Any]:
        if not is_stuck.is_set():
            is_stuck.set()
            may_continue.wait()
        return run_each(*arguments, **options)

    monkeypatch.setattr(store, "_run_each", block_first_call)
    with ThreadPoolExecutor() as threads:
        try:
            threads.submit(store.enqueue, Enqueue(messages=[message(stuck_queue)]))
            assert is_stuck.wait(30)
            assert threads.submit(store.enqueue, Enqueue(messages=[message(healthy_queue)])).result(30)
        finally:
            may_continue.set()
