"""Tasks as FastAPI routes return them."""

import msgspec
from fastapi import FastAPI
from fastapi.testclient import TestClient
from pydantic import BaseModel

from taskmq import App, Limit, TaskInfo


class Status(BaseModel):
    task: TaskInfo
    others: list[TaskInfo]


def test_a_route_returns_a_task_as_it_is() -> None:
    """Its JSON has every field, alone and in the user's own models, and the API's description says which."""
    with App("memory://") as app:
        web = FastAPI()

        @web.get("/tasks/{task_id}")
        async def show(task_id: str) -> TaskInfo:
            return await app.handle(task_id).ainfo()

        @web.get("/status/{task_id}")
        async def status(task_id: str) -> Status:
            return Status(task=await app.aget(task_id), others=[task async for task in app.tasks()])

        handle = app.ref("x").using(limit=Limit("a", 2), tags=["t"]).enqueue(1, day="2026-03-01")
        client = TestClient(web)
        task_json = client.get(f"/tasks/{handle.id}").json()
        assert task_json == msgspec.to_builtins(handle.info())
        assert (task_json["state"], task_json["args"], task_json["limit"]["key"]) == ("QUEUED", [1], "a")
        assert client.get(f"/status/{handle.id}").json() == {"task": task_json, "others": [task_json]}
        described = client.get("/openapi.json").json()["components"]["schemas"]["TaskInfo"]
        assert set(described["properties"]) == set(task_json)
        assert "RUNNING" in described["properties"]["state"]["enum"]
