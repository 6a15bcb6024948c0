"""Build responses for library clients, which receive the types of ``transport/base.py`` unchanged."""

from __future__ import annotations

from typing import Any

from taskmq._protocol import strict_json
from taskmq.server.http.endpoint import Reply


def answer(value: Any) -> Reply:
    """Return a response with ``value`` as its ``data``."""
    return Reply(raw=strict_json.pack({"data": value}))
