"""``make schema``: write the SQL files that create a database, one for each engine and ``tables.py``.

Each paragraph of a file creates one table and is idempotent.
"""

import importlib
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

from sqlalchemy import Dialect, ExecutableDDLElement, Index, Table
from sqlalchemy.dialects import mysql, postgresql, sqlite
from sqlalchemy.dialects.sqlite.base import SQLiteTypeCompiler
from sqlalchemy.schema import CreateIndex, CreateSequence, CreateTable, SetColumnComment, SetTableComment

import taskmq
from tests.stores.sql.tables import ENGINES

PACKAGE = Path(taskmq.__file__).parent
MODULES = {
    "tests.stores.sql.tables": PACKAGE / "_stores/sql/schema",
    "taskmq._server.database.tables": PACKAGE / "_server/database",
}
"""The modules that define tables, and the folders of their SQL files."""
HEAD = "-- Written by `make schema` from {}.py, which says more about the tables."


def files(module: ModuleType) -> dict[Path, str]:
    """Return the paths and contents of the SQL files for a module's tables."""
    return {MODULES[module.__name__] / f"{engine}.sql": _script(engine, module) for engine in ENGINES}


def _script(engine: str, module: ModuleType) -> str:
    paragraphs = [HEAD.format(module.__name__.replace(".", "/"))]
    if engine == "postgresql":
        sequences = (CreateSequence(sequence, if_not_exists=True) for sequence in getattr(module, "SEQUENCES", ()))
        paragraphs += [f"{element.compile(dialect=POSTGRESQL)};" for element in sequences]
    for table in module.metadata.tables.values():
        if engine in table.info.get("engines", ENGINES):
            paragraphs.append(";\n".join(_STATEMENTS[engine](table)) + ";")
    return "\n\n".join(paragraphs) + "\n"


def _table(table: Table, dialect: Dialect) -> str:
    create = CreateTable(table, if_not_exists=True)
    create.columns = [
        column for column in create.columns if dialect.name in column.element.info.get("engines", ENGINES)
    ]
    ddl = str(create.compile(dialect=dialect)).strip()
    return ddl.replace(", \n", ",\n").replace("\t", "    ").replace("\n)\n ", "\n) ").replace(",\n STRICT", ", STRICT")


def _indexes(table: Table, engine: str) -> list[Index]:
    indexes = [index for index in table.indexes if engine in index.info.get("engines", ENGINES)]
    return sorted(indexes, key=lambda index: str(index.name))


# ── SQLite ──


class _StrictTypes(SQLiteTypeCompiler):
    """Compiles to the five types of STRICT tables, which reject values of any other type from any writer."""

    def _integer(self, type_: Any, **kw: Any) -> str:
        return "INTEGER"

    def _text(self, type_: Any, **kw: Any) -> str:
        return "TEXT"

    def _real(self, type_: Any, **kw: Any) -> str:
        return "REAL"

    visit_BIGINT = visit_SMALLINT = _integer  # noqa: N815  # names defined by SQLAlchemy
    visit_VARCHAR = _text  # noqa: N815
    visit_DOUBLE = _real  # noqa: N815


SQLITE = sqlite.dialect()
SQLITE.type_compiler_instance = _StrictTypes(SQLITE)


def _sqlite(table: Table) -> Iterator[str]:
    """Yield a table's DDL with SQL comments, which SQLite stores and ``.schema`` shows."""
    first, *lines = _table(table, SQLITE).split("\n")
    for position, column in enumerate(table.columns):
        lines[position] += f"  -- {column.comment}" if column.comment else ""
    yield "\n".join([f"-- {table.comment}", first, *lines])
    for index in _indexes(table, "sqlite"):
        yield str(CreateIndex(index, if_not_exists=True).compile(dialect=SQLITE))


# ── PostgreSQL ──

POSTGRESQL: Dialect = postgresql.dialect()  # type: ignore[no-untyped-call]
_HOT = "autovacuum_vacuum_scale_factor=0, autovacuum_vacuum_cost_delay=0"
STORAGE = {
    # Every claim updates these rows, so leave room for new versions on the same page and vacuum often.
    "taskmq_queues": f"fillfactor=20, autovacuum_vacuum_threshold=200, {_HOT}",
    "taskmq_counts": f"fillfactor=20, autovacuum_vacuum_threshold=200, {_HOT}",
    "taskmq_count_deltas": f"fillfactor=20, autovacuum_vacuum_threshold=200, {_HOT}",
    "taskmq_quotas": f"fillfactor=20, autovacuum_vacuum_threshold=200, {_HOT}",
    "taskmq_flows": f"fillfactor=70, autovacuum_vacuum_threshold=2000, {_HOT}",
    # A claim scans the dead tuples at the head of its ready list until they are vacuumed. Without vacuum, claims slowed
    # from 0.44 ms to 0.67 ms after a million tasks. With a vacuum every 10 s, they stayed at 0.38 ms.
    "taskmq_tasks": "fillfactor=85, autovacuum_vacuum_threshold=10000, autovacuum_vacuum_insert_scale_factor=0.1, "
    f"autovacuum_analyze_scale_factor=0.2, {_HOT}",
    "taskmq_history": "autovacuum_vacuum_scale_factor=0.02",
}


def _postgresql(table: Table) -> Iterator[str]:
    yield _table(table, POSTGRESQL)
    elements: list[ExecutableDDLElement] = [SetTableComment(table)]
    elements += [SetColumnComment(column) for column in table.columns if column.comment]
    elements += [CreateIndex(index, if_not_exists=True) for index in _indexes(table, "postgresql")]
    for element in elements:
        yield str(element.compile(dialect=POSTGRESQL))
    if table.name in STORAGE:
        yield f"ALTER TABLE {table.name} SET ({STORAGE[table.name]})"


# ── MySQL and MariaDB ──

MYSQL = mysql.dialect()
INDEXES = {
    "taskmq_flows": (
        "INDEX ix_taskmq_flows_turn (queue_id, elig, h1, k2, k3, code)",
        "INDEX ix_taskmq_flows_of_handler (hhandler, elig, h1, k2, k3, code)",
        "INDEX ix_taskmq_flows_due (queue_id, blocked_until, blocked_seq)",
        "INDEX ix_taskmq_flows_moment (paused, blocked_until, queue_id)",
    ),
    "taskmq_tasks": (
        "UNIQUE INDEX ix_taskmq_tasks_id (id)",
        "INDEX ix_taskmq_tasks_line (lane, state, s1, s2, seq, handler_id)",
        "INDEX ix_taskmq_tasks_due (queue_id, state, due_at, seq)",
        "INDEX ix_taskmq_tasks_retry (queue_id, state, retry_at)",
        "INDEX ix_taskmq_tasks_run (run_lane)",
        "INDEX ix_taskmq_tasks_customer (customer, queue_id, available_at)",
        "INDEX ix_taskmq_tasks_expiry (queue_id, expires_at)",
        "INDEX ix_taskmq_tasks_parked (handler_id, limit_key, limit_n, state, s1, s2, rtag, seq)",
        "INDEX ix_taskmq_tasks_parked_first (lane, state, handler_id, limit_key, limit_n, s1, s2, seq)",
        "INDEX ix_taskmq_tasks_parked_last (lane, state, handler_id, limit_key, limit_n, rtag)",
        # This index omits the state, so that a claim need not update it. Only tasks that were parked have a tag.
        "INDEX ix_taskmq_tasks_aging_turn (handler_id, limit_key, limit_n, rtag, s2, seq)",
        "INDEX ix_taskmq_tasks_urgent (s2, due_at, s1, queue_id)",
        "INDEX ix_taskmq_tasks_moment (s2, expires_at, queue_id)",
        "INDEX ix_taskmq_tasks_due_line (priority, queue_id, state, due_at, customer, code, seq)",
        "INDEX ix_taskmq_tasks_due_order (code, queue_id, state, due_at, seq)",
    ),
    "taskmq_parked": (
        "INDEX ix_taskmq_parked_owed (handler_id, owed)",
        "INDEX ix_taskmq_parked_due (handler_id, due_rank, limit_key)",
    ),
    "taskmq_history": (
        "INDEX ix_taskmq_history_delete (delete_at)",
        "INDEX ix_taskmq_history_dead (queue_id, state, id)",
        "INDEX ix_taskmq_history_died (queue_id, state, finished_at, id)",
    ),
}
"""MySQL has no partial indexes, so these include the state column. Other tables use the indexes in ``tables.py``."""


def _mysql(table: Table) -> Iterator[str]:
    """Yield a table's DDL. Strings compare as bytes without padding, so ``A``, ``a`` and ``a `` are distinct.

    MySQL and MariaDB name that collation differently, so the file has a placeholder for it.
    """
    text = _table(table, MYSQL).replace(" TEXT", " MEDIUMTEXT")
    if table.name == "taskmq_tasks":  # seq values come from taskmq_seqs
        text = text.replace(" AUTO_INCREMENT", "")
    columns, close, comment = text.rpartition("\n)")
    default_indexes = [f"INDEX {index.name} ({', '.join(index.columns.keys())})" for index in _indexes(table, "mysql")]
    indexes = "".join(f",\n    {index}" for index in INDEXES.get(table.name, default_indexes))
    end = "ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE {collation}"
    yield f"{columns}{indexes}{close} {comment} {end}"


_STATEMENTS = {"sqlite": _sqlite, "postgresql": _postgresql, "mysql": _mysql}

if __name__ == "__main__":
    for name in MODULES:
        for path, text in files(importlib.import_module(name)).items():
            path.write_text(text, encoding="utf-8")
