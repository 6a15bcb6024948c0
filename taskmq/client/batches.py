"""Requests of one kind about many tasks: what comes while one is on its way goes together with the next.

A lone task is asked about at once. Where handlers are short, a hundred of them end while the server confirms the
hundred before.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Any

import msgspec

from taskmq._protocol import strict_json
from taskmq._protocol.codes import MAX_MESSAGE
from taskmq.client.execution import Token

MOST = 100
"""Items of a message."""
ROOM = MAX_MESSAGE - 1024
"""Bytes for them."""

Message = dict[str, Any]


class Batches:
    """Requests of one kind, ``start`` or ``finish``. Callers hold the worker's lock."""

    def __init__(self, send: Callable[[Message], int | None]) -> None:
        self._send = send
        self._waiting: dict[Token, Message] = {}
        self._asked: list[Token] = []
        self._ref: int | None = None
        self._most = MOST

    def reset(self) -> None:
        """A new connection: nothing has been asked on it."""
        self._waiting.clear()
        self._ref, self._asked, self._most = None, [], MOST

    def add(self, token: Token, message: Message) -> None:
        """Ask this about a task, alone or with others."""
        self._waiting[token] = message

    def go(self) -> None:
        """Send what waits, unless an answer is awaited."""
        if self._ref is not None or not self._waiting:
            return
        first = next(iter(self._waiting.values()))
        items: list[msgspec.Raw] = []
        size = 0
        for message in islice(self._waiting.values(), self._most):
            data = strict_json.pack({name: value for name, value in message.items() if name != "type"})
            size += len(data) + 1
            if items and size > ROOM:
                break
            items.append(msgspec.Raw(data))
        self._asked = list(islice(self._waiting, len(items)))
        for token in self._asked:
            del self._waiting[token]
        together = {"type": first["type"], "items": items} if len(items) > 1 else first
        self._ref = self._send(together)  # without a connection, resuming sees to it

    def answered(self, ref: int | None) -> list[Token]:
        """The tasks that a request was about, if it was the one on its way; the next one may go."""
        if ref is None or ref != self._ref:
            return []
        asked, self._asked, self._ref = self._asked, [], None
        return asked

    def one_by_one(self) -> None:
        """A request was refused and nobody knows for which of its tasks: from here on each has its own."""
        self._most = 1
