"""Resources in one queue, and for each route the requests that try to reach them."""

import base64
import json
from collections.abc import Callable
from functools import cached_property
from typing import Any, NamedTuple

from taskmq._model.ids import new_id
from tests.unit.server.kit import Running

HOURLY = {"type": "interval", "every_ms": 3_600_000, "anchor_at": "2020-01-01T00:00:00Z"}
IN_A_YEAR = {"type": "interval", "every_ms": 31_536_000_000}


class Target:
    """Creates resources in a queue on first use. ``secret`` is in all their payloads, results and errors."""

    def __init__(self, admin: Running, queue: str, secret: str) -> None:
        self.admin, self.queue, self.secret = admin, queue, secret
        self.worker_token = admin.token
        self.queue_id: str = self.post("/v1/queues", {"name": queue, "lease_ms": 3_600_000})["queue_id"]

    def post(self, path: str, body: Any = None) -> Any:
        token = self.worker_token if path.startswith("/v1/worker/") else self.admin.token
        headers = {"Idempotency-Key": new_id(), "Authorization": f"Bearer {token}"}
        response = self.admin.http.post(path, json=body, headers=headers)
        assert response.is_success, response.text
        return response.json()["data"]

    def fields(self, handler: str = "h") -> dict[str, Any]:
        return {"queue": self.queue, "handler": handler, "payload": self.secret}

    def claim(self, handler: str) -> dict[str, Any]:
        """Claim the task of this handler in a new session."""
        claim_body = {
            "worker_id": handler,
            "capabilities": [{"handler": handler}],
            "queues": [self.queue],
            "wait_ms": 3000,
        }
        claim_reply = self.post("/v1/worker/claim", claim_body)
        return {"session_id": claim_reply["session_id"], "task_id": claim_reply["tasks"][0]["task_id"], "epoch": 1}

    def run(self, handler: str, **outcome: Any) -> dict[str, Any]:
        """Start the task of this handler, and finish it if an outcome is given."""
        delivery = self.claim(handler)
        self.post("/v1/worker/start", delivery)
        if outcome:
            self.post("/v1/worker/finish", delivery | outcome)
        return delivery

    def enqueue(self) -> str:
        """Enqueue a task, and return its handler, which no other task has."""
        handler = new_id()
        self.post("/v1/tasks", self.fields(handler))
        return handler

    @cached_property
    def queued(self) -> str:
        return str(self.post("/v1/tasks", self.fields() | {"partition": self.secret})["task_id"])

    @cached_property
    def reserved(self) -> dict[str, Any]:
        return self.claim(self.enqueue())

    @cached_property
    def running(self) -> dict[str, Any]:
        return self.run(self.enqueue())

    @cached_property
    def failed(self) -> str:
        return str(self.run(self.enqueue(), outcome="dead", error={"message": self.secret})["task_id"])

    @cached_property
    def succeeded(self) -> str:
        return str(self.run(self.enqueue(), outcome="success", result=self.secret)["task_id"])

    @cached_property
    def workflow(self) -> str:
        return str(
            self.post("/v1/workflows", {"steps": [{"name": "a", "task": self.fields()}], "value": "a"})["task_id"]
        )

    @cached_property
    def schedule(self) -> str:
        definition = {"task": self.fields(), "trigger": IN_A_YEAR}
        return (
            "/v1/schedules/" + self.post("/v1/schedules", {"name": new_id(), "definition": definition})["schedule_id"]
        )

    @cached_property
    def delivery(self) -> str:
        """The signed token of a delivery to a worker of the library."""
        claim = {"queues": [self.queue], "limit": 1, "worker": "w", "handlers": [[self.enqueue(), "v1"]]}
        return str(self.post("/v1/store/exchange", {"claim": claim})["reserved"]["deliveries"][0]["token"])

    @cached_property
    def token(self) -> str:
        scopes = [{"scope": "tasks:read", "queues": [self.queue_id]}]
        return "/v1/tokens/" + self.post("/v1/tokens", {"name": "t", "scopes": scopes})["token_id"]

    @cached_property
    def place(self) -> dict[str, Any]:
        """An empty environment of the same application."""
        return dict(self.post("/v1/environments", {"namespace": new_id(), "environment": "e"}))

    @cached_property
    def namespace(self) -> str:
        return "/v1/namespaces/" + self.post("/v1/namespaces", {"namespace": new_id()})["namespace_id"]

    @property
    def path(self) -> str:
        return f"/v1/queues/{self.queue_id}"

    @property
    def names(self) -> tuple[str, str]:
        """Both ways to name the queue, for fields that should accept only one of them."""
        return self.queue, self.queue_id


class Request(NamedTuple):
    """``path`` is None if the route's path has no parameters."""

    body: Any = None
    path: str | None = None


def task(target: Target) -> dict[str, Any]:
    return {"queue_id": target.queue_id, "handler": "new"}


def definition(target: Target) -> dict[str, Any]:
    return {"definition": {"task": task(target), "trigger": IN_A_YEAR}}


def message(queue: str, **fields: Any) -> dict[str, Any]:
    return {"id": new_id(), "queue": queue, "handler": "new", "body": encoded({}), **fields}


def encoded(value: Any) -> str:
    return base64.b64encode(json.dumps(value).encode()).decode()


def worker_row(*queues: str) -> dict[str, Any]:
    fields = {"id": "w", "host": "h", "pid": 1, "pool": "solo", "concurrency": 1, "version": "1", "started_at": 1}
    return {"worker": {**fields, "queues": list(queues)}, "ttl": 60_000_000}


def _in_session(delivery: dict[str, Any]) -> dict[str, Any]:
    return {"session_id": delivery["session_id"], "items": [{"task_id": delivery["task_id"], "epoch": 1}]}


def _claims(target: Target) -> list[Request]:
    claim_body = {"worker_id": new_id(), "capabilities": [{"handler": target.enqueue()}], "wait_ms": 0}
    return [Request({**claim_body, "queues": [queue]}) for queue in target.names]


def _exchanges(target: Target) -> list[Request]:
    claim = {"limit": 1, "worker": "w", "handlers": [[target.enqueue(), "v1"]]}
    return [
        Request({"ended": [{"token": target.delivery, "outcome": {"type": "ack"}, "started_ago": 1}]}),
        *(Request({"claim": {**claim, "queues": [queue]}}) for queue in target.names),
    ]


def _at(path: Callable[[Target], str], body: Any = None) -> Callable[[Target], list[Request]]:
    return lambda target: [Request(body, path(target))]


def _tasks(suffix: str, *kinds: str) -> Callable[[Target], list[Request]]:
    return lambda target: [Request(path=f"/v1/tasks/{getattr(target, kind)}{suffix}") for kind in kinds]


def _same(body: Any = None) -> Callable[[Target], list[Request]]:
    return lambda _: [Request(body)]


REQUESTS: dict[str, Callable[[Target], list[Request]]] = {
    "POST /v1/tasks": lambda t: [Request(task(t)), Request({"queue": t.queue, "handler": "new"})],
    "POST /v1/tasks:batch": lambda t: [Request({"items": [task(t) | {"idempotency_key": new_id()}]})],
    "GET /v1/tasks": lambda t: [
        Request(path=f"/v1/tasks?limit=5&{query}")
        for query in ("state=FAILED", f"queue={t.queue}", f"queue_id={t.queue_id}", f"partition={t.secret}")
    ],
    "GET /v1/tasks/{task_id}": _tasks("", "queued", "failed", "succeeded", "workflow"),
    "GET /v1/tasks/{task_id}/why": _tasks("/why", "queued", "workflow"),
    "POST /v1/tasks/{task_id}/cancel": _tasks("/cancel", "queued", "workflow"),
    "POST /v1/tasks/{task_id}/messages": lambda t: [Request({"name": "m"}, f"/v1/tasks/{t.queued}/messages")],
    "POST /v1/tasks/{task_id}/posts": lambda t: [Request({"topic": "m"}, f"/v1/tasks/{t.queued}/posts")],
    "GET /v1/tasks/{task_id}/events": _tasks("/events", "failed"),
    "GET /v1/tasks/{task_id}/checkpoints": _tasks("/checkpoints", "queued"),
    "POST /v1/tasks/{task_id}/replay": _tasks("/replay", "failed"),
    "POST /v1/tasks:replay": lambda t: [Request({"queue_id": t.queue_id, "state": "FAILED"})],
    "POST /v1/queues": _same({"name": "created"}),
    "GET /v1/queues": _same(),
    "GET /v1/queues/{queue_id}": _at(lambda t: t.path),
    "PATCH /v1/queues/{queue_id}": _at(lambda t: t.path, {"paused": True}),
    "DELETE /v1/queues/{queue_id}": _at(lambda t: t.queued and t.path),
    "POST /v1/queues/{queue_id}/pause": _at(lambda t: f"{t.path}/pause"),
    "POST /v1/queues/{queue_id}/resume": _at(lambda t: f"{t.path}/resume"),
    "POST /v1/queues/{queue_id}/purge": _at(lambda t: f"{t.path}/purge", {"states": ["QUEUED"]}),
    "GET /v1/queues/{queue_id}/partitions": _at(lambda t: f"{t.path}/partitions"),
    "POST /v1/queues/{queue_id}/partitions": lambda t: [
        Request({"partition": "p", "action": "purge"}, f"{t.path}/partitions")
    ],
    "PUT /v1/queues/{queue_id}/push": _at(lambda t: f"{t.path}/push", {"url": "http://127.0.0.1/not-permitted"}),
    "GET /v1/queues/{queue_id}/push": _at(lambda t: f"{t.path}/push"),
    "DELETE /v1/queues/{queue_id}/push": _at(lambda t: f"{t.path}/push"),
    "POST /v1/queues/{queue_id}/push/rotate": _at(lambda t: f"{t.path}/push/rotate"),
    "POST /v1/schedules": lambda t: [Request({"name": new_id(), **definition(t)})],
    "GET /v1/schedules": _same(),
    "POST /v1/schedules:preview": _same({"trigger": HOURLY}),
    "GET /v1/schedules/{schedule_id}": _at(lambda t: t.schedule),
    "DELETE /v1/schedules/{schedule_id}": _at(lambda t: t.schedule),
    "POST /v1/schedules/{schedule_id}/versions": lambda t: [Request(definition(t), f"{t.schedule}/versions")],
    "GET /v1/schedules/{schedule_id}/versions": _at(lambda t: f"{t.schedule}/versions"),
    "GET /v1/schedules/{schedule_id}/versions/{version}": _at(lambda t: f"{t.schedule}/versions/1"),
    "POST /v1/schedules/{schedule_id}/pause": _at(lambda t: f"{t.schedule}/pause"),
    "POST /v1/schedules/{schedule_id}/resume": _at(lambda t: f"{t.schedule}/resume"),
    "POST /v1/schedules/{schedule_id}/run": _at(lambda t: f"{t.schedule}/run"),
    "GET /v1/schedules/{schedule_id}/next": _at(lambda t: f"{t.schedule}/next"),
    "GET /v1/schedules/{schedule_id}/firings": _at(lambda t: f"{t.schedule}/firings"),
    "POST /v1/workflows": lambda t: [Request({"steps": [{"name": "a", "task": task(t)}], "value": "a"})],
    "GET /v1/workflows/{task_id}/steps": _at(lambda t: f"/v1/workflows/{t.workflow}/steps"),
    "GET /v1/workers/connect": _same(),
    "POST /v1/worker/claim": _claims,
    "POST /v1/worker/start": lambda t: [Request(t.reserved)],
    "POST /v1/worker/renew": lambda t: [Request(_in_session(t.running))],
    "POST /v1/worker/finish": lambda t: [Request(t.running | {"outcome": "success"})],
    "POST /v1/worker/release": lambda t: [Request(_in_session(t.reserved))],
    "GET /v1/limits": _same(),
    "PUT /v1/limits/application": _same({}),
    "POST /v1/store/publish": lambda t: [Request({"messages": [message(queue)]}) for queue in t.names],
    "POST /v1/store/exchange": _exchanges,
    "POST /v1/store/extend": lambda t: [
        Request({"items": [{"token": t.delivery, "started": True, "progress": {"done": 1}}]})
    ],
    "POST /v1/store/deaths": lambda t: [
        Request(body)
        for queue in t.names
        for death in [{"task_id": t.failed, "queue": queue, "epoch": 1}]
        for body in ({"queues": [queue], "limit": 5}, {"renew": [death]}, {"finish": [death]})
    ],
    "POST /v1/store/wait": lambda t: [
        Request({"queues": [queue], "timeout": 0, "without": [["h", ""]]}) for queue in t.names
    ],
    "POST /v1/store/heartbeat": lambda t: [Request(worker_row(*t.names))],
    "POST /v1/store/forget": _same({"names": ["w"]}),
    "POST /v1/store/get": lambda t: [Request({"ids": [task_id]}) for task_id in (t.queued, t.failed, t.succeeded)],
    "POST /v1/store/find": lambda t: [Request({"find": {"queue": queue, "limit": 5}}) for queue in (*t.names, None)],
    "POST /v1/store/line": lambda t: [Request({"line": {"queue": queue, "state": "FAILED"}}) for queue in t.names],
    "POST /v1/store/cancel": lambda t: [Request({"ids": [task_id]}) for task_id in (t.queued, t.workflow)],
    "POST /v1/store/replay": lambda t: [Request({"ids": [t.failed], "queue": queue}) for queue in (None, "own")],
    "POST /v1/store/save_checkpoints": lambda t: [Request({"token": t.delivery, "values": {"step:s": "{}"}})],
    "POST /v1/store/load_checkpoints": lambda t: [Request({"task_id": t.queued})],
    "POST /v1/store/send_message": lambda t: [Request({"task_id": t.queued, "key": "message:m", "data": "{}"})],
    "POST /v1/store/clear_checkpoints": lambda t: [Request({"ids": [t.failed]})],
    "POST /v1/store/end_delays": lambda t: [Request({"ids": [t.queued]})],
    "POST /v1/store/stats": lambda t: [Request({"names": names}) for names in ([t.queue], [t.queue_id], [])],
    "POST /v1/store/partitions": lambda t: [Request({"queue": queue}) for queue in t.names],
    "POST /v1/store/customer_records": _same({"code": "acme"}),
    "POST /v1/store/change_customer": _same({"code": "acme", "paused": False}),
    "POST /v1/store/limits": _same({"names": ["key"]}),
    "POST /v1/store/workers": _same({}),
    "POST /v1/store/now": _same({}),
    "GET /v1/tokens/self": _same(),
    "POST /v1/tokens": lambda t: [
        Request({"name": "t", "scopes": [{"scope": "tasks:read", "queues": [t.queue_id]}]}),
    ],
    "GET /v1/tokens": _at(lambda t: f"/v1/tokens?limit=5&environment_id={t.admin.environment}"),
    "GET /v1/tokens/{token_id}": _at(lambda t: t.token),
    "PATCH /v1/tokens/{token_id}": lambda t: [
        Request({"scopes": [{"scope": "tasks:read", "queues": [t.queue_id]}]}, t.token)
    ],
    "DELETE /v1/tokens/{token_id}": _at(lambda t: t.token),
    "POST /v1/tokens/{token_id}/rotate": _at(lambda t: f"{t.token}/rotate"),
    "GET /v1/audit": _at(lambda t: f"/v1/audit?limit=5&environment_id={t.admin.environment}"),
    "POST /v1/environments": lambda _: [Request({"namespace": new_id(), "environment": "e"})],
    "GET /v1/environments": _same(),
    "GET /v1/environments/{environment_id}": _at(lambda t: f"/v1/environments/{t.place['environment_id']}"),
    "DELETE /v1/environments/{environment_id}": _at(lambda t: f"/v1/environments/{t.place['environment_id']}"),
    "POST /v1/namespaces": lambda _: [Request({"namespace": new_id()})],
    "GET /v1/namespaces": _same(),
    "GET /v1/namespaces/{namespace_id}": _at(lambda t: t.namespace),
    "DELETE /v1/namespaces/{namespace_id}": _at(lambda t: t.namespace),
}
"""The first request of each route must succeed for a token that has access to the target."""

MESSAGES: dict[str, Callable[[Target], dict[str, Any]]] = {
    "claim": lambda t: {"queues": [t.queue_id], "n": 1},
    "start": lambda t: {"task_id": t.reserved["task_id"], "epoch": 1},
    "renew": lambda t: {"items": [{"task_id": t.running["task_id"], "epoch": 1}]},
    "finish": lambda t: {"task_id": t.running["task_id"], "epoch": 1, "outcome": "success"},
    "release": lambda t: {"items": [{"task_id": t.reserved["task_id"], "epoch": 1}]},
    "progress": lambda t: {"task_id": t.running["task_id"], "epoch": 1, "done": 1},
    "drain": lambda _: {},
}
"""The fields of each worker message after ``hello``."""
