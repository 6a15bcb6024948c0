"""Virtual time is rebased near its limit without changing the serving order (``lua/maintain.lua``)."""

import random
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from taskmq._model.message import Delivery
from taskmq._model.queue import QueueConfig
from taskmq._stores.base import Claim, Enqueue, Maintain, Settle, Settlement, Store
from taskmq._stores.redis.keys import Keys
from taskmq._stores.registry import open_store
from taskmq.outcome import Ack, Retry
from taskmq.testing.clock import FakeClock
from tests.stores.factories import STORES
from tests.stores.redis.helpers import admin, message
from tests.support.servers import redis_server

TURN = 2**24
LIMIT = 2**48
RANK = 2**49
"""One priority in a turn's score."""
WEIGHTS = {"!a": 1, "!b": 3, "c": 1, "d": 2, "e": 7, None: 1}


class StorePair:
    """The same queue in Redis and in the memory model; Redis's virtual time can be moved."""

    def __init__(self, redis: Store, clock: FakeClock, prefix: str) -> None:
        self.clock = clock
        self.redis = redis
        self.memory = open_store("memory://", clock=clock)
        self._keys = Keys(prefix)

    def enqueue(self, *codes: str | None, priority: int = 0) -> None:
        messages = [message(partition=code, weight=WEIGHTS[code], priority=priority) for code in codes]
        for store in (self.redis, self.memory):
            store.enqueue(Enqueue(messages=messages))

    def claim(self, count: int = 1) -> list[tuple[Delivery, Delivery]]:
        """The same tasks from both, or the test fails."""
        claim = Claim(queues=["q"], limit=count, worker="w")
        ours, model = (store.claim(claim).deliveries for store in (self.redis, self.memory))
        assert [d.id for d in ours] == [d.id for d in model]
        return list(zip(ours, model, strict=True))

    def settle(self, outcome: Ack | Retry, pairs: list[tuple[Delivery, Delivery]]) -> None:
        for store, which in ((self.redis, 0), (self.memory, 1)):
            store.settle(Settle(items=[Settlement(pair[which], outcome) for pair in pairs]))

    def tidy(self) -> None:
        for store in (self.redis, self.memory):
            store.maintain(Maintain())

    def _command(self, *command: str | bytes) -> list[bytes]:
        arguments = [word.decode() if isinstance(word, bytes) else word for word in command]
        reply = admin(redis_server(), *arguments)
        return reply if isinstance(reply, list) else [reply]

    def v(self) -> int:
        """The clock of priority 0."""
        return self._clocks()["0"]

    def _clocks(self) -> dict[str, int]:
        text = self._command("GET", self._keys.of_queue("clocks", "q"))[0].decode()
        return {field: int(number) for field, number in re.findall(r"(\w+)=(\d+)", text)}

    def move(self, by: int) -> None:
        """Add to the virtual time and all tags, which preserves the serving order."""
        clocks = {"0": 0, "u0": 0, "5": 0, "u5": 0} | self._clocks()
        text = "".join(f"{field}={number + by}," for field, number in clocks.items())
        self._command("SET", self._keys.of_queue("clocks", "q"), text)
        key = self._keys.of_queue("flows", "q")
        pairs = self._command("HGETALL", key)
        for code, text in zip(pairs[::2], pairs[1::2], strict=True):
            live, tag, rest_of = text.decode().split(",", 2)
            self._command("HSET", key, code, f"{live},{int(tag) + by},{rest_of}")
        for spec in (1, 2):
            key = self._keys.of_spec("turns", spec, "q")
            for code in self._command("ZRANGE", key, "0", "-1"):
                self._command("ZINCRBY", key, str(by), code)

    def tags(self) -> dict[str, int]:
        """The tags of the partitions that may run, by code."""
        scores = self._command("ZRANGE", self._keys.of_spec("turns", 1, "q"), "0", "-1", "WITHSCORES")
        return {code.decode(): int(float(s)) % RANK for code, s in zip(scores[::2], scores[1::2], strict=True)}


@pytest.fixture(params=["redis", "redis-nolua"])
def stores(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[StorePair]:
    clock = FakeClock()
    store = STORES[request.param](clock, tmp_path)
    yield StorePair(store, clock, f"{tmp_path.name}:")
    store.flush()
    store.close()


@pytest.mark.parametrize("seed", range(3))
def test_rebase_preserves_claim_order(stores: StorePair, seed: int) -> None:
    """Claims, retries and newcomers around the limit give the memory model's answers, which has no limit."""
    rng = random.Random(seed)
    codes = list(WEIGHTS)
    for code in codes:
        stores.enqueue(*[code] * 6)
    for _ in range(10):
        stores.settle(Ack(), stores.claim())
    stores.move(LIMIT - stores.v() - 3 * TURN)
    highest = 0
    for step in range(150):
        pairs = stores.claim(rng.choice([1, 1, 1, 2, 4]))
        if pairs and rng.random() < 0.2:
            stores.settle(Retry(rng.choice([0, 2_000_000])), pairs[:1])
            stores.settle(Ack(), [pair for pair in pairs[1:] if pair[0].partition != pairs[0][0].partition])
        else:
            stores.settle(Ack(), pairs)
        stores.enqueue(*rng.choices(codes, k=rng.choice([0, 1, 2, 3])))
        if step % 10 == 9:
            stores.clock.advance(1)
            highest = max(highest, stores.v())
            stores.tidy()
    assert highest > LIMIT
    assert stores.v() < LIMIT


def test_clocks_of_an_aging_queue_with_turns_are_rebased(stores: StorePair) -> None:
    stores.redis.configure_queues({"q": QueueConfig(order="aging", share="starts")})
    stores.enqueue("c", "d")
    stores.move(LIMIT)
    stores.tidy()
    assert stores.v() < LIMIT


def test_rebase_preserves_accounts(stores: StorePair) -> None:
    for share in ["starts", "time"] * 65:  # each change advances the clocks
        for store in (stores.redis, stores.memory):
            store.configure_queues({"q": QueueConfig(share=share)}, overwrite=True)
    stores.enqueue(*["c", "d", None] * 20)
    assert stores.v() > LIMIT
    for step in range(40):
        for store, delivery in zip((stores.redis, stores.memory), stores.claim()[0], strict=True):
            store.settle(Settle(items=[Settlement(delivery, Ack(), step % 7 * 1_000_000)]))
        if step == 10:
            stores.tidy()
    assert stores.v() < LIMIT


def test_rebase_preserves_tag_distances(stores: StorePair) -> None:
    """Each partition keeps its lead in turns, with and without a weight."""
    for _ in range(5):
        stores.enqueue("c", "d", "e", None)
    stores.settle(Ack(), stores.claim(7))
    stores.move(LIMIT + 1 - stores.v())
    v, tags = stores.v(), stores.tags()
    stores.tidy()
    assert 0 <= stores.v() < LIMIT
    assert {code: tag - stores.v() for code, tag in stores.tags().items()} == {
        code: tag - v for code, tag in tags.items()
    }
    while pairs := stores.claim():
        stores.settle(Ack(), pairs)


def test_an_urgent_flood_before_the_limit_leaves_the_others_in_order(stores: StorePair) -> None:
    """Flows that wait at a lower priority have tags far behind; when their turn comes it is still the first's."""
    stores.enqueue("e", "d", "c", "!b", "!a")
    stores.enqueue(*["c", "d"] * 10, priority=5)
    for _ in range(20):
        stores.settle(Ack(), stores.claim())
    stores.move(LIMIT + 1 - stores.v())
    stores.tidy()
    for _ in range(5):
        stores.settle(Ack(), stores.claim())
