"""``App("https://…")``: running tasks through a server, within the token's scopes."""

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import httpx2
import pytest

from taskmq import App, Debounce, QueueConfig, Retry, RetryLater, current
from taskmq._model.envelope import Envelope, encode
from taskmq._model.ids import new_id
from taskmq._model.message import Message
from taskmq._model.queue import Limit, Partition
from taskmq._server.claims.driver import ClaimRefused
from taskmq._server.database import tenants
from taskmq._server.permissions import WORKER, Grant
from taskmq._stores.base import Claim, Enqueue, Extend, Find, Renewal, Settle, Settlement, WorkerInfo
from taskmq.client import Client, Credentials
from taskmq.client.store import ServerStore
from taskmq.errors import ConfigError, IdempotencyConflict, InvalidArgument, TransportUnavailable
from taskmq.outcome import Ack, Leave
from tests.unit.client.names import own_name
from tests.unit.server.kit import LOOPBACK, Running, running

CLAIM = Claim(queues=["initial"], limit=1, worker="w")


@pytest.fixture
def app(tenant: Running) -> Iterator[App]:
    with App(tenant.url, credentials=tenant.credentials()) as app:
        yield app


Opener = Callable[..., ServerStore]


@pytest.fixture
def opened() -> Iterator[Opener]:
    """Opens stores of a server's environment, and closes them."""
    with ExitStack() as stores:

        def opener(tenant: Running, token: str | None = None, **options: Any) -> ServerStore:
            store = ServerStore(partial(Client, tenant.url, tenant.credentials(token), **options))
            return stores.enter_context(closing(store))

        yield opener


def message(**fields: Any) -> Message:
    return Message(**{"id": new_id(), "queue": "initial", "handler": "h", "body": encode(Envelope()), **fields})


def test_retry_with_new_arguments_and_external_id_work_through_a_server(app: App) -> None:
    @app.task(name="count", retry=Retry(max_attempts=1))
    async def count(number: int) -> int:
        if number < 2:
            raise RetryLater(0, args=[number + 1], attachment="next", extra_attempt=True)
        return number

    handles = [count.using(external_id="mine", soft_timeout=60).enqueue(number) for number in (0, 5)]
    with app.worker():
        assert [handle.result(30) for handle in handles] == [2, 5]
    assert [(task.attempt, task.attachment) for task in app.by_external_id("mine")] == [(3, "next"), (1, None)]
    assert count.using(external_id="mine").enqueue(0).id == handles[0].id
    with pytest.raises(InvalidArgument, match="cannot call the hook"):
        count.using(tags=["taskmq:report"]).enqueue(0)


def test_the_same_handlers_run_behind_a_server(app: App, tenant: Running) -> None:
    """Tasks of an app at a server run in its worker, are retried, and look alike from both sides."""

    @app.task(name="add", queue="sums", retry=Retry(max_attempts=3, base=0))
    def add(a: int, b: int) -> int:
        current().progress(a, b)
        if current().attempt == 1:
            raise ValueError("not yet")
        return a + b

    handle = add.using(tags=["x"]).enqueue(1, 2)
    assert "no worker" in app.why(handle.id)
    (waiting,) = app.store.stats(["sums"])
    assert (waiting.by_priority, [*waiting.oldest]) == ({0: 1}, [0])
    with app.worker(concurrency=2) as worker:
        assert handle.result(timeout=30) == 3
        assert [row.id for row in app.store.workers()] == [worker.name]
        several = app.enqueue_many([add.message(n, n) for n in range(3)])
        assert [pending.result(timeout=30) for pending in several] == [0, 2, 4]
    info, http_task = app.get(handle.id), tenant.task(handle.id)
    assert (info.queue, info.worker, info.attempt, info.tags) == ("sums", worker.name, 2, ["x"])
    assert (http_task["state"], http_task["result"], http_task["worker_id"]) == ("SUCCEEDED", 3, worker.name)
    assert app.queue("sums").stats().config == QueueConfig()


def test_a_worker_of_the_library_runs_what_others_submit(app: App, tenant: Running) -> None:

    @app.task(name="greet", queue="initial")
    def greet(name: str) -> str:
        return f"Hello {name}!"

    created = tenant.submit("k", handler="greet", payload="Ada")
    with app.worker(concurrency=1):
        assert tenant.task(created["task_id"], 20_000)["result"] == "Hello Ada!"


# ── lost answers ──


class Lossy(httpx2.HTTPTransport):
    """Loses the first answers to requests with these words, after the server has done what was asked."""

    def __init__(self, trigger: bytes, times: int = 1) -> None:
        super().__init__()
        self._words, self.left = trigger, times

    def handle_request(self, request: httpx2.Request) -> httpx2.Response:
        response = super().handle_request(request)
        if self._words in request.read() and self.left:
            self.left -= 1
            response.read()
            raise httpx2.ReadError("the answer was lost")
        return response


def test_enqueue_with_lost_response_creates_one_task(tenant: Running, opened: Opener) -> None:
    lossy = Lossy(b'"messages"', times=2)
    (receipt,) = opened(tenant, transport=lossy).enqueue(Enqueue(messages=[message()]))
    assert (lossy.left, receipt.duplicate) == (0, False)
    assert [task["task_id"] for task in tenant.http.get("/v1/tasks").json()["data"]["items"]] == [receipt.id]


def test_settle_with_lost_response_is_resent(app: App, tenant: Running) -> None:

    @app.task(name="h", queue="initial")
    def count() -> int:
        return current().attempt

    lossy = Lossy(b'"ended":[{')
    app._store = ServerStore(partial(Client, tenant.url, tenant.credentials(), transport=lossy))
    with app.worker(concurrency=1) as worker:
        handle = count.enqueue()
        assert worker.drain(timeout=30)
    assert (lossy.left, handle.result(timeout=0), handle.info().attempt) == (0, 1, 1)


def test_stopping_server_returns_settle_results(
    alone: Running, opened: Opener, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The claim that came with an end hides no answer; a claim alone is refused so that a proxy tries another node."""
    store = opened(alone)
    store.enqueue(Enqueue(messages=[message()]))
    (delivery,) = store.claim(CLAIM).deliveries

    async def too_late(_: object) -> None:
        raise ClaimRefused("SHUTTING_DOWN")

    monkeypatch.setattr(alone.application.node.claims, "claim", too_late)  # the signal comes during the request
    settled, claimed = store.settle_and_claim(Settle(items=[Settlement(delivery, Ack())]), CLAIM)
    assert (settled, claimed.deliveries) == ([True], [])
    with pytest.raises(TransportUnavailable, match="the server is shutting down"):
        store.claim(CLAIM)


def test_idle_tls_connection_does_not_delay_shutdown(
    tmp_path: Path, certificate: tuple[str, str], caplog: pytest.LogCaptureFixture
) -> None:
    """A client's pool does not answer the goodbye of TLS; the server ends without, and logs no error."""
    with ExitStack() as cleanup, running(tmp_path, tls_cert=certificate[0], tls_key=certificate[1]) as secure:
        cleanup.enter_context(secure.client(None)).get("/healthz")
    assert "graceful shutdown exceeded" not in caplog.text


# ── what a token cannot do ──


def test_delivery_token_cannot_be_forged_or_misused(tenant: Running, opened: Opener) -> None:
    store = opened(tenant)
    store.enqueue(Enqueue(messages=[message()]))
    (delivery,) = store.claim(CLAIM).deliveries
    ends = Settle(items=[Settlement(delivery, Ack())])
    elsewhere, _ = tenant.grant(environment="elsewhere")
    limited, _ = tenant.grant(
        *(Grant(scope, ["0" * 32]) for scope in (*WORKER, "tasks:read")), environment=own_name(tenant)
    )
    for token in (elsewhere, limited):
        assert opened(tenant, token).settle(ends) == [False]
    real, delivery.token = delivery.token, "AAAA" + delivery.token[4:]
    assert store.settle(ends) == [False]
    assert store.extend(Extend(items=[Renewal(delivery, True)]))[0].lease_until is None
    delivery.token = real
    changed = Settlement(delivery, Leave("!", encode(Envelope(args=b"[1]"))))  # type: ignore[arg-type]
    with pytest.raises(InvalidArgument, match=r"outcome\.body"):
        store.settle(Settle(items=[changed]))
    assert store.settle(ends) == [True]


def test_worker_of_1_6_can_leave_a_task_with_guards(tenant: Running, opened: Opener) -> None:
    store = opened(tenant)
    store.enqueue(Enqueue(messages=[message(id=new_id(), body=encode(Envelope()))]))
    (delivery,) = store.claim(CLAIM).deliveries
    left = Settlement(delivery, Leave("!", b'{"guards":["%s"]}' % new_id().encode()))
    assert store.settle(Settle(items=[left])) == [True]


def test_token_sees_only_permitted_tasks(tenant: Running, opened: Opener) -> None:
    store = opened(tenant)
    store.enqueue(Enqueue(messages=[message(id=(task_id := new_id()), partition=Partition("x"), limit=Limit("k", 1))]))
    assert store.claim(CLAIM).deliveries
    store.heartbeat(worker_of("initial"), 60_000_000)
    outsider, _ = tenant.grant(application="other", namespace="theirs")
    elsewhere = Grant("tasks:read", ["0" * 32]), Grant("tasks:manage", ["0" * 32])
    narrow, _ = tenant.grant(*elsewhere, environment=own_name(tenant))
    for other in (opened(tenant, outsider), opened(tenant, narrow)):
        assert (other.find(Find()).tasks, other.workers()) == ([], [])
    other = opened(tenant, outsider)
    assert (other.get([task_id]), other.cancel([task_id]), other.replay([task_id])) == ([None], [None], [False])
    assert (other.partitions("initial"), other.limits(), other.limits(["k"])) == ([], [], [])
    for ask in (opened(tenant, narrow).get, opened(tenant, narrow).cancel, opened(tenant, narrow).replay):
        with pytest.raises(ConfigError, match="does not cover the"):
            ask([task_id])
    with pytest.raises(ConfigError, match="does not cover the queue"):
        opened(tenant, narrow).partitions("initial")


def worker_of(queue: str) -> WorkerInfo:
    """A worker's row."""
    return WorkerInfo(
        id="w", host="h", pid=1, queues=[queue], pool="solo", concurrency=1, version="0", started_at=0, handlers=["h"]
    )


@pytest.mark.parametrize(
    "wrong",
    [
        {"priority": 10},
        {"handler": "no name"},
        {"id": "1"},
        {"max_attempts": 0},
        {"key": "\n"},
        {"content": "another"},
        {"body": b"[]"},
        {"body": b'{"args":{}}'},
        {"body": b'{"args":[1,{"a":1,"a":2}]}'},
        {"body": b'{"headers":{"http":"{}"}}'},
        {"body": b'{"retry":{"base":-1.0}}'},
        {"tags": ("untold",)},
    ],
    ids=lambda wrong: "-".join(wrong),
)
def test_server_validates_messages(server: Running, wrong: dict[str, Any], opened: Opener) -> None:
    with pytest.raises(InvalidArgument):
        opened(server).enqueue(Enqueue(messages=[message(**wrong)]))


def test_a_missing_scope_is_named(tenant: Running) -> None:
    reader, _ = tenant.grant(Grant("tasks:read"), environment=own_name(tenant))
    with App(tenant.url, credentials=tenant.credentials(reader)) as app:
        app.task(name="h")(print)
        with pytest.raises(ConfigError, match="workers:connect"):
            app.worker(concurrency=1).__enter__()
        with pytest.raises(ConfigError, match="tasks:submit"):
            app.ref("h").enqueue()


def test_a_key_with_other_content_is_refused_as_everywhere(app: App) -> None:
    first = app.ref("h").using(key="k").enqueue(1)
    assert app.ref("h").using(key="k", tags=["other"]).enqueue(1).duplicate
    with pytest.raises(IdempotencyConflict, match=r"of queue 'default' .*\(arguments\)") as caught:
        app.ref("h").using(key="k").enqueue(2)
    assert (caught.value.task_id, caught.value.differs) == (first.id, ("arguments",))


def test_customers_do_not_share_keys(app: App) -> None:
    acme, bolt = (app.ref("h").using(partition=name, ordered_by="user") for name in ("acme", "bolt"))
    first = acme.using(key="k").enqueue(1)
    with pytest.raises(IdempotencyConflict, match=r"key 'k' of queue 'default' .*partition=None.* share$") as caught:
        bolt.using(key="k").enqueue(1)
    assert (caught.value.key, caught.value.task_id) == ("k", first.id)
    options: Any
    for options in ({"key": "s", "key_until": "started"}, {"debounce": Debounce(7, wait="1h")}):
        handles = [task.using(**options).enqueue(1) for task in (acme, bolt, acme, bolt)]
        assert [handle.duplicate for handle in handles] == [False, False, True, True]


def test_customers_do_not_share_keys_over_http(app: App, tenant: Running) -> None:
    app.ref("h").enqueue()
    with Client(tenant.url, tenant.credentials()) as client:
        submit = partial(client.submit_task, "k", handler="h", queue="default")
        task_ids = [submit(payload=1, partition=name, key_until="started").task_id for name in ("acme", "bolt", "acme")]
        assert task_ids[1] != task_ids[0] == task_ids[2]
        with pytest.raises(IdempotencyConflict, match="other content"):
            submit(payload=2, partition="acme", key_until="started")
        submit(payload=1, partition="acme")
        with pytest.raises(IdempotencyConflict, match="'k' belongs to a task of another customer"):
            submit(payload=1, partition="bolt")


# ── what cannot work ──

TOKEN = "tmq_" + "0" * 16 + "_" + "a" * 43


@pytest.mark.parametrize(
    ("url", "options", "expected_error"),
    [
        ("https://tasks.example", {}, "no credentials"),
        ("http://tasks.example", {"credentials": Credentials(token=TOKEN)}, "unencrypted"),
        ("https://tasks.example?retries=3", {"credentials": Credentials(token=TOKEN)}, "no option .* 'retries'"),
        ("https://tasks.example", {"credentials": Credentials(token=TOKEN), "namespace": "n"}, "namespace"),
        ("https://tasks.example", {"credentials": 7}, "file path or Credentials"),
        ("sqlite:///q.db", {"credentials": "file"}, "credentials are for a server"),
    ],
    ids=["nobody", "plain", "option", "namespace", "kind", "store"],
)
def test_missing_credentials_or_tls_fail_before_sending(
    url: str, options: dict[str, Any], expected_error: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without credentials, or where the token would cross the network in the open, nothing is sent."""
    monkeypatch.delenv("TASKMQ_CREDENTIALS_FILE", raising=False)
    monkeypatch.setattr(httpx2.Client, "stream", lambda *_, **__: pytest.fail("something was sent"))
    with pytest.raises(ConfigError, match=expected_error) as caught:
        App(url, **options).store  # noqa: B018 - it is opened here
    assert TOKEN not in str(caught.value)


def test_invalid_token_fails_on_first_use(tenant: Running) -> None:
    revoked, _ = tenant.grant(environment=own_name(tenant))
    with tenant.database.write() as connection:
        assert tenants.revoke_token(connection, revoked[4:20])
    for token in (TOKEN, revoked):
        app = App(tenant.url, credentials=Credentials(token=token))
        assert token not in f"{app!r} {app.config!r}"
        with pytest.raises(ConfigError, match="does not accept the token") as caught:
            app.ref("h").enqueue()
        assert token not in str(caught.value)


def test_custom_ca_is_configured_in_url(tmp_path: Path, certificate: tuple[str, str]) -> None:
    with running(tmp_path, tls_cert=certificate[0], tls_key=certificate[1]) as secure:
        with App(f"{secure.url}?verify={certificate[0]}", credentials=secure.credentials()) as app:
            assert app.ref("h").enqueue().info().queue == "default"
        with pytest.raises(ConfigError, match=r"CERTIFICATE_VERIFY_FAILED.* \?verify=FILE"):
            App(secure.url, credentials=secure.credentials()).store  # noqa: B018


def test_wrong_url_path_error_shows_expected_format(server: Running) -> None:
    with pytest.raises(ConfigError, match="has no path"):
        App(f"{server.url}/v1", credentials=server.credentials()).store  # noqa: B018


class Old(BaseHTTPRequestHandler):
    """A server from before there was an App for it; or none of ours, which answers with a page."""

    def do_POST(self) -> None:
        error = {"code": "NOT_FOUND", "message": "there is no such path", "retryable": False, "request_id": "r"}
        body = json.dumps({"error": error}).encode() if self.path.startswith("/v1") else b"<html>"
        self.send_response(404)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        """Nothing."""


def test_a_server_that_is_too_old_is_named() -> None:
    with HTTPServer((LOOPBACK, 0), Old) as old:
        Thread(target=old.serve_forever, daemon=True).start()
        url = f"http://{LOOPBACK}:{old.server_port}"
        for target_url in (url, f"{url}/other"):
            with pytest.raises(ConfigError, match="upgrade the server"):
                App(target_url, credentials=Credentials(token=TOKEN)).store  # noqa: B018
        old.shutdown()
    with pytest.raises(TransportUnavailable):
        ServerStore(partial(Client, url, Credentials(token=TOKEN), max_retries=0))


# ── commands ──

TASKS = """
from taskmq import App
app = App()

@app.task
def double(n: int) -> int:
    return 2 * n
"""


def test_commands_take_a_server_s_url(tenant: Running, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(TASKS)
    file = tmp_path / "credentials.json"
    file.write_text(json.dumps({"format": 1, "token": tenant.token}))
    file.chmod(0o600)
    environment = {**os.environ, "TASKMQ_URL": tenant.url, "TASKMQ_CREDENTIALS_FILE": str(file)}

    def taskmq(*arguments: str) -> subprocess.Popen[str]:
        command = [sys.executable, "-m", "taskmq", *arguments]
        return subprocess.Popen(command, cwd=tmp_path, env=environment, text=True, stdout=-1, stderr=-1)

    with App(tenant.url, credentials=str(file)) as app:
        handle = app.ref("shop.double").enqueue(21)
        output, _ = taskmq("why", handle.id).communicate(timeout=60)
        assert "No worker subscribes to its queue default." in output
        worker = taskmq("worker", "shop:app", "--concurrency", "1")
        try:
            assert handle.result(timeout=60) == 42
        finally:
            worker.terminate()
            _, log = worker.communicate(timeout=60)
    assert worker.returncode == 0
    assert tenant.token not in log
    assert "HTTP Request" not in log
    _, refusal = taskmq("bench").communicate(timeout=60)
    assert "pass the database's URL" in refusal
    listed, _ = taskmq("status", "--json").communicate(timeout=60)
    assert "default" in {queue["name"] for queue in json.loads(listed)["queues"]}


def test_order_behind_a_running_task_has_an_age_and_no_demand(app: App) -> None:
    app.enqueue_many(app.ref("send", queue="hooks", ordered_by="endpoint").message() for _ in range(3))
    assert len(app.store.claim(Claim(queues=["hooks"], limit=1, worker="w", runs=False)).deliveries) == 1
    stats, info = app.queue("hooks").stats(), app.partition("hooks", "!endpoint").info()
    assert (stats.ready, stats.startable, [*stats.oldest]) == (2, 0, [0])
    assert info is not None
    assert info.waiting_since == min(task.available_at for task in app.tasks(queue="hooks", state="queued"))
    with pytest.raises(InvalidArgument, match="patterns are not supported"):
        app.partition("hooks", "end*").pause()
