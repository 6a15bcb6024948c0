"""A node on PostgreSQL and MariaDB: lock contention, fairness over wss://, and the example."""

import asyncio
import json
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from sqlalchemy import text
from websockets.asyncio.client import ClientConnection, connect

from taskmq._model.ids import new_id
from taskmq._model.message import Message
from taskmq._protocol.codes import SUBPROTOCOL
from taskmq._server.claims.actions import Start
from taskmq._server.claims.scheduler import ClaimPool
from taskmq._stores.base import Enqueue
from tests.unit.server.commands import ROOT
from tests.unit.server.databases import database
from tests.unit.server.kit import Running, Socket, running, token

LINES = "submitted_priorities=0,9,4 executed_priorities=9,4,0\ncompleted=3 attempts_per_task=1 worker_drained=true\n"


@pytest.fixture(scope="module", params=["postgresql", "mariadb"])
def server(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Running]:
    path = tmp_path_factory.mktemp("node")
    with running(
        path, database_url=database(request.param, path), request_rate=1e6, request_burst=10**6
    ) as started_server:
        yield started_server


@pytest.fixture
def secure(tenant: Running, tmp_path: Path, certificate: tuple[str, str]) -> Iterator[Running]:
    """Another node over the same database, with TLS. The blocking client's two threads do not share a TLS line well."""
    database_url, (cert, key) = tenant.settings.database_url, certificate
    with running(
        tmp_path, database_url=database_url, tls_cert=cert, tls_key=key, node="n2", request_rate=1e6
    ) as started_server:
        yield started_server


@contextmanager
def locked(tenant: Running, *statements: str) -> Iterator[None]:
    """Hold the locks of these statements in another transaction."""
    with tenant.database.engine.connect() as connection:
        for statement in statements:
            connection.execute(text(statement))
        try:
            yield
        finally:
            connection.rollback()
            if connection.dialect.name != "postgresql":
                connection.execute(text("UNLOCK TABLES"))
                connection.rollback()


def queue_lock(tenant: Running, queue_id: str) -> str:
    """What claims, starts and finishes of a queue lock, too."""
    return f"SELECT * FROM taskmq_queues WHERE name='{queue_id}' AND namespace='{tenant.environment}' FOR UPDATE"


def test_renewals_do_not_wait_for_queue_lock(tenant: Running) -> None:
    with Socket(tenant) as worker, Socket(tenant) as other:
        worker.hello()
        other.hello()
        tenant.submit("k")
        tenant.submit("l")
        task = worker.take()
        with locked(tenant, queue_lock(tenant, task["queue_id"])):
            other.say(type="claim", ref=1, queues=["initial"], n=1)  # hangs
            worker.say(type="finish", ref=10, outcome="success", **token(task))
            worker.ref = 10
            assert worker.ask("renew", items=[token(task)])["lost"] == []
        assert other.answer(1)["type"] == "dispatch"
        assert worker.stray[-1:] == [] or worker.stray[-1]["type"] == "finished"


def test_a_lock_on_the_tasks_table_delays_no_heartbeat(tenant: Running) -> None:
    """Empty renewals and /healthz are answered while it is held, one that needs the table afterwards."""
    postgres = tenant.database.engine.dialect.name == "postgresql"
    lock = "LOCK TABLE taskmq_tasks IN ACCESS EXCLUSIVE MODE" if postgres else "LOCK TABLES taskmq_tasks WRITE"
    with Socket(tenant) as worker:
        worker.hello()
        tenant.submit("k")
        task = worker.take()
        with locked(tenant, lock):
            worker.say(type="renew", ref=10, items=[token(task)])  # needs the table
            worker.ref = 10
            for _ in range(5):
                assert worker.ask("renew", items=[])["type"] == "renewed"
            assert tenant.http.get("/healthz").status_code == 200
        assert worker.answer(10)["lost"] == []
        assert worker.ask("finish", **token(task), outcome="success")["state"] == "SUCCEEDED"


@pytest.mark.parametrize("server", ["postgresql"], indirect=True, scope="module")  # elsewhere starts lock the queue
def test_start_racing_reaper_is_rejected(tenant: Running) -> None:
    """Starts of plain tasks do not take their queue's lock on PostgreSQL; the row's own lock keeps the two apart."""
    with Socket(tenant) as worker:
        worker.hello()
        tenant.submit("k")
        (task,) = worker.claim()
        back = text("UPDATE taskmq_tasks SET state=1, worker=NULL, due_at=NULL WHERE id=:id")
        with tenant.database.write() as connection:
            connection.execute(back, {"id": task["task_id"]})
            worker.say(type="start", ref=10, **token(task))
            with pytest.raises(TimeoutError):
                worker.hear(0.3)
        assert worker.hear()["code"] == "LEASE_LOST"
    (info,) = tenant.store.get([task["task_id"]])
    assert info is not None
    assert (info.state, info.started_at) == ("QUEUED", None)


# ── turns ──


def applications(tenant: Running, queues: dict[str, int], tasks: int) -> dict[str, tuple[str, list[str], str]]:
    """For each application its token, queues and id, every queue with tasks."""
    applications = {}
    for name, count in queues.items():
        secret, environment = tenant.grant(application=name, namespace=f"ns-{name}", environment=new_id())
        with tenant.client(secret) as http:
            names = [f"{name}{i}" for i in range(count)]
            ids = [http.post("/v1/queues", json={"name": n}).json()["data"]["queue_id"] for n in names]
        store = tenant.application.node.stores.of(environment)
        for queue_id in ids:
            numbers = range(max(10, tasks // count))
            store.enqueue(Enqueue(messages=[message(queue_id) for _ in numbers]))
        applications[name] = (secret, names, environment)
    return applications


def message(queue_id: str) -> Message:
    return Message(id=new_id(), queue=queue_id, handler="h", version="v1", body=b'{"args":[null]}')


async def worker(tenant: Running, secret: str, name: str) -> ClientConnection:
    headers = {"Authorization": f"Bearer {secret}"}
    link = await connect(
        f"{tenant.url.replace('http', 'ws', 1)}/v1/workers/connect", additional_headers=headers,
        subprotocols=[SUBPROTOCOL], compression=None, ssl=tenant.trusted, open_timeout=30,  # type: ignore[list-item]
    )  # fmt: skip
    hello = {"type": "hello", "protocol": 1, "worker_id": name, "capabilities": [{"handler": "h"}], "capacity": 1000}
    await link.send(json.dumps(hello))
    welcome = json.loads(await link.recv())
    assert welcome["type"] == "welcome", welcome
    return link


async def claim_on(link: ClientConnection, queue: str, until: asyncio.Event) -> None:
    """Keep claiming until no tasks are left."""
    ref = 0
    while not until.is_set():
        ref += 1
        await link.send(json.dumps({"type": "claim", "ref": ref, "queues": [queue], "n": 1}))
        while json.loads(await link.recv()).get("ref") != ref:
            pass


class Watched(ClaimPool):
    """A pool that tells whose statements it starts, and who else could have had the turn."""

    __slots__ = ("turns",)

    def _start(self, request: Any) -> Start:
        line = self._line.items()
        able = {app for app, lanes in line if any(any(map(self._has_budget, lane)) for lane in lanes.values())}
        self.turns.append((request.app, able))
        return ClaimPool._start(self, request)


def watch(tenant: Running, slots: int) -> Watched:
    """Install a claim pool that records its turns, while no claim is running."""
    pool = Watched(slots=slots, t0=time.monotonic())
    pool.turns = []
    tenant.application.node.claims.pool = pool
    return pool


class WorkerGroup(NamedTuple):
    """An application's connections to a node. Each claims from one of these queues."""

    node: Running
    secret: str
    count: int
    queues: list[str]


async def claiming(groups: Sequence[WorkerGroup], is_finished: Callable[[], bool]) -> None:
    """All of them claim all the time, until it is over."""
    async with asyncio.timeout(60):
        links = []
        for node, secret, count, queues in groups:
            for start in range(0, count, 20):
                numbers = range(start, min(start + 20, count))
                new_links = await asyncio.gather(*(worker(node, secret, f"{queues[0]}-{i}") for i in numbers))
                links += [(link, queues[i % len(queues)]) for i, link in zip(numbers, new_links, strict=True)]
        done = asyncio.Event()
        claims = [asyncio.create_task(claim_on(link, queue, done)) for link, queue in links]
        while not is_finished():  # noqa: ASYNC110 - there is no event for a turn
            await asyncio.sleep(0.01)
        done.set()
        await asyncio.gather(*claims)
        await asyncio.gather(*(link.close() for link, _ in links))


def check_turns(pool: Watched) -> None:
    """Check that no other application gets two turns while one is waiting."""
    for (last, before), (now, able) in pairwise(pool.turns):
        assert now != last or before & able == {now}, "two turns, while the other one waited for both"


def test_fifty_queues_and_a_hundred_connections_win_no_turns(secure: Running) -> None:
    """One statement at a time: while an application waits, the other one has at most one turn."""
    apps = applications(secure, {"A": 50, "B": 1}, 1000)
    pool = watch(secure, slots=1)
    groups = [WorkerGroup(secure, apps[name][0], count, apps[name][1]) for name, count in (("A", 100), ("B", 20))]

    def contested() -> Counter[str]:
        return Counter(app for app, able in pool.turns if len(able) == 2)

    asyncio.run(claiming(groups, lambda: contested().total() > 50))
    check_turns(pool)
    assert len(contested()) == 2
    fewer, larger = sorted(contested().values())
    assert larger - fewer <= max(4, larger * 0.2), contested()


def test_connections_that_are_spread_ten_to_one_win_no_turns(tenant: Running, tmp_path: Path) -> None:
    """At each of two nodes one application has ten and the other one, which waits for one claim of theirs at most."""
    apps = applications(tenant, {"E": 1, "F": 1}, 1000)
    with running(tmp_path, database_url=tenant.settings.database_url, node="n2", request_rate=1e6) as other:
        placements = ((tenant, "E", 10), (tenant, "F", 1), (other, "E", 1), (other, "F", 10))
        groups = [WorkerGroup(node, apps[name][0], count, apps[name][1]) for node, name, count in placements]
        pools = [watch(node, slots=1) for node in (tenant, other)]
        asyncio.run(claiming(groups, lambda: min(len(pool.turns) for pool in pools) > 50))
    for pool in pools:
        check_turns(pool)
        assert len({app for app, _ in pool.turns}) == 2


def test_hanging_claims_do_not_block_other_applications(tenant: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    """Not even when more of its claims and finishes have timed out than there are threads."""
    apps = applications(tenant, {"C": 1, "D": 1}, 100)
    watch(tenant, slots=4)
    node = tenant.application.node
    stuck, free = tenant.seen_by(apps["C"][0], apps["C"][2]), tenant.seen_by(apps["D"][0], apps["D"][2])
    with stuck.http, free.http, ExitStack() as stack:
        queue_id = stuck.http.get("/v1/queues", params={"name": "C0"}).json()["data"]["items"][0]["queue_id"]
        hanging = [stack.enter_context(Socket(stuck)) for _ in range(10)]
        other = stack.enter_context(Socket(free))
        for socket in (*hanging, other):
            socket.hello()
        (leased,) = hanging[0].claim(1, "C0")
        hanging[0].ask("start", **token(leased))
        monkeypatch.setattr(node, "settings", replace(node.settings, store_timeout=0.1))
        with locked(stuck, queue_lock(stuck, queue_id)):
            for socket in hanging:
                socket.say(type="claim", ref=10, queues=["C0"], n=1)
                socket.say(type="finish", ref=11, outcome="success", **token(leased))
            for socket in hanging:
                assert {socket.hear()["code"], socket.hear()["code"]} <= {"TIMEOUT", "UNAVAILABLE"}
            monkeypatch.undo()
            for _ in range(3):
                (task,) = other.claim(1, "D0")
                assert other.ask("start", **token(task))["type"] == "started"
        hanging[0].ref = 20
        assert hanging[0].ask("finish", outcome="success", **token(leased))["type"] == "finished"
        # The claims that timed out have run by now, or will run, and their tasks are handed back.
        (redelivered,) = hanging[0].claim(1, "C0")
        hanging[0].ask("start", **token(redelivered))
        assert stuck.task(redelivered["task_id"])["attempt"] == 1
        deadline = time.monotonic() + node.settings.reserve_ms / 2000  # before the claims would expire
        while (running_count := stuck.store.stats([queue_id])[0].running) != 1 and time.monotonic() < deadline:
            time.sleep(0.05)
        assert running_count == 1


# ── the example ──


def test_the_example_prints_exactly_its_two_lines(tenant: Running, tmp_path: Path) -> None:
    file = tmp_path / "c.json"
    file.touch(mode=0o600)
    file.write_text(json.dumps({"format": 1, "token": tenant.token}))
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("TASKMQ_")}
    variables = {"TASKMQ_URL": tenant.url, "TASKMQ_CREDENTIALS_FILE": str(file)}
    began = time.monotonic()
    done = subprocess.run(
        [sys.executable, "-W", "error", str(ROOT / "examples/priority/main.py")],
        env={**inherited, "PYTHONPATH": str(ROOT), **variables},
        capture_output=True, text=True, timeout=40, check=False,
    )  # fmt: skip
    assert (done.returncode, done.stdout, done.stderr) == (0, LINES, "")
    assert time.monotonic() - began < 25


def test_every_text_is_stored_and_a_deleted_queue_stays_closed(tenant: Running) -> None:
    """Emoji and NUL are taken in every text, and a node that remembers a deleted queue refuses tasks for it."""
    text = "😀\0"
    with Socket(tenant) as worker:
        assert worker.hello(sdk=text)["type"] == "welcome"
        created = tenant.submit("a", max_attempts=1)
        task = worker.take()
        cancelled = tenant.http.post(f"/v1/tasks/{created['task_id']}/cancel", json={"reason": text})
        assert cancelled.json()["data"]["state"] == "RUNNING"
        failure = {"type": text, "message": text, "traceback": text}
        assert worker.ask("finish", **token(task), outcome="dead", reason=text, error=failure)["state"] == "CANCELLED"
        tenant.submit("b")
        task = worker.take()
        assert worker.ask("finish", **token(task), outcome="dead", reason=text, error=failure)["state"] == "FAILED"
        assert tenant.task(task["task_id"])["error"]["message"] == "😀?"
    queue = tenant.http.post("/v1/queues", json={"name": "q"}).json()["data"]["queue_id"]
    cached_queue = tenant.application.node.remembered(tenant.environment, queue)
    assert cached_queue is not None
    assert tenant.http.delete(f"/v1/queues/{queue}").status_code == 200
    tenant.application.node.remember(cached_queue)
    response = tenant.http.post("/v1/tasks", json={"queue": "q", "handler": "h"}, headers={"Idempotency-Key": "k"})
    assert response.status_code == 404
