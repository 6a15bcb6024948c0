"""``make schema``: write the store's ``schema.sql`` from ``tables.py``, in the format of ``schema/scripts.py``."""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from sqlalchemy import Dialect, Index, Table
from sqlalchemy.dialects import mysql, postgresql, sqlite
from sqlalchemy.dialects.sqlite.base import SQLiteTypeCompiler
from sqlalchemy.schema import CreateIndex, CreateSequence, CreateTable

import taskmq
from taskmq._stores.sql.schema.scripts import translate_column
from tests.stores.sql.tables import ENGINES, SEQUENCES, metadata

PATH = Path(taskmq.__file__).parent / "_stores/sql/schema/schema.sql"
HEAD = "-- Written by `make schema` from tests/stores/sql/tables.py, which says more about the tables."


def build_script() -> str:
    """Return the content of the SQL file."""
    sequences = (CreateSequence(sequence, if_not_exists=True) for sequence in SEQUENCES)
    paragraphs = [HEAD, *(f"/* postgresql */ {element.compile(dialect=POSTGRESQL)};" for element in sequences)]
    paragraphs += ["\n".join(_paragraph(table)) for table in metadata.tables.values()]
    return "\n\n".join(paragraphs) + "\n"


def _paragraph(table: Table) -> Iterator[str]:
    """Yield the lines of a table. A definition that several engines share has one line."""
    engines = [engine for engine in ENGINES if engine in table.info.get("engines", ENGINES)]
    definitions = {engine: _definitions(table, engine) for engine in engines}
    portable_columns = {text.split()[0]: text for text in _definitions(table, "postgresql")}
    for engine, lines in definitions.items():
        for position, text in enumerate(lines):
            portable_text = portable_columns.get(text.split()[0], text)
            lines[position] = portable_text if translate_column(portable_text, engine) == text else text
    yield f"{_prefix(engines, ENGINES)}CREATE TABLE IF NOT EXISTS {table.name} (  -- {table.comment}"
    for prefix, text in _merge(definitions):
        column = table.columns.get(text.split()[0])
        yield f"    {prefix}{text}," + (f"  -- {column.comment}" if column is not None and column.comment else "")
    yield " ".join([")", *_compile(table, "sqlite").rpartition(")")[2].split()]) + ";"
    for prefix, text in _merge({engine: _statements(table, engine) for engine in engines}):
        yield f"{prefix}{text};"


def _prefix(engines: Sequence[str], all_engines: Collection[str]) -> str:
    return "" if len(engines) == len(all_engines) else f"/* {' '.join(engines)} */ "


def _merge(lines_by_engine: Mapping[str, Sequence[str]]) -> Iterator[tuple[str, str]]:
    """Yield each line once, with the prefix of its engines, in an order that agrees with that of each engine."""
    merged_lines: list[str] = []
    for lines in lines_by_engine.values():
        position = len(merged_lines)
        for line in reversed(lines):
            if line in merged_lines:
                position = merged_lines.index(line)
            else:
                merged_lines.insert(position, line)
    for line in merged_lines:
        yield _prefix([engine for engine, lines in lines_by_engine.items() if line in lines], lines_by_engine), line


def _compile(table: Table, engine: str) -> str:
    create = CreateTable(table, if_not_exists=True)
    create.columns = [column for column in create.columns if engine in column.element.info.get("engines", ENGINES)]
    return str(create.compile(dialect=DIALECTS[engine])).strip()


def _definitions(table: Table, engine: str) -> list[str]:
    """Return the columns and constraints of a table without their comments, and on MySQL its indexes."""
    lines = [line.strip().removesuffix(",") for line in _compile(table, engine).splitlines() if line.startswith("\t")]
    return _for_mysql(table, lines) if engine == "mysql" else lines


def _statements(table: Table, engine: str) -> list[str]:
    """Return the statements that follow the creation of a table."""
    indexes = () if engine == "mysql" else _indexes(table, engine)
    statements = [str(CreateIndex(index, if_not_exists=True).compile(dialect=DIALECTS[engine])) for index in indexes]
    if engine == "postgresql" and table.name in STORAGE:
        statements.append(f"ALTER TABLE {table.name} SET ({STORAGE[table.name]})")
    return statements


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

# ── PostgreSQL ──

POSTGRESQL: Dialect = postgresql.dialect()  # type: ignore[no-untyped-call]
_HOT = "autovacuum_vacuum_scale_factor=0, autovacuum_vacuum_cost_delay=0"
STORAGE = {
    # Every claim updates these rows, so leave room for new versions on the same page and vacuum often.
    "taskmq_queues": f"fillfactor=20, autovacuum_vacuum_threshold=200, {_HOT}",
    "taskmq_counts": f"fillfactor=20, autovacuum_vacuum_threshold=200, {_HOT}",
    "taskmq_count_deltas": f"fillfactor=20, autovacuum_vacuum_threshold=200, {_HOT}",
    "taskmq_flows": f"fillfactor=70, autovacuum_vacuum_threshold=2000, {_HOT}",
    # A claim scans the dead tuples at the head of its ready list until they are vacuumed. Without vacuum, claims slowed
    # from 0.44 ms to 0.67 ms after a million tasks. With a vacuum every 10 s, they stayed at 0.38 ms.
    "taskmq_tasks": "fillfactor=85, autovacuum_vacuum_threshold=10000, autovacuum_vacuum_insert_scale_factor=0.1, "
    f"autovacuum_analyze_scale_factor=0.2, {_HOT}",
    "taskmq_history": "autovacuum_vacuum_scale_factor=0.02",
}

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


def _for_mysql(table: Table, definitions: list[str]) -> list[str]:
    """Add the indexes, and write the attributes of each column in the order of the other engines."""
    lines = [re.sub(r" COMMENT '([^']|'')*'", "", text).replace(" TEXT", " MEDIUMTEXT") for text in definitions]
    lines = [re.sub(r"( NOT NULL)( DEFAULT \S+)", r"\2\1", text) for text in lines]
    if table.name == "taskmq_tasks":  # seq values come from taskmq_seqs
        lines = [text.replace(" AUTO_INCREMENT", "") for text in lines]
    default_indexes = [f"INDEX {index.name} ({', '.join(index.columns.keys())})" for index in _indexes(table, "mysql")]
    return [*lines, *INDEXES.get(table.name, default_indexes)]


DIALECTS = {"sqlite": SQLITE, "postgresql": POSTGRESQL, "mysql": MYSQL}

if __name__ == "__main__":
    PATH.write_text(build_script(), encoding="utf-8")
