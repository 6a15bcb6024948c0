"""Create and list tokens."""

from typing import Any

from tests.unit.server.kit import Running

READ, SUBMIT = {"scope": "tasks:read", "queues": "*"}, {"scope": "tasks:submit", "queues": "*"}


def make(manager: Running, *scopes: Any, name: str = "t", **fields: Any) -> dict[str, Any]:
    """A new token, as the answer has it."""
    response = manager.http.post("/v1/tokens", json={"name": name, "scopes": scopes or (READ,), **fields})
    assert response.status_code == 201, response.text
    data: dict[str, Any] = response.json()["data"]
    assert response.headers["location"] == f"/v1/tokens/{data['token_id']}"
    return data


def pages(manager: Running, path: str, **query: Any) -> list[dict[str, Any]]:
    """All items of a list, two at a time."""
    items: list[dict[str, Any]] = []
    query["limit"] = 2
    while True:
        page = manager.http.get(path, params=query).json()["data"]
        items += page["items"]
        if "next_cursor" not in page:
            return items
        query["cursor"] = page["next_cursor"]
