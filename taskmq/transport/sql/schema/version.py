"""Whether a database has the schema that this version of taskmq works with."""

from __future__ import annotations

from taskmq.errors import ConfigError
from taskmq.transport.sql.constants import SCHEMA_VERSION


def is_older(place: str, found: int) -> bool:
    """Whether the schema that was found is older than the one that is needed. Raises ConfigError for a newer one."""
    if found > SCHEMA_VERSION:
        raise ConfigError(
            f"{place} has schema {found}, made by a newer taskmq; this one knows {SCHEMA_VERSION}: upgrade taskmq"
        )
    return found < SCHEMA_VERSION
