"""Check a database's schema version."""

from __future__ import annotations

from taskmq.errors import ConfigError
from taskmq.transport.sql.constants import SCHEMA_VERSION


def is_older(place: str, found: int) -> bool:
    """Return whether the schema is older than this taskmq needs. Raise ConfigError if it is newer."""
    if found > SCHEMA_VERSION:
        raise ConfigError(
            f"{place} has schema {found}, made by a newer taskmq; this one supports {SCHEMA_VERSION}: upgrade taskmq"
        )
    return found < SCHEMA_VERSION
