"""Fix the form in which a PostgreSQL store sends its statements."""

from typing import Any

from taskmq._stores.sql.postgresql.variants import Mode


def use_mode(store: Any, mode: Mode) -> Any:
    """Make the store keep this mode, whatever the age of the snapshots, and return the store."""
    monitor = store._engine._snapshots
    monitor.mode = mode
    monitor._choose_mode = lambda next_id, age: setattr(monitor, "mode", mode)  # an error resets the mode
    return store
