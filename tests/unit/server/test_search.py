"""Searching tasks over HTTP, and through an app whose store is a server."""

from taskmq import App
from tests.unit.server.kit import Running


def test_tasks_are_found_by_text_but_not_by_hidden_values(tenant: Running) -> None:
    matching_id = tenant.submit("a", payload={"to": "Ada 50%", "password": "hunter2"})["task_id"]
    tenant.submit("b", payload={"to": "Ada 500"})

    def search_ids(**query: str) -> list[str]:
        return [task["task_id"] for task in tenant.http.get("/v1/tasks", params=query).json()["data"]["items"]]

    assert search_ids(search="ada 50%") == search_ids(search=matching_id[-8:]) == [matching_id]
    assert search_ids(search="hunter2") == search_ids(tag="unused") == []
    assert tenant.http.get("/v1/tasks", params={"search": "a\0"}).status_code == 400
    with App(tenant.url, credentials=tenant.credentials()) as app:
        assert [task.id for task in app.tasks(search="ada 50%")] == [matching_id]
        tagged = app.ref("h", queue="initial", tags=["newsletter"]).enqueue().id
    assert search_ids(tag="newsletter") == [tagged]
