"""Long tasks through a server."""

import asyncio
import json
from dataclasses import dataclass
from typing import Annotated

import pytest
from cryptography.fernet import Fernet

from taskmq import App, Dead, Encrypted, MessageConflict, Retry, TaskFailed, current
from taskmq._server.permissions import Grant
from taskmq.client import Client
from taskmq.client.errors import FailedPrecondition, InvalidArgument, NotFound, PayloadTooLarge
from tests.support.signals import TIMEOUT
from tests.support.waiting import until
from tests.unit.client.names import own_name
from tests.unit.jobs.long_tasks.long_task_kit import cancel_during_a_step
from tests.unit.server.kit import Running


@dataclass
class Patient:
    name: Annotated[str, Encrypted]


def test_library_worker_is_resumed_by_a_message_over_http(tenant: Running) -> None:
    with App(tenant.url, credentials=tenant.credentials()) as app, Client(tenant.url, tenant.credentials()) as client:
        charges: list[int] = []

        @app.task
        def fulfil() -> object:
            current().checkpoint("charge", charges.append, 1)
            current().sleep("pause", 0.01)
            return current().receive("approval")

        handle = fulfil.enqueue()
        with app.worker():
            until(
                lambda: any(checkpoint.waiting and checkpoint.kind == "receive" for checkpoint in handle.checkpoints())
            )
            until(lambda: handle.state() == "RETRYING")  # the checkpoint is stored before the task is suspended
            assert [(hold.rule, hold.text) for hold in client.why_task(handle.id)] == [
                ("not_due", "it waits for a message")
            ]
            items = tenant.http.get(f"/v1/tasks/{handle.id}/checkpoints").json()["data"]["items"]
            assert [(checkpoint["kind"], checkpoint["waiting"]) for checkpoint in items] == [
                ("checkpoint", False),
                ("sleep", False),
                ("receive", True),
            ]
            with pytest.raises(InvalidArgument, match="control character"):
                client.send_message(handle.id, "a\nb")
            with pytest.raises(PayloadTooLarge):
                client.send_message(handle.id, "approval", "x" * 300_000)
            assert client.send_message(handle.id, "approval", {"by": "ada"})["duplicate"] is False
            assert (handle.result(TIMEOUT), charges) == ({"by": "ada"}, [1])
        assert client.send_message(handle.id, "approval", {"by": "ada"})["duplicate"] is True
        for name, problem in (("approval", "another value"), ("other", "has finished")):
            with pytest.raises(FailedPrecondition, match=problem):
                client.send_message(handle.id, name, 1)
        with pytest.raises(NotFound):
            client.send_message("0" * 32, "approval")


def test_compensated_failure_is_final_until_an_operator_asks_for_another_try(tenant: Running) -> None:
    with App(tenant.url, credentials=tenant.credentials()) as app:
        calls: list[str] = []

        async def ship() -> None:
            calls.append("ship")
            if "refund" not in calls:
                raise OSError("the carrier is down")

        @app.task(retry=Retry(max_attempts=2, base=0.01))
        async def fulfil() -> None:
            task = current()
            try:
                await asyncio.gather(task.acheckpoint("ship", ship), task.acheckpoint("label", int))
            except OSError:
                await task.acheckpoint("refund", calls.append, "refund")
                raise

        handle = fulfil.enqueue()
        with app.worker():
            with pytest.raises(TaskFailed, match="try_again"):
                handle.result(TIMEOUT)
            assert calls == ["ship", "refund"]
            assert handle.retry(try_again=["ship"])
            handle.result(TIMEOUT)
        assert calls == ["ship", "refund", "ship"]


def test_token_without_read_scope_does_not_learn_an_earlier_message(tenant: Running) -> None:
    with App(tenant.url, credentials=tenant.credentials()) as app:
        handle = app.ref("h").enqueue()
        handle.send("approval", "secret")
        sender = tenant.seen_by(*tenant.grant(Grant("tasks:submit"), environment=own_name(tenant)))
        with sender.http, App(tenant.url, credentials=sender.credentials()) as limited:
            body = {"task_id": handle.id, "key": "message:approval", "data": '{"value":1}'}
            assert sender.http.post("/v1/store/send_message", json=body).json()["data"]["existing"] is None
            limited.handle(handle.id).send("approval", "secret")
            with pytest.raises(MessageConflict):
                limited.handle(handle.id).send("approval", 1)


def test_children_topics_and_streams_through_a_server(tenant: Running) -> None:
    with App(tenant.url, credentials=tenant.credentials()) as app, Client(tenant.url, tenant.credentials()) as client:
        child = app.task(name="child")(lambda number: number * 2)

        @app.task
        def parent() -> object:
            task = current()
            task.emit(task.results([task.spawn(f"child-{number}", child.message(number)) for number in (1, 2)]))
            task.emit("line\nbreak")
            if (decision := task.receive("decision", topic="decisions")) == "wrong":
                raise Dead("wrong")
            return decision

        handle = parent.using(partition="tenant", headers={"a": "b"}).enqueue()
        url = f"/v1/tasks/{handle.id}/events"
        with app.worker():
            with tenant.http.stream("GET", url) as response:
                assert response.headers["content-type"] == "text/event-stream"
                assert next(response.iter_lines()) == "id: 1"
            until(lambda: handle.status().waiting_for == ["decision"])  # otherwise the retry repeats the events
            for duplicate in (False, True):
                assert client.post_message(handle.id, "decisions", "wrong", key="k")["duplicate"] is duplicate
            until(lambda: handle.state() == "FAILED")
            handle.post("decisions", "buy")
            assert handle.retry(from_checkpoint="decision")
            assert handle.result(TIMEOUT) == "buy"
        assert [event.value for event in handle.events()] == [[2, 4], "line\nbreak"]
        lines = tenant.http.get(url, headers={"Last-Event-ID": "1"}).text.splitlines()
        assert (lines[0], json.loads(lines[1].removeprefix("data: "))["value"]) == ("id: 2", "line\nbreak")
        assert lines[2:] == ["", "event: end", "data: null", ""]
        assert tenant.http.get(url, headers={"Last-Event-ID": "x"}).status_code == 400


@pytest.mark.parametrize("route", ["library", "http"])
def test_server_cancels_the_children_of_a_cancelled_parent(tenant: Running, route: str) -> None:
    with App(tenant.url, credentials=tenant.credentials()) as app, Client(tenant.url, tenant.credentials()) as client:

        @app.task
        def parent() -> None:
            current().result(current().spawn("child", app.ref("child", delay="1h").message()))

        handle = parent.enqueue()
        with app.worker():
            until(lambda: handle.status().waiting_for == ["child"])
        handle.cancel() if route == "library" else client.cancel_task(handle.id)
        assert app.handle(handle.checkpoints()[0].value).state() == "CANCELLED"


def test_write_of_a_step_reports_a_cancellation(tenant: Running) -> None:
    with App(tenant.url, credentials=tenant.credentials(), lease="10m") as app:
        assert cancel_during_a_step(app) == ("CANCELLED", [])


def test_returned_steps_fail_once_on_a_server(tenant: Running) -> None:
    with App(tenant.url, credentials=tenant.credentials()) as app:
        ship = app.task(name="ship")(lambda: None)
        handle = app.task(name="fulfil")(lambda: ship.step()).enqueue()
        with app.worker(), pytest.raises(TaskFailed, match="does not support workflows"):
            handle.result(TIMEOUT)
        assert handle.info().epoch == 1


def test_token_that_only_manages_tasks_can_run_a_delayed_task_now(tenant: Running) -> None:
    task_id = tenant.submit("later", delay_ms=3_600_000)["task_id"]
    manager = tenant.seen_by(*tenant.grant(Grant("tasks:manage"), environment=own_name(tenant)))
    with manager.http, App(tenant.url, credentials=manager.credentials()) as app:
        assert [app.handle(task_id).run_now() for _ in range(2)] == [True, False]
    assert tenant.task(task_id)["state"] == "QUEUED"


def test_server_streams_encrypted_events_as_ciphertext(tenant: Running) -> None:
    with App(tenant.url, credentials=tenant.credentials(), encryption_keys=[Fernet.generate_key()]) as app:
        handle = app.task(name="admit")(lambda: current().emit(Patient("Ada Lovelace"))).enqueue()
        with app.worker():
            handle.result(TIMEOUT)
        assert [event.value for event in handle.events()] == [{"name": "Ada Lovelace"}]
    lines = tenant.http.get(f"/v1/tasks/{handle.id}/events").text.splitlines()
    assert lines[2:] == ["", "event: end", "data: null", ""]
    assert list(json.loads(lines[1].removeprefix("data: "))["value"]["name"]) == ["$encrypted"]


@pytest.mark.parametrize("action", ["cancel", "store cancel", "purge queue", "purge partition"])
def test_cancelling_a_parent_needs_the_scope_for_its_descendants(tenant: Running, action: str) -> None:
    tenant.http.post("/v1/queues", json={"name": "other"}, headers={"Idempotency-Key": "other"}).raise_for_status()
    with App(tenant.url, credentials=tenant.credentials()) as app:
        grandchild = app.task(name="grandchild", queue="other")(lambda: None)

        @app.task(queue="initial")
        def child() -> None:
            current().result(current().spawn("grandchild", grandchild.message()))

        @app.task(queue="initial")
        def parent() -> None:
            current().result(current().spawn("child", child.message()))

        handle = parent.using(partition="tenant").enqueue()
        with app.worker(queues=["initial"]):
            until(lambda: len(list(app.tasks(queue="initial", state="retrying"))) == 2)
        queue_id = tenant.task(handle.id)["queue_id"]
        path, body = {
            "cancel": (f"/v1/tasks/{handle.id}/cancel", {}),
            "store cancel": ("/v1/store/cancel", {"ids": [handle.id]}),
            "purge queue": (f"/v1/queues/{queue_id}/purge", {"states": ["RETRYING"]}),
            "purge partition": (f"/v1/queues/{queue_id}/partitions", {"partition": "tenant", "action": "purge"}),
        }[action]
        grants = [Grant(scope, [queue_id]) for scope in ("tasks:manage", "queues:manage")]
        token, _ = tenant.grant(*grants, environment=own_name(tenant))

        with tenant.client(token) as limited:
            assert limited.post(path, json=body).status_code == 403
        assert [task.state.terminal for task in app.tasks()] == [False] * 3

        assert tenant.http.post(path, json=body).status_code == 200
        assert [task.state for task in app.tasks()] == ["CANCELLED"] * 3


@pytest.mark.parametrize("target", ["queue", "partition"])
def test_purge_cancels_the_children_of_a_woken_parent(tenant: Running, target: str) -> None:
    tenant.http.post("/v1/queues", json={"name": "other"}, headers={"Idempotency-Key": "other"}).raise_for_status()
    with App(tenant.url, credentials=tenant.credentials()) as app:
        child = app.task(name="child", queue="other")(lambda: None)

        @app.task(queue="initial")
        def parent() -> None:
            current().spawn("child", child.message())
            current().receive("approval")

        handle = parent.using(partition="tenant").enqueue()
        with app.worker(queues=["initial"]):
            until(lambda: handle.state() == "RETRYING")
        handle.send("approval", True)
        until(lambda: handle.state() == "QUEUED")
        queue_id = tenant.task(handle.id)["queue_id"]
        path, body = {
            "queue": (f"/v1/queues/{queue_id}/purge", {"states": ["QUEUED", "RETRYING"]}),
            "partition": (f"/v1/queues/{queue_id}/partitions", {"partition": "tenant", "action": "purge"}),
        }[target]
        token, _ = tenant.grant(Grant("queues:manage", [queue_id]), environment=own_name(tenant))

        with tenant.client(token) as limited:
            assert limited.post(path, json=body).status_code == 403
        assert tenant.http.post(path, json=body).status_code == 200
        assert [task.state for task in app.tasks()] == ["CANCELLED"] * 2
