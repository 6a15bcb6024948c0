"""Track which pending rows of an inbox must wait for a rejected row.

An order is computed from a row's arguments, so no statement can find these rows. The statement that reads pending rows
also returns a checksum of the rejected ones, which shows whether the holds that are known here applied at that moment.
"""

from collections.abc import Mapping
from typing import Any

from taskmq._app.inbox.positions import Scope, locate, may_have_scope, scopes_of
from taskmq._app.inbox.table import InboxTable, Row, checksum_of
from taskmq._model.message import Message
from taskmq.task import Task

type _Key = tuple[Scope, bytes | str]
"""A scope with a value of the column ``customer``, or with a task's customer. Other rows have no sequence."""


class Holds:
    """The rejected rows of a table.

    * ``are_possible``: Whether any handler can have an order.
    * ``checksum``: The checksum of the rejected rows that are known.
    * ``held_ids``: The pending rows that are known to wait, and need not be read again.
    """

    def __init__(self, handlers: Mapping[str, Task[..., Any]], table: InboxTable) -> None:
        self._handlers = handlers
        self._table = table
        self._keys_by_id: dict[int, list[_Key]] = {}
        """What each rejected row holds."""
        self._first_ids: dict[_Key, int] = {}
        self.are_possible = any(map(may_have_scope, handlers.values()))
        self.checksum = 0
        self.held_ids: set[int] = set()

    def refresh(self) -> None:
        """Read which rows are rejected now."""
        row_ids, known_keys = self._table.read_rejected_ids(), self._keys_by_id
        if not known_keys.keys() <= row_ids:
            self._keys_by_id, self._first_ids, self.held_ids, self.checksum = {}, {}, set(), 0
            for row_id in known_keys.keys() & row_ids:
                self._add_keys(row_id, known_keys[row_id])
        for row in self._table.read_by_id(sorted(row_ids - known_keys.keys())):
            self.add(row)

    def add(self, row: Row) -> None:
        """Record that a row is rejected."""
        if self.are_possible and row.id not in self._keys_by_id:
            position = locate(self._handlers, self._table, row)
            scope = position.held_scope
            self._add_keys(row.id, [] if scope is None else _make_keys([scope], row, position.customer or ""))

    def _add_keys(self, row_id: int, keys: list[_Key]) -> None:
        self._keys_by_id[row_id] = keys
        self.checksum += checksum_of(row_id)
        self._hold(row_id, keys)

    def _hold(self, row_id: int, keys: list[_Key]) -> None:
        for key in keys:
            self._first_ids[key] = min(row_id, self._first_ids.get(key, row_id))

    def must_wait(self, row: Row, message: Message) -> bool:
        """Return whether a row is behind a rejected row, or behind a row of its order that waits."""
        if not self._first_ids:
            return False
        scopes, customer = scopes_of(message, row.customer.decode(errors="replace")), message._customer or ""
        if not any(self._first_ids.get(key, row.id) < row.id for key in _make_keys(scopes, row, customer)):
            return False
        self._hold(row.id, _make_keys(scopes[:1], row, customer))
        self.held_ids.add(row.id)
        return True


def _make_keys(scopes: list[Scope], row: Row, customer: str) -> list[_Key]:
    names = row.customer, customer or row.customer.decode(errors="replace")
    return [(scope, name) for scope in scopes for name in names]
