"""Requests and responses of the HTTP API."""

import json
from typing import Any

import httpx2
from sqlalchemy import select

from taskmq._server.database.tables import environments
from tests.unit.server.kit import Running

JSON = {"Content-Type": "application/json"}


def error(response: httpx2.Response) -> tuple[int, str, str | None]:
    content = response.json()["error"]
    assert content["request_id"] == response.headers["request-id"]
    return response.status_code, content["code"], content.get("field")


def post(tenant: Running, body: Any, key: str | None = "k", **headers: str) -> httpx2.Response:
    data = body if isinstance(body, (bytes, str)) else json.dumps(body)
    sent = {**JSON, **({} if key is None else {"Idempotency-Key": key}), **headers}
    return tenant.http.post("/v1/tasks", content=data, headers=sent)


TASK = {"queue": "initial", "handler": "h"}


def directory_name(tenant: Running) -> str:
    """How the environment of these tests is called."""
    with tenant.database.read() as connection:
        query = select(environments.c.name).where(environments.c.environment_id == tenant.environment)
        return str(connection.execute(query).scalar_one())


ODD: list[Any] = [
    None, True, False, 0, -1, 1, 9, 10, 2**31, 2**53, 2**63, 10**30, 0.5, 1e308, "", "x", "\u0000", "ü" * 300, "0" * 32,
    "a" * 129, "2030-01-01T00:00:00Z", "9999-12-31T23:59:59.999999Z", "2030-02-30T00:00:00Z", [], [None], {}, {"x": 1},
    "SUCCEEDED", "../..", "%00", "🦉",
]  # fmt: skip


def data(response: httpx2.Response, status: int = 200) -> Any:
    assert response.status_code == status, response.text
    return response.json()["data"]
