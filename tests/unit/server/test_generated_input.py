"""Requests generated from the OpenAPI document never cause an internal error on any route."""

import json
import random
from collections.abc import Iterator
from typing import Any

import pytest

from tests.unit.server import databases
from tests.unit.server.http_kit import ODD
from tests.unit.server.kit import Running, running


@pytest.fixture(scope="module", params=databases.KINDS[:1])
def server(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Running]:
    """Run a server on each database: PostgreSQL and MariaDB reject values that SQLite stores."""
    path = tmp_path_factory.mktemp("generated")
    with running(
        path, database_url=databases.database(request.param, path), request_rate=1e6, request_burst=10**6
    ) as started_server:
        yield started_server


def made(schema: dict[str, Any], components: dict[str, Any], rng: random.Random, depth: int = 0) -> Any:
    """Generate a value for a schema, which is occasionally invalid."""
    if rng.random() < 0.15 or depth > 6:
        return rng.choice(ODD)
    if "$ref" in schema:
        return made(components[schema["$ref"].rpartition("/")[2]], components, rng, depth + 1)
    for key in ("anyOf", "oneOf"):
        if key in schema:
            return made(rng.choice(schema[key]), components, rng, depth + 1)
    if "enum" in schema:
        return rng.choice(schema["enum"])
    kind = schema.get("type")
    if kind == "object":
        properties = schema.get("properties", {})
        included = [n for n in properties if n in schema.get("required", ()) or rng.random() < 0.3]
        value = {name: made(properties[name], components, rng, depth + 1) for name in included}
        if "wait_ms" in properties:
            value["wait_ms"] = 0
        if rng.random() < 0.05:
            value["surprise"] = rng.choice(ODD)
        return value
    if kind == "array":
        return [made(schema.get("items", {}), components, rng, depth + 1) for _ in range(rng.randrange(4))]
    if kind == "integer":
        low, high = schema.get("minimum", -10), schema.get("maximum", 10**6)
        return rng.choice([low, high, low - 1, high + 1, rng.randint(low, high)])
    if kind == "boolean":
        return rng.random() < 0.5
    if kind == "string":
        return rng.choice(["initial", "h", "v1", "0" * 32, "!p", "2030-01-01T00:00:00Z", rng.choice(ODD)])
    return rng.choice(ODD)


@pytest.mark.parametrize("seed", range(1))
def test_random_requests_never_cause_server_error(server: Running, seed: int) -> None:
    """Random requests to every route get a status that the document names for it, and none of 500 or above."""
    tenant, rng = server.tenant(f"generated-{seed}"), random.Random(seed)
    document = tenant.http.get("/openapi.json").json()
    components = document["components"]["schemas"]
    ids = [tenant.submit(f"seed{i}", delay_ms=i * 1000)["task_id"] for i in range(3)]
    ids.append(tenant.http.get("/v1/queues").json()["data"]["items"][0]["queue_id"])
    definition = {"task": {"queue": "initial", "handler": "h"}, "trigger": {"type": "interval", "every_ms": 1000}}
    made_schedule = tenant.http.post("/v1/schedules", json={"name": "seed", "definition": definition})
    ids.append(made_schedule.json()["data"]["schedule_id"])
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            for _ in range(12):
                filled_path, query, headers = path, {}, {"Content-Type": "application/json"}
                for parameter in operation["parameters"]:
                    value = made(parameter["schema"], components, rng)
                    if parameter["in"] == "path":
                        text = rng.choice([*ids, "x", "%00"])
                        filled_path = filled_path.replace(f"{{{parameter['name']}}}", text)
                    elif parameter["in"] == "query":
                        query[parameter["name"]] = "0" if parameter["name"] == "wait_ms" else str(value)
                    else:
                        headers[parameter["name"]] = f"key-{rng.randrange(1000)}"
                body = operation.get("requestBody")
                content = None
                if body is not None:
                    schema = body["content"]["application/json"]["schema"]
                    content = json.dumps(made(schema, components, rng)).encode("utf-8", "surrogatepass")
                some_parameters = {name: query[name] for name in query if rng.random() < 0.4}
                with tenant.http.stream(
                    method.upper(), filled_path, params=some_parameters, content=content, headers=headers
                ) as response:
                    is_endless = response.headers.get("content-type") == "text/event-stream"
                    text = "" if is_endless else response.read().decode()
                assert response.status_code < 500, (method, filled_path, some_parameters, content, text)
                documented = {*operation["responses"], "404"}
                assert str(response.status_code) in documented, (method, filled_path, some_parameters, content, text)
    tenant.http.close()
