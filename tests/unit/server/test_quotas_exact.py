"""Quotas hold exactly over two servers, two environments and fifty workers, on every database."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

from taskmq._model.ids import new_id
from taskmq._model.message import Message
from taskmq._protocol.queues import StartRate
from taskmq._server.database import connections, migrations, tenants
from taskmq._server.database import quotas as quota_rows
from taskmq._server.database.engine import Database
from taskmq._server.database.quotas import Quotas
from taskmq._server.quotas import KnownQuotas
from taskmq._server.stores import Stores
from taskmq._stores.base import Claim, Enqueue
from taskmq._stores.common.server_store import FinishTask, QuotaReached, StartTask
from taskmq.outcome import Ack
from tests.unit.server.databases import KINDS, database

CLIENTS = 50
HOUR = 3_600_000
"""A rate of so few an hour gives no token back while a test runs."""


class Deployment:
    """A database with an application of two environments; ``stores``: these, as each of two servers has them."""

    def __init__(self, url: str) -> None:
        migrations.up(url)
        self.database = Database(url)
        with self.database.write() as connection:
            scopes = [tenants.make_scope(connection, "a", "n", name) for name in ("one", "two")]
            tenants.make_scope(connection, "b", "other", "one")
        self.application_id = scopes[0].application_id
        self.servers = [Stores(url), Stores(url)]
        self.known = [KnownQuotas(self.database, server) for server in self.servers]
        self.stores = [server.of(scope.environment_id) for server in self.servers for scope in scopes]

    def bound(self, **quotas: object) -> None:
        """Set quotas, and let both servers know."""
        with self.database.write() as connection:
            _, revision = quota_rows.read(connection, self.application_id, lock=True)
            quota_rows.write(connection, self.application_id, Quotas(**quotas).normal(), revision)  # type: ignore[arg-type]
        with self.database.read() as connection:
            for quota_cache in self.known:
                quota_cache.refresh(connection)

    def close(self) -> None:
        for server in self.servers:
            server.close()
        self.database.close()


@pytest.fixture(scope="module", params=KINDS)
def deployment(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    with closing(Deployment(database(request.param, tmp_path_factory.mktemp("quotas")))) as location:
        yield location


def messages(count: int) -> list[Message]:
    """Tasks as the API makes them, each with a key."""
    ids = [new_id() for _ in range(count)]
    return [
        Message(id=task_id, queue="q", handler="h", version="v1", body=b'{"args":[null]}', key=task_id)
        for task_id in ids
    ]


def test_concurrent_requests_never_exceed_quota(deployment: Deployment) -> None:
    """Of fifty submits as many are taken as may wait; no more run at a time, nor start, than may."""
    rates = {"submit_rate": StartRate(45, HOUR), "start_rate": StartRate(30, HOUR)}
    deployment.bound(max_queued=40, max_running=5, **rates)
    changed = threading.Condition()
    running_count = started = peak = 0

    def submit(number: int) -> int:
        with suppress(QuotaReached):
            return len(deployment.stores[number % 4].enqueue(Enqueue(messages=messages(1))))
        return 0

    def work(number: int) -> None:
        nonlocal running_count, started, peak
        store, session = deployment.stores[number % 4], f"s{number}"
        claim = Claim(queues=["q"], limit=3, worker=session, handlers=[("h", "v1")], reservation=True)
        while started < 30:
            (claimed,) = store.exchange([], [claim])[1]
            deliveries = claimed.deliveries
            with changed:
                running_count, started = running_count + len(deliveries), started + len(deliveries)
                peak = max(peak, running_count)
                if not deliveries and started < 30:
                    changed.wait(1)
            assert all(
                store.steps(session, [StartTask(delivery.id, delivery.epoch, 30_000_000) for delivery in deliveries])
            )
            with changed:
                running_count -= len(deliveries)  # count before they finish, so that their successors are counted later
            store.steps(session, [FinishTask(delivery.id, delivery.epoch, Ack(None), "") for delivery in deliveries])
            with changed:
                changed.notify(len(deliveries) if started < 30 else CLIENTS)

    with ThreadPoolExecutor(CLIENTS) as executor:
        assert sum(executor.map(submit, range(CLIENTS))) == 40
        list(executor.map(work, range(CLIENTS)))
    assert started == 30
    assert 1 <= peak <= 5


def test_concurrent_connections_fill_quota_exactly(deployment: Deployment) -> None:
    """Of fifty that come at the same moment as many are let in; each that leaves, or dies, makes room for one."""
    deployment.bound(connections=7)
    now = deployment.stores[0].now()
    ids = [new_id() for _ in range(CLIENTS)]

    def come(connection_id: str, at: int = now) -> connections.Full | None:
        with deployment.database.write() as connection:
            return connections.take(connection, deployment.application_id, connection_id, at)

    with ThreadPoolExecutor(CLIENTS) as executor:
        answers = dict(zip(ids, executor.map(come, ids), strict=True))
    inside = [slot_id for slot_id, full in answers.items() if full is None]
    assert (len(inside), set(answers.values())) == (7, {None, connections.Full(7, 7)})
    with deployment.database.write() as connection:
        connections.leave(connection, inside[0])
    assert [come(new_id()), come(new_id())] == [None, (7, 7)]
    stale_at = now + connections.STALE_AFTER
    with deployment.database.write() as connection:
        connections.seen(connection, inside[1:4], stale_at)
        assert connections.count(connection, deployment.application_id, stale_at) == 3
    assert come(new_id(), stale_at) is None
