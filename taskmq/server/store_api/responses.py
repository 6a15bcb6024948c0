"""How the library is answered: with the values of ``transport/base.py`` as they are."""

from __future__ import annotations

from typing import Any

from taskmq._protocol import strict_json
from taskmq.server.http.endpoint import Reply


def answer(value: Any) -> Reply:
    """Any value as the data of an answer."""
    return Reply(raw=strict_json.pack({"data": value}))
