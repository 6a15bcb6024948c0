"""Searching tasks over HTTP, and through an app whose store is a server."""

from __future__ import annotations

from taskmq import App
from tests.server.kit import Running


def test_tasks_are_found_by_text_but_not_by_hidden_values(own: Running) -> None:
    wanted = own.submit("a", payload={"to": "Ada 50%", "password": "hunter2"})["task_id"]
    own.submit("b", payload={"to": "Ada 500"})

    def found(**query: str) -> list[str]:
        return [task["task_id"] for task in own.http.get("/v1/tasks", params=query).json()["data"]["items"]]

    assert found(search="ada 50%") == found(search=wanted[-8:]) == [wanted]
    assert found(search="hunter2") == found(tag="unused") == []
    assert own.http.get("/v1/tasks", params={"search": "a\0"}).status_code == 400
    with App(own.url, credentials=own.credentials()) as app:
        assert [task.id for task in app.tasks(search="ada 50%")] == [wanted]
        tagged = app.ref("h", queue="initial", tags=["newsletter"]).enqueue().id
    assert found(tag="newsletter") == [tagged]
