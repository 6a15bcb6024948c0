"""Notice the rollback of a SQLAlchemy transaction, so that a sandbox can drop the tasks that were enqueued in it."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from taskmq._utils.connections import Bridge, current_session


def on_rollback(connection: Any, undo: Callable[[], None]) -> None:
    """Call ``undo`` if the current transaction or savepoint is rolled back. Only SQLAlchemy announces that."""
    if "sqlalchemy" not in sys.modules:
        return
    from sqlalchemy import Connection
    from sqlalchemy.orm import Session

    source = current_session(connection.connection if isinstance(connection, Bridge) else connection)
    source = getattr(source, "sync_session", None) or getattr(source, "sync_connection", None) or source
    if isinstance(source, Session):
        _follow_session(source, undo)
    elif isinstance(source, Connection):
        _follow_connection(source, undo)


def _follow_session(session: Any, undo: Callable[[], None]) -> None:
    from sqlalchemy import event

    transaction = session.get_nested_transaction() or session.get_transaction() or session.begin()

    def commit(_: object) -> None:
        nonlocal transaction
        if transaction is not None and transaction is (session.get_nested_transaction() or session.get_transaction()):
            transaction = transaction.parent

    def end(_: object, ended_transaction: object) -> None:
        if ended_transaction is transaction:
            undo()

    event.listen(session, "after_commit", commit)
    event.listen(session, "after_transaction_end", end)


def _follow_connection(connection: Any, undo: Callable[[], None]) -> None:
    from sqlalchemy import event

    later_savepoints, is_open = 0, True

    def change_depth(change: int) -> None:
        nonlocal later_savepoints
        later_savepoints = max(0, later_savepoints + change)

    def end(*, is_committed: bool) -> None:
        nonlocal is_open
        if is_open and not is_committed:
            undo()
        is_open = False

    event.listen(connection, "savepoint", lambda *_: change_depth(1))
    event.listen(connection, "release_savepoint", lambda *_: change_depth(-1))
    event.listen(
        connection, "rollback_savepoint", lambda *_: change_depth(-1) if later_savepoints else end(is_committed=False)
    )
    event.listen(connection, "rollback", lambda _: end(is_committed=False))
    event.listen(connection, "commit", lambda _: end(is_committed=True))
