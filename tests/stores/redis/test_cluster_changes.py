"""A cluster that changes under load: slots move, replicas take over, masters die or freeze.

Four claimers work through twelve queues, each with an ordered partition. The tests check that nothing
acknowledged is lost, nothing starts twice without a reason, every partition starts in order, nothing hangs.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
from redis.crc import key_slot

from taskmq._model.envelope import Envelope, encode
from taskmq._model.ids import new_id
from taskmq._model.message import Message
from taskmq._stores.base import Claim, Enqueue
from taskmq._stores.registry import open_store
from taskmq.errors import OutcomeUnknown, TransportUnavailable
from tests.stores.redis.cluster_load import (
    LEASE,
    QUEUES,
    TIMEOUT,
    Crew,
    is_master,
    nothing_is_wrong,
    rejoin,
    replica_of,
)
from tests.support.redis_cluster import Node, RedisCluster, wait_until


@pytest.fixture(scope="module")
def six() -> Iterator[RedisCluster]:
    """Three masters with a replica each."""
    cluster = RedisCluster(3, 1)
    yield cluster
    cluster.stop()


@pytest.fixture
def start_crew() -> Iterator[Callable[[str], Crew]]:
    """Crews end with their test, also if it fails."""
    with ExitStack() as stack:
        yield lambda url: stack.enter_context(closing(Crew(url)))


class Move:
    """A slot on its way from one master to another."""

    def __init__(self, cluster: RedisCluster, slot: int) -> None:
        self.slot = slot
        self.source = cluster.node_of(slot)
        masters = {cluster.node_of(number).port: cluster.node_of(number) for number in range(0, 16384, 500)}
        self.target = next(node for port, node in sorted(masters.items()) if port != self.source.port)
        self._source_id, self._target_id = self.source.id, self.target.id

    def begin(self) -> None:
        self.target.client.execute_command("CLUSTER SETSLOT", self.slot, "IMPORTING", self._source_id)
        self.source.client.execute_command("CLUSTER SETSLOT", self.slot, "MIGRATING", self._target_id)

    def keys(self) -> list[bytes]:
        keys: list[bytes] = self.source.client.execute_command("CLUSTER GETKEYSINSLOT", self.slot, 10000)
        return keys

    def migrate(self, keys: Sequence[bytes]) -> None:
        for key in keys:
            self.source.client.execute_command("MIGRATE", "127.0.0.1", self.target.port, key, 0, 5000)

    def finish(self) -> None:
        while keys := self.keys():
            self.migrate(keys)
        for node in (self.target, self.source):
            node.client.execute_command("CLUSTER SETSLOT", self.slot, "NODE", self._target_id)


def _until_told(crew: Crew, codes: Sequence[str]) -> None:
    """Wait until a node has sent a redirect with one of these codes."""
    before = sum(crew.seen()[word] for word in codes)
    wait_until(
        lambda: sum(crew.seen()[word] for word in codes) > before or crew.errors, f"no redirect with {codes}", TIMEOUT
    )


@pytest.mark.parametrize("lua", ["on", "off"])
def test_slots_move_under_load(start_crew: Callable[[str], Crew], six: RedisCluster, tmp_path: Path, lua: str) -> None:
    """While four claimers work, the slots of all queues move: nothing is lost, doubled or out of order."""
    crew = start_crew(six.url(f"{tmp_path.name}:", lua=lua))
    crew.makes_progress()
    state = f"{tmp_path.name}:{{%s}}:state"
    for number, queue in enumerate(QUEUES[:6]):
        move = Move(six, key_slot(queue.encode()))
        move.begin()
        keys = move.keys()
        first = (state % queue).encode()
        # Half of the queue has moved, or all of a script's keys, so some call must be redirected.
        moved = [key for key in keys if key != first][::2] if number % 2 else [first]
        move.migrate(moved)
        codes = ["ASK", "TRYAGAIN"] if lua == "off" else ["TRYAGAIN"] if number % 2 else ["ASK"]
        _until_told(crew, codes)
        move.finish()
        crew.makes_progress(20)
    seen = crew.seen()
    nothing_is_wrong(crew.end())
    assert seen["MOVED"] > 0
    assert (seen["ASK"] > 0 and seen["TRYAGAIN"] > 0) or lua == "off"
    assert set(seen) <= {"MOVED", "ASK", "TRYAGAIN"}


def _message() -> Message:
    return Message(id=new_id(), queue="q0", handler="h", body=encode(Envelope()))


@pytest.mark.parametrize("share", [0.5, 1.0])
@pytest.mark.parametrize("lua", ["on", "off"])
def test_a_queue_waits_while_its_slot_moves(
    six: RedisCluster, tmp_path: Path, lua: str, share: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Half or all of its keys are at the other node already: nothing is done before the slot is there, too."""
    monkeypatch.setattr("taskmq._stores.redis.client.cluster.RETRY_TIMEOUT", 1.0)
    store = open_store(six.url(f"{tmp_path.name}:", lua=lua))
    for _ in range(3):
        store.enqueue(Enqueue(messages=[_message()]))
    move = Move(six, key_slot(b"q0"))
    move.begin()
    keys = move.keys()
    move.migrate(keys[: int(len(keys) * share)])
    began = time.monotonic()
    with pytest.raises(TransportUnavailable, match=r"moving|disagree"):
        store.enqueue(Enqueue(messages=[_message()]))
    assert time.monotonic() - began > 0.8
    move.finish()
    claimed = store.claim(Claim(queues=["q0", "q1"], limit=9, worker="w", lease=30_000_000)).deliveries
    assert len(claimed) == 3
    store.flush()
    store.close()


def promote(replica: Node) -> None:
    """CLUSTER FAILOVER; a server gives up after 5 s when the votes are late, and wants to be asked again."""

    def try_promotion() -> bool:
        replica.client.execute_command("CLUSTER FAILOVER")
        deadline = time.monotonic() + 6
        while time.monotonic() < deadline and not is_master(replica):
            time.sleep(0.01)
        return is_master(replica)

    wait_until(try_promotion, "the replica is not promoted", TIMEOUT)


def test_a_planned_failover_loses_nothing(start_crew: Callable[[str], Crew], six: RedisCluster, tmp_path: Path) -> None:
    """After CLUSTER FAILOVER under load, the replica has all data and work continues there."""
    crew = start_crew(six.url(f"{tmp_path.name}:"))
    crew.makes_progress()
    for queue in QUEUES[:3]:
        replica = replica_of(six, six.node_of(key_slot(queue.encode())))
        promote(replica)
        crew.makes_progress()
        wait_until(six.ready, "the cluster does not get ready", TIMEOUT)
    nothing_is_wrong(crew.end())


def test_a_killed_master_is_replaced_and_confirmed_enqueues_survive(
    start_crew: Callable[[str], Crew], six: RedisCluster, tmp_path: Path
) -> None:
    """Kill -9 of a master: work resumes by itself, and with min_replicas=1 no acknowledged enqueue is lost."""
    crew = start_crew(six.url(f"{tmp_path.name}:", min_replicas=1))
    crew.makes_progress()
    victim = six.node_of(key_slot(b"q0"))
    replica = replica_of(six, victim)
    victim.kill()
    wait_until(lambda: is_master(replica), "the replica is not promoted", TIMEOUT)
    rejoin(six, victim)  # min_replicas=1 needs one again
    crew.makes_progress()
    log = crew.end()
    assert is_master(replica)
    done = {task_id for queue in QUEUES for task_id in log.starts[queue]}
    assert [task_id for task_id in log.enqueued if task_id not in done] == []
    assert [task_id for task_id, times in log.acked.items() if times > 1] == []


def test_a_killed_masters_work_resumes_without_confirmation(
    start_crew: Callable[[str], Crew], six: RedisCluster, tmp_path: Path
) -> None:
    """Kill -9 of a master whose replica lags at most a moment: work resumes; only what the replica had not is lost."""
    crew = start_crew(six.url(f"{tmp_path.name}:"))
    crew.makes_progress()
    victim = six.node_of(key_slot(b"q1"))
    replica = replica_of(six, victim)
    killed_at = len(crew.log.enqueued)
    victim.kill()
    wait_until(lambda: is_master(replica), "the replica is not promoted", TIMEOUT)
    crew.makes_progress()
    log = crew.end()
    rejoin(six, victim)
    done = {task_id for queue in QUEUES for task_id in log.starts[queue]}
    lost = [at for at, task_id in enumerate(log.enqueued) if task_id not in done]
    assert all(killed_at - 200 < at < killed_at + 200 for at in lost)  # what was on its way when it died
    assert len(lost) <= 100


def test_a_frozen_master_settles_nothing_twice(
    start_crew: Callable[[str], Crew], six: RedisCluster, tmp_path: Path
) -> None:
    """A master that is frozen for longer than a lease and replaced does not finish any task twice.

    This needs min_replicas=1. Otherwise an acknowledged but unreplicated outcome is lost, and the task runs again.
    """
    crew = start_crew(six.url(f"{tmp_path.name}:", min_replicas=1))
    crew.makes_progress()
    frozen = six.node_of(key_slot(b"q2"))
    replica = replica_of(six, frozen)
    frozen.freeze()
    try:
        wait_until(lambda: is_master(replica), "the replica is not promoted", TIMEOUT)
        time.sleep(LEASE / 1e6)  # the clocks are the servers': nothing to be told to go faster
    finally:
        frozen.thaw()
    wait_until(lambda: not is_master(frozen) and six.ready(), "the node does not follow", TIMEOUT)
    crew.makes_progress()
    log = crew.end()
    assert [task_id for task_id, times in log.acked.items() if times > 1] == []


def test_unmet_min_replicas_raises_outcome_unknown(tmp_path: Path) -> None:
    """Without a replica, min_replicas=1 makes an enqueue OutcomeUnknown, with the number that confirmed it."""
    cluster = RedisCluster(1)
    try:
        store = open_store(cluster.url(min_replicas=1))
        message: Any = Message(id=new_id(), queue="q", handler="h", body=encode(Envelope()))
        with pytest.raises(OutcomeUnknown, match="only 0 confirmed it within 1 s"):
            store.enqueue(Enqueue(messages=[message]))
        store.close()
    finally:
        cluster.stop()
