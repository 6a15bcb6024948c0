"""The migration plan for the store's tables."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from taskmq.transport.sql.constants import (
    ADDED_COLUMNS,
    ADDED_INDEXES,
    ADDED_TABLES,
    ADDED_TO_FILES,
    SCHEMA_VERSION,
    SHORTLIST_INDEXES,
)
from taskmq.transport.sql.schema import postgresql_bookmarks
from taskmq.transport.sql.schema.migrations import Plan, Step
from taskmq.transport.sql.schema.scripts import read_script

STEPS: tuple[Step, ...] = ()
"""There are no steps yet, because the first released schema is still the latest."""


def store_plan(engine: str, collation: str = "") -> Plan:
    """Return the plan for this engine."""
    tables = read_script(Path(__file__).parent, engine, collation)
    plan = Plan(
        book="taskmq_schema",
        version=SCHEMA_VERSION,
        tables=tables,
        begun=(f"INSERT INTO taskmq_schema(version) VALUES ({SCHEMA_VERSION})",),
        done=lambda step: f"UPDATE taskmq_schema SET version={step.version}",
        undone=lambda step: f"UPDATE taskmq_schema SET version={step.version - 1}",
        steps=STEPS,
        added=ADDED_TABLES + (ADDED_TO_FILES if engine == "sqlite" else ()),
        columns={name: _column(tables, name) for name in ADDED_COLUMNS},
        indexes={
            name: statement for name in ADDED_INDEXES + SHORTLIST_INDEXES if (statement := _index(engine, tables, name))
        },
    )
    return _with_bookmarks(plan) if engine == "postgresql" else plan


def _with_bookmarks(plan: Plan) -> Plan:
    """Add PostgreSQL's bookmarks. Only a new database gets their indexes inside its transaction."""
    indexes = postgresql_bookmarks.INDEXES.items()
    return replace(
        plan,
        tables={**plan.tables, **postgresql_bookmarks.TABLES},
        added=(*plan.added, *postgresql_bookmarks.TABLES),
        begun=(*(f"CREATE INDEX IF NOT EXISTS {name} {text}" for name, text in indexes), *plan.begun),
        indexes={**plan.indexes, **{name: _concurrent_index(name, text) for name, text in indexes}},
    )


def _concurrent_index(name: str, text: str) -> tuple[str, ...]:
    return f"DROP INDEX CONCURRENTLY IF EXISTS {name}", f"CREATE INDEX CONCURRENTLY {name} {text}"


def _column(tables: Mapping[str, Sequence[str]], name: str) -> tuple[str, ...]:
    """Return the statements that add the column ``table.column``, as the statements of a new table define it."""
    table, column = name.split(".")
    (definition,) = re.findall(rf"^ +({column} .*?),?(?:  -- .*)?$", tables[table][0], re.MULTILINE)
    comments = [statement for statement in tables[table] if statement.startswith(f"COMMENT ON COLUMN {name} ")]
    return f"ALTER TABLE {table} ADD COLUMN {definition}", *comments


def _index(engine: str, tables: Mapping[str, Sequence[str]], name: str) -> tuple[str, ...]:
    """Return the statements that add an index, or none if this engine does not use it."""
    for table, statements in tables.items():
        for text in re.findall(rf"\bINDEX (?:IF NOT EXISTS )?{name} (.*)", "\n".join(statements)):
            if engine == "mysql":  # declared inside CREATE TABLE
                return (f"CREATE INDEX {name} ON {table} {text.rstrip(',')}",)
            if engine == "sqlite":
                return (f"CREATE INDEX {name} {text}",)
            return _concurrent_index(name, text)
    return ()
