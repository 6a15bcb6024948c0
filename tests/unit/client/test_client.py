"""The client and its workers against a real server."""

import asyncio
import contextlib
import json
import os
import socket
import threading
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import httpcore2
import pytest

from taskmq._server.permissions import Grant
from taskmq.client import (
    AsyncClient,
    AsyncWorker,
    Client,
    ConfigError,
    Credentials,
    Dead,
    Execution,
    IdempotencyConflict,
    InvalidArgument,
    NotFound,
    OutcomeUnknown,
    PayloadTooLarge,
    PermissionDenied,
    RetryLater,
    RevisionConflict,
    Scope,
    TransportUnavailable,
    Unauthenticated,
    Worker,
)
from taskmq.client import requests as calls
from taskmq.client.requests import fields_of
from taskmq.state import Progress
from tests.unit.server.kit import LOOPBACK, Running

UNKNOWN_TOKEN = Credentials(token="tmq_" + "0" * 16 + "_" + "a" * 43)


def client(tenant: Running, **options: Any) -> Client:
    return Client(tenant.url, tenant.credentials(), **options)


def test_a_client_that_is_closed_while_it_connects_leaves_nothing_open(
    tenant: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A call that another thread has just begun gets its answer, and its connection ends with it."""
    api, connect, sockets = client(tenant), httpcore2.SyncBackend.connect_tcp, []

    def closed_meanwhile(*args: Any, **options: Any) -> httpcore2.NetworkStream:
        api.close()
        stream = connect(*args, **options)
        sockets.append(stream.get_extra_info("socket"))
        return stream

    monkeypatch.setattr(httpcore2.SyncBackend, "connect_tcp", closed_meanwhile)
    assert api.submit_task("k", queue="initial", handler="h").state == "QUEUED"
    assert [connection.fileno() for connection in sockets] == [-1]


def test_credentials_file_is_read_again_after_a_refusal(tenant: Running, tmp_path: Path) -> None:
    path = tmp_path / "shop.json"
    path.touch(0o600)
    path.write_text(json.dumps({"format": 1, "token": f"tmq_{'0' * 16}_{'x' * 43}"}))
    with Client(tenant.url, str(path)) as client:
        with pytest.raises(Unauthenticated):
            client.submit_task("first", handler="h", queue="initial")
        path.write_text(json.dumps({"format": 1, "token": tenant.token}))
        assert client.submit_task("second", handler="h", queue="initial").state == "QUEUED"


def test_a_task_is_submitted_found_and_cancelled(tenant: Running) -> None:
    with client(tenant) as api:
        task = api.submit_task("k", queue="initial", handler="h", payload={"n": 2**70}, priority=3, delay=60)
        assert (task.state, task.priority, task.duplicate) == ("SCHEDULED", 3, False)
        assert api.submit_task("k", queue="initial", handler="h", payload={"n": 2**70}, priority=3, delay=60).duplicate
        with pytest.raises(IdempotencyConflict) as conflict:
            api.submit_task("k", queue="initial", handler="h")
        assert (conflict.value.task_id, conflict.value.status) == (task.task_id, 409)
        assert conflict.value.differs == ("payload", "priority", "available_at")
        assert api.get_task(task.task_id).payload == {"n": 2**70}
        assert [listed_task.task_id for listed_task in api.list_tasks(queue="initial")] == [task.task_id]
        assert api.why_task(task.task_id)[0].rule == "not_due"
        assert api.cancel_task(task.task_id).state == "CANCELLED"
        assert api.replay_task(task.task_id, expected_replay_count=0).replay_count == 1
        with pytest.raises(NotFound):
            api.get_task("0" * 32)


def test_many_tasks_are_submitted_in_batches(tenant: Running) -> None:
    items = [{"key": f"k{i}", "queue": "initial", "handler": "h", "priority": 10 * (i == 3)} for i in range(5)]
    with client(tenant) as api:
        with pytest.raises(InvalidArgument):
            api.submit_tasks(items)
        items[3] = {"key": "big", "queue": "initial", "handler": "h", "payload": "x" * 300_000}
        answers = api.submit_tasks(items)
    assert isinstance(answers[3], PayloadTooLarge)
    assert sum(not isinstance(result, Exception) for result in answers) == 4


def test_queues_are_managed(tenant: Running) -> None:
    with client(tenant) as api:
        queue = api.create_queue("mail", weight=3)
        assert api.create_queue("mail", weight=3).queue_id == queue.queue_id
        changed = api.update_queue(queue.queue_id, if_match=queue.revision, weight=None, max_running=5)
        assert (changed.weight, changed.max_running) == (1, 5)
        with pytest.raises(RevisionConflict):
            api.update_queue(queue.queue_id, if_match=1, weight=2)
        assert api.pause_queue(queue.queue_id).paused
        assert not api.resume_queue(queue.queue_id).paused
        assert {q.name for q in api.list_queues()} == {"initial", "mail"}
        assert api.purge_queue(queue.queue_id) == 0
        assert list(api.list_partitions(queue.queue_id)) == []
        assert api.delete_queue(queue.queue_id)


def test_schedules_are_created_and_managed(tenant: Running) -> None:
    noon = datetime(2029, 1, 1, 12, tzinfo=UTC)
    task = {"queue": "initial", "handler": "h", "timeout": 5, "deadline": timedelta(minutes=1)}
    definition = {"task": task, "trigger": {"type": "interval", "every": 3600}, "jitter": 60, "start_at": noon}
    with client(tenant) as api:
        created = api.create_schedule("hourly", definition)
        assert (created.definition["task"]["timeout_ms"], created.definition["jitter_ms"]) == (5000, 60_000)
        assert api.create_schedule("hourly", created.definition) == created
        assert noon <= api.next_firings(created.schedule_id, count=1)[0] < noon + timedelta(minutes=1)
        once = {**definition, "trigger": {"type": "once", "at": noon}}
        assert api.add_schedule_version(created.schedule_id, once, if_match=1).version == 2
        with pytest.raises(RevisionConflict):
            api.delete_schedule(created.schedule_id, if_match=1)
        assert [schedule_version.version for schedule_version in api.list_schedule_versions(created.schedule_id)] == [
            2,
            1,
        ]
        assert api.preview_trigger({"type": "cron", "expression": "0 3 * * *"}, count=1, after=noon) == [
            noon + timedelta(hours=15)
        ]
        assert api.pause_schedule(created.schedule_id).paused
        past = datetime(2026, 1, 1, tzinfo=UTC)
        ran = [api.run_schedule(created.schedule_id, key, at=past) for key in ("a", "b")]
        assert [(firing.nominal_at, firing.duplicate) for firing in ran] == [(past, False), (past, True)]
        assert [firing.task_id for firing in api.list_firings(created.schedule_id)] == [ran[0].task_id]
        assert not api.resume_schedule(created.schedule_id).paused
        assert [listed_schedule.name for listed_schedule in api.list_schedules()] == ["hourly"]
        assert api.delete_schedule(created.schedule_id)
        with pytest.raises(NotFound):
            api.get_schedule(created.schedule_id)
        for wrong in ({"task": 5}, {"task": {"queue": "initial"}}, {"trigger": {"every": "soon"}, "jitter": -1}):
            with pytest.raises(InvalidArgument):
                api.create_schedule("wrong", wrong)


@pytest.mark.parametrize("priority", [True, 1.0, "1", 10, -1, None])
def test_wrong_types_fail_before_anything_is_sent(priority: Any) -> None:
    token = "tmq_" + "0" * 16 + "_" + "a" * 43
    with Client(f"http://{LOOPBACK}:9", Credentials(token=token)) as api, pytest.raises(InvalidArgument):
        api.submit_task("k", queue="q", handler="h", priority=priority)


@pytest.mark.parametrize(
    "wrong",
    [
        *({name: 5} for name in ("queue", "handler", "handler_version", "partition", "resource_key", "retry")),
        *({"max_attempts": value} for value in ("3", 2.0, True)),
        {"payload": {"a": [{1: 2}]}}, {"payload": "\ud800"}, {"delay": ""}, {"timeout": True}, {"available_at": "now"},
        *({"key": key} for key in (None, 5, "", "é", "a ", " a", "a\nb", "x" * 513)),
    ],
    ids=str,
)  # fmt: skip
def test_invalid_input_is_not_sent(wrong: dict[str, Any]) -> None:
    with Client(f"http://{LOOPBACK}:9", UNKNOWN_TOKEN) as api, pytest.raises(InvalidArgument):
        api.submit_task(**{"key": "k", "queue": "q", "handler": "h", **wrong})


def test_default_options_are_omitted() -> None:
    retry = {"backoff": "exponential", "base": 1, "cap": 300, "jitter": True}
    task = {"priority": 0, "payload": None, "handler_version": "v1", "payload_version": "v1"}
    call = calls.submit_task("k", "h", {"queue": "q", **task, "delay": 0, "retention": 604_800, "retry": retry})
    assert json.loads(call.body or b"") == {"queue": "q", "handler": "h"}
    assert b'"max_attempts":3' in (calls.submit_task("k", "h", {"max_attempts": 3}).body or b"")
    assert json.loads(calls.update_queue("0" * 32, None, {"weight": 1}).body or b"") == {"weight": 1}


def test_naive_datetime_and_non_json_payload_are_rejected() -> None:
    token = "tmq_" + "0" * 16 + "_" + "a" * 43
    with Client(f"http://{LOOPBACK}:9", Credentials(token=token)) as api:
        with pytest.raises(InvalidArgument):
            api.submit_task("k", queue="q", handler="h", available_at=datetime(2030, 1, 1))  # noqa: DTZ001
        with pytest.raises(InvalidArgument):
            api.submit_task("k", queue="q", handler="h", payload={1, 2})
        with pytest.raises(TransportUnavailable):
            Client(api.url, api.credentials, timeout=0.3).submit_task(
                "k", queue="q", handler="h", available_at=datetime(2030, 1, 1, tzinfo=UTC)
            )


def test_slow_response_times_out() -> None:
    """A call ends when its timeout is over, though the server says a little all the time and never ends."""
    is_finished = threading.Event()

    def trickle(listening: socket.socket) -> None:
        for _ in range(2):
            with listening.accept()[0] as peer, contextlib.suppress(OSError):
                peer.recv(65536)
                peer.sendall(b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: 1000000\r\n\r\n")
                while not is_finished.wait(0.02):
                    peer.sendall(b" ")

    async def patient(url: str) -> None:
        async with AsyncClient(url, UNKNOWN_TOKEN, timeout=0.2) as api:
            await api.get_task("0" * 32)

    with socket.create_server((LOOPBACK, 0)) as listening:
        serving = threading.Thread(target=trickle, args=(listening,))
        serving.start()
        url = f"http://{LOOPBACK}:{listening.getsockname()[1]}"
        with Client(url, UNKNOWN_TOKEN, timeout=0.2) as api, pytest.raises(OutcomeUnknown):
            api.get_task("0" * 32)
        with pytest.raises(OutcomeUnknown):
            asyncio.run(patient(url))
        is_finished.set()
        serving.join()


def test_configuration_is_checked_before_anything_is_sent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A bad URL, missing credentials, and a credentials file that is a link or readable by others raise ConfigError."""
    token = "tmq_" + "0" * 16 + "_" + "a" * 43
    good = Credentials(token=token)
    assert token not in repr(good)
    for name in ("TASKMQ_URL", "TASKMQ_CREDENTIALS_FILE"):
        monkeypatch.delenv(name, raising=False)
    for url, credentials in (
        (None, good),
        ("sqlite:///t.db", good),
        ("http://example.org", good),
        ("http://127.0.0.1:1", None),
        ("http://127.0.0.1:1", str(tmp_path / "missing")),
    ):
        with pytest.raises(ConfigError):
            Client(url, credentials)
    with pytest.raises(ConfigError, match="cannot read certificates"):
        Client("https://127.0.0.1:1", good, verify=str(tmp_path / "missing"))
    file = tmp_path / "c.json"
    file.write_text(json.dumps({"format": 1, "token": token, "url": "http://127.0.0.1:1", "later": 1}))
    file.chmod(0o644)
    with pytest.raises(ConfigError, match="chmod 600"):
        Client(credentials=str(file))
    file.chmod(0o600)
    Client(credentials=str(file)).close()
    os.symlink(file, tmp_path / "link")
    with pytest.raises(ConfigError, match="link"):
        Client(credentials=str(tmp_path / "link"))


def test_a_worker_runs_retries_and_gives_up(tenant: Running) -> None:
    calls: list[int] = []
    with client(tenant) as api:
        worker = Worker(api, ["initial"], capacity=3)

        @worker.handler("double")
        def double(execution: Execution) -> Any:
            return execution.payload * 2

        @worker.handler("flaky")
        def flaky(execution: Execution) -> Any:
            calls.append(execution.task.attempt)
            if execution.task.attempt == 1:
                raise RetryLater(0)
            raise Dead("enough")

        with worker:
            good = api.submit_task("a", queue="initial", handler="double", payload=21)
            bad = api.submit_task("b", queue="initial", handler="flaky")
            assert api.get_task(good.task_id, wait=10).result == 42
            ended = api.get_task(bad.task_id, wait=10)
            assert (ended.state, ended.reason, calls) == ("FAILED", "enough", [1, 2])
        assert worker.drain(0.0)


def test_final_progress_is_stored(tenant: Running) -> None:
    with client(tenant) as api:
        worker = Worker(api, ["initial"])

        @worker.handler("count")
        def count(execution: Execution) -> None:
            for done in (1, 2, 3):
                execution.progress(done, 3)

        with worker:
            task = api.submit_task("k", queue="initial", handler="count")
            assert api.get_task(task.task_id, wait=10).state == "SUCCEEDED"
    (info,) = tenant.store.get([task.task_id])
    assert info is not None
    assert info.progress == Progress(3, 3)


def test_tokens_are_created_listed_and_revoked(tenant: Running) -> None:
    secret, _ = tenant.grant(Grant("tokens:manage"), Grant("tasks:read"), environment=tenant.environment)
    with Client(tenant.url, tenant.credentials(secret)) as api:
        who = api.whoami()
        assert (who.application, who.environment) == ("app", tenant.environment)
        created = api.create_token("reader", ["tasks:read"], expires_at=datetime.now(UTC) + timedelta(hours=1))
        assert created.credentials.token not in repr(created)
        with Client(tenant.url, created.credentials) as reader:
            assert (reader.whoami().scopes, list(reader.list_tasks())) == ([Scope("tasks:read")], [])
        assert api.revoke_token(created.token_id)
        ends = {token.token_id: token.revoked_at is not None for token in api.list_tokens()}
        assert ends == {created.token_id: True, who.token_id: False}
        with pytest.raises(PermissionDenied):
            api.create_token("more", [Scope("tasks:submit")])
        with pytest.raises(InvalidArgument, match="list"):
            api.create_token("text", "tasks:read")


def test_worker_keeps_session_after_disconnect(tenant: Running) -> None:
    running, proceed = threading.Event(), threading.Event()
    with client(tenant) as api:
        worker = Worker(api, ["initial"])

        @worker.handler("slow")
        def slow(execution: Execution) -> Any:
            running.set()
            assert proceed.wait(20)
            return execution.task.epoch

        with worker:
            task = api.submit_task("a", queue="initial", handler="slow")
            assert running.wait(10)
            link = worker._link.socket
            assert link is not None
            link.close_socket()
            proceed.set()
            ended = api.get_task(task.task_id, wait=15)
            assert (ended.state, ended.attempt, ended.result) == ("SUCCEEDED", 1, 1)


def test_a_worker_with_a_wrong_token_stops(tenant: Running) -> None:
    token = "tmq_" + "0" * 16 + "_" + "a" * 43
    with Client(tenant.url, Credentials(token=token)) as api:
        worker = Worker(api, ["initial"], handlers={"h": lambda e: None})
        with pytest.raises(Unauthenticated):
            api.get_task("0" * 32)
        worker.start()
        assert worker._stopping.wait(10)
        worker.stop()
        assert isinstance(worker._failure, Unauthenticated)


def test_async_client_and_worker_run_task(tenant: Running) -> None:

    async def scenario() -> None:
        async with AsyncClient(tenant.url, tenant.credentials()) as api:
            worker = AsyncWorker(api, ["initial"], capacity=2)

            @worker.handler("h")
            async def h(execution: Execution) -> Any:
                await asyncio.sleep(0)
                return [execution.payload]

            async with worker:
                task = await api.submit_task("k", queue="initial", handler="h", payload=1)
                assert (await api.get_task(task.task_id, wait=10)).result == [1]
            assert [listed_task.state async for listed_task in api.list_tasks()] == ["SUCCEEDED"]
            definition = {"task": {"queue": "initial", "handler": "h"}, "trigger": {"type": "interval", "every": 3600}}
            schedule = await api.create_schedule("hourly", definition)
            assert [listed_schedule async for listed_schedule in api.list_schedules()] == [schedule]
            assert await api.delete_schedule(schedule.schedule_id)
            assert (await api.whoami()).environment_id == tenant.environment

    asyncio.run(scenario())


@pytest.mark.parametrize("options", [{"delay": -0.3}, {"available_at": timedelta(seconds=-1)}], ids=str)
def test_delay_that_has_passed_is_zero(options: dict[str, Any]) -> None:
    assert fields_of(options) == {"delay_ms": 0}
