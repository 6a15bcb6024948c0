"""Concurrent single submits share a transaction, and each gets the response that it would have got alone."""

import asyncio
import http.client
import json
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from typing import Any

import pytest

from taskmq._model.ids import new_id
from taskmq._server import auth, submit_groups
from taskmq._server.permissions import BOOTSTRAP, Grant, Identity
from taskmq._stores.base import Enqueue, Receipt
from taskmq.errors import TransportError, TransportUnavailable
from tests.support.waiting import until
from tests.unit.server.databases import KINDS, database
from tests.unit.server.kit import LOOPBACK, Running, running

on_sqlite = pytest.mark.parametrize("server", ["sqlite"], indirect=True)
on_every_database = pytest.mark.parametrize("server", KINDS, indirect=True)
PAST = "2020-01-01T00:00:00Z"


@pytest.fixture(scope="module")
def server(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Running]:
    path = tmp_path_factory.mktemp("node")
    url = database(request.param, path)
    with running(path, database_url=url, request_rate=1e6, request_burst=10**6, store_timeout=120) as started_server:
        yield started_server


class Group:
    """Submits that wait for one group. ``transactions`` has the keys of each call to the store, in order."""

    def __init__(self, tenant: Running, stack: ExitStack) -> None:
        self.tenant = tenant
        self.transactions: list[list[str | None]] = []
        self.connections: list[http.client.HTTPConnection] = []
        self.errors: dict[str | None, Exception] = {}
        """The error that the store raises for a transaction that contains a key."""
        self.blocked, self.released = threading.Event(), threading.Event()
        self._stack = stack
        self._enqueue = tenant.store.enqueue

    def enqueue(self, params: Enqueue) -> list[Receipt]:
        keys = [message.key for message in params.messages]
        if keys == ["blocker"]:
            self.blocked.set()
            assert self.released.wait(60)
        elif keys:
            self.transactions.append(keys)
        for key in self.errors.keys() & keys:
            raise self.errors[key]
        return self._enqueue(params)

    def send(self, key: str, token: str | None = None, **fields: Any) -> http.client.HTTPConnection:
        """Send a submit on a new connection without reading the response."""
        connection = http.client.HTTPConnection(LOOPBACK, self.tenant.port, timeout=60)
        self._stack.enter_context(closing(connection))
        headers = {"Authorization": f"Bearer {token or self.tenant.token}", "Content-Type": "application/json"}
        body = json.dumps({"queue": "initial", "handler": "h", **fields})
        connection.request("POST", "/v1/tasks", body, {**headers, "Idempotency-Key": key})
        return connection

    def add(self, key: str, token: str | None = None, **fields: Any) -> None:
        """Send a submit and wait until it has joined the group."""
        self.connections.append(self.send(key, token, **fields))
        waiting_submits = self.tenant.application.node.submits._waiting
        until(lambda: len(waiting_submits.get(self.tenant.environment, ())) == len(self.connections))

    def commit(self) -> tuple[list[int], list[dict[str, Any]]]:
        """Let the group run. Return the status, and the data or error, of each response."""
        self.released.set()
        responses = [connection.getresponse() for connection in self.connections]
        bodies = [json.loads(response.read()) for response in responses]
        return [response.status for response in responses], [body.get("data") or body["error"] for body in bodies]


@contextmanager
def gathering(tenant: Running) -> Iterator[Group]:
    """Block the environment with a submit to another queue, so that the following submits form one group."""
    assert tenant.http.post("/v1/queues", json={"name": "blocker"}).status_code == 201
    with ExitStack() as stack, pytest.MonkeyPatch.context() as patch:
        group = Group(tenant, stack)
        patch.setattr(tenant.store, "enqueue", group.enqueue)
        stack.callback(group.released.set)
        group.send("blocker", queue="blocker")
        assert group.blocked.wait(60)
        yield group


def stored(tenant: Running, queue: str = "initial") -> list[str]:
    """Return the ids of a queue's tasks, oldest first."""
    page = tenant.http.get("/v1/tasks", params={"queue": queue, "order": "asc"}).json()["data"]
    return [task["task_id"] for task in page["items"]]


@on_every_database
def test_concurrent_submits_share_a_transaction_and_return_the_stored_tasks(tenant: Running) -> None:
    options: list[dict[str, Any]] = [
        {},
        {"payload": {"b": [1.5, 2**70, None], "a": "é\0"}, "payload_version": "v2", "handler_version": "v3"},
        {"payload": "x" * 40_000, "priority": 7, "max_attempts": 2, "timeout_ms": 5000, "retention_ms": 60_000},
        {"delay_ms": 600_000, "expires_ms": 700_000, "deadline_ms": 800_000, "queue": "aging", "priority": 3},
        {"available_at": PAST, "partition": "!p", "partition_weight": 2, "payload": False},
        {"resource_key": "r", "resource_max_running": 2, "resource_rate": {"count": 5, "period_ms": 1000}},
    ]
    assert tenant.http.post("/v1/queues", json={"name": "aging", "order": "aging"}).status_code == 201
    with gathering(tenant) as group:
        for number, fields in enumerate(options):
            group.add(str(number), **fields)
        statuses, tasks = group.commit()
    assert statuses == [201] * 6
    assert group.transactions == [list("012345")]
    assert tasks == [tenant.task(task["task_id"]) for task in tasks]


@on_every_database
def test_invalid_and_conflicting_submits_fail_alone(tenant: Running) -> None:
    old = tenant.submit("old", payload=1)
    with gathering(tenant) as group:
        group.add("a")
        group.add("old", payload=2)
        group.add("late", expires_at=PAST)
        group.add("large", payload="x" * 300_000)
        group.add("time", available_at="2030-02-30T00:00:00Z")
        group.add("old", payload=1)
        group.add("b")
        statuses, results = group.commit()
    assert statuses == [201, 409, 400, 413, 400, 200, 201]
    assert results[1]["details"] == {"task_id": old["task_id"], "differs": ["payload"]}
    assert [error["field"] for error in results[2:5]] == ["expires_at", "payload", "available_at"]
    assert results[5] == old
    assert group.transactions[-1] == ["a", "b"]
    assert stored(tenant) == [old["task_id"], results[0]["task_id"], results[6]["task_id"]]


@on_every_database
def test_key_repeated_within_a_transaction_creates_one_task(tenant: Running) -> None:
    with gathering(tenant) as group:
        group.add("k", expires_at=PAST)
        group.add("k", payload=1)
        group.add("k", payload=1)
        group.add("k", payload=1, timeout_ms=5000)
        group.add("k", payload=2)
        group.add("k", payload=1, delay_ms=60_000)
        statuses, results = group.commit()
    assert statuses == [400, 201, 200, 200, 409, 409]
    assert results[1] == results[2] == results[3]
    assert [error["details"]["differs"] for error in results[4:]] == [["payload"], ["available_at"]]
    assert stored(tenant) == [results[1]["task_id"]]


@on_every_database
def test_full_queue_rejects_only_the_submits_that_do_not_fit(tenant: Running) -> None:
    assert tenant.http.post("/v1/queues", json={"name": "small", "max_queued": 2}).status_code == 201
    with gathering(tenant) as group:
        for key in "abca":
            group.add(key, queue="small")
        group.add("d")
        group.add("e")
        statuses, results = group.commit()
    assert statuses == [201, 201, 429, 200, 201, 201]
    assert ["d", "e"] in group.transactions
    assert results[2]["details"].items() >= {"limit": "queue.max_queued", "max": 2, "current": 2}.items()
    assert [tenant.task(task["task_id"]) for task in results[:2]] == results[:2]


@on_every_database
@pytest.mark.parametrize(
    ("quota", "code"),
    [({"max_queued": 3}, "QUOTA_EXCEEDED"), ({"submit_rate": {"count": 3, "period_ms": 3_600_000}}, "RATE_LIMITED")],
)
def test_quota_rejects_only_the_submits_that_do_not_fit(server: Running, quota: dict[str, Any], code: str) -> None:
    """The blocking submit uses one of the three tasks that the quota allows."""
    name, scopes = new_id(), [Grant(scope) for scope in (*BOOTSTRAP, "limits:manage")]
    team = server.seen_by(*server.grant(*scopes, application=name, namespace=name))
    with closing(team.http):
        assert team.http.put("/v1/limits/application", json=quota).status_code == 200
        with gathering(team) as group:
            for key in "abcd":
                group.add(key)
            statuses, results = group.commit()
        assert (statuses, results[3]["code"], len(stored(team))) == ([201, 201, 429, 429], code, 2)


@on_every_database
def test_submit_to_a_queue_deleted_meanwhile_fails_alone(tenant: Running) -> None:
    queue = tenant.http.post("/v1/queues", json={"name": "doomed"}).json()["data"]
    with gathering(tenant) as group:
        group.add("a", queue="doomed")
        group.add("b")
        assert tenant.http.delete(f"/v1/queues/{queue['queue_id']}").is_success
        assert group.commit()[0] == [404, 201]


@on_sqlite
@pytest.mark.parametrize(
    ("error", "statuses"),
    [
        (TransportError("the database rejects a value"), [201, 503, 201]),
        (ZeroDivisionError(), [201, 500, 201]),
        (TransportUnavailable("the database is down"), [503, 503, 503]),
    ],
)
def test_store_error_fails_the_whole_group_only_in_an_outage(
    tenant: Running, error: Exception, statuses: list[int]
) -> None:
    with gathering(tenant) as group:
        group.errors["b"] = error
        for key in "abc":
            group.add(key)
        assert group.commit()[0] == statuses
    assert len(stored(tenant)) == statuses.count(201)


@on_sqlite
def test_committed_submit_is_acknowledged_if_its_task_cannot_be_read(tenant: Running) -> None:
    def unavailable(_: object) -> None:
        raise TransportUnavailable("the database is down")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tenant.store, "get", unavailable)
        task = tenant.submit("k")
    assert stored(tenant) == [task["task_id"]]


@on_sqlite
def test_disconnected_client_does_not_affect_its_group(tenant: Running) -> None:
    with gathering(tenant) as group:
        for key in "abc":
            group.add(key)
        group.connections.pop(0).close()
        statuses, tasks = group.commit()
    assert statuses == [201, 201]
    assert stored(tenant)[-2:] == [task["task_id"] for task in tasks]


@on_sqlite
def test_submit_that_times_out_before_its_group_is_not_stored(tenant: Running) -> None:
    node = tenant.application.node
    with gathering(tenant) as group:
        with pytest.MonkeyPatch.context() as patch:
            tenant.http.get("/v1/tasks", params={"queue": "initial"})  # caches the token and the queue
            patch.setattr(node, "settings", replace(node.settings, store_timeout=0.2))
            assert json.loads(group.send("impatient").getresponse().read())["error"]["code"] == "TIMEOUT"
        group.add("patient")
        assert group.commit()[0] == [201]
    assert group.transactions == [["patient"]]


@on_sqlite
def test_groups_are_limited_in_size_and_keep_the_order(tenant: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(submit_groups, "MAX_GROUP", 2)
    with gathering(tenant) as group:
        for key in "abcde":
            group.add(key)
        assert group.commit()[0] == [201] * 5
    assert group.transactions == [["a", "b"], ["c", "d"], ["e"]]


@on_sqlite
def test_blocked_group_does_not_delay_another_environment(tenant: Running) -> None:
    other = tenant.tenant(new_id())
    with closing(other.http), gathering(tenant) as group:
        group.add("k")
        assert other.submit("k")["state"] == "QUEUED"
        assert group.commit()[0] == [201]


def test_concurrent_requests_share_one_token_query() -> None:
    """The query survives the cancellation of the request that started it."""
    identity, queries = Identity("t", "a", "a", "n", "e", "e", ()), []

    async def look_up(token_id: str, secret: str | None, session: str | None) -> Identity:
        queries.append(token_id)
        await asyncio.sleep(0)
        return identity

    async def identify_concurrently() -> list[Identity]:
        tokens = auth.Tokens(look_up, 1, 1)
        tokens.session_key = b"key"
        session = tokens.session("t")
        first, *waiters = [asyncio.create_task(tokens.identify(session)) for _ in range(3)]
        await asyncio.sleep(0)
        first.cancel()
        return await asyncio.gather(*waiters)

    assert asyncio.run(identify_concurrently()) == [identity, identity]
    assert queries == ["t"]
