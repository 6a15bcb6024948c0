"""Validate server responses against the server's OpenAPI document and message schemas."""

import json
import re
from functools import cache
from typing import Any

import httpx2
import jsonschema_rs

from taskmq._protocol.codes import CLOSES
from taskmq._server.app import OPENAPI
from taskmq._server.settings import Settings
from taskmq._server.workers import schema

NEEDED = ("ETag", "Location", "Request-Id", "Retry-After", "Taskmq-Version", "WWW-Authenticate")
"""Headers that an answer has whenever the document names them."""
WORKER = schema.document(Settings(database_url="sqlite://"))
API = json.loads(OPENAPI)
_PATHS = {re.compile(re.sub(r"\{\w+\}", "[^/]+", path) + r"\Z"): path for path in sorted(API["paths"])}
_OF_LIBRARY = (1002, 1007, 1009)
"""Close codes that the WebSocket library sends itself, with its own reasons."""


def closed(value: Any) -> Any:
    """A schema that refuses fields without a description: clients ignore them, and documents would fall behind."""
    if isinstance(value, list):
        return [closed(inner) for inner in value]
    if not isinstance(value, dict):
        return value
    closed_schema = {name: closed(inner) for name, inner in value.items()}
    if "title" in value and value.get("type") == "object" and "additionalProperties" not in value:
        closed_schema["additionalProperties"] = False
    return closed_schema


_CLOSED_SCHEMAS = closed(API["components"]["schemas"])


def _short(digits: str) -> int:
    """An integer as far as the validator can count: only payloads and results go beyond."""
    return int(digits[:18])


@cache
def _heard() -> Any:
    return jsonschema_rs.validator_for({"$ref": "#/$defs/ServerMessage", "$defs": closed(WORKER["$defs"])})


@cache
def _said() -> Any:
    return jsonschema_rs.validator_for(WORKER)


def check_message(text: str | bytes) -> None:
    """A message of a server is as its schema says."""
    _heard().validate(json.loads(text, parse_int=_short))


def check_request(text: str) -> None:
    """What a server took from a worker is as its schema says."""
    _said().validate(json.loads(text, parse_int=_short))


def check_close(code: int, reason: str) -> None:
    """A server has a documented reason to close a connection."""
    assert code in _OF_LIBRARY or (code, reason) in {(close.code, close.reason) for close in CLOSES}, (code, reason)


@cache
def _answers(path: str, method: str, status: str) -> tuple[Any, dict[str, Any]]:
    response = API["paths"][path][method]["responses"][status]
    content = response["content"]["application/json"]["schema"]
    full_schema = {"allOf": [content], "components": {"schemas": _CLOSED_SCHEMAS}}
    return jsonschema_rs.validator_for(full_schema), response["headers"]


def check_answer(response: httpx2.Response) -> None:
    """Status, body and headers of an answer are as the OpenAPI document says."""
    method = response.request.method.lower()
    path = next((path for pattern, path in _PATHS.items() if pattern.match(response.url.path)), "")
    if method not in API["paths"].get(path, ()) or response.headers["content-type"] != "application/json":
        return
    if not API["paths"][path][method]["responses"].get(str(response.status_code), {}).get("content"):
        assert response.status_code == 200, f"{method} {path} has no answer {response.status_code}"
        return
    validator, headers = _answers(path, method, str(response.status_code))
    validator.validate(json.loads(response.read(), parse_int=_short))
    if codes := API["paths"][path][method]["responses"][str(response.status_code)].get("x-codes"):
        assert response.json()["error"]["code"] in codes
    for name in NEEDED:
        assert (name in response.headers) is (name in headers), f"{method} {path} {response.status_code}: {name}"
    assert "Idempotency-Replayed" not in response.headers or "Idempotency-Replayed" in headers
