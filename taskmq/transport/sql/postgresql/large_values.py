"""Transfer large values in several statements, so that the server sees the progress of a slow connection.

A session that holds locks is ended if no statement begins or ends for some seconds (lock_holders.py). A large parameter
is therefore sent in parts, in the same round trip as its statement. Each part is kept in a setting until the
transaction ends. A claim returns a bounded number of bytes, and the remaining bodies are read after its COMMIT.
"""

from __future__ import annotations

import re

from taskmq.transport.sql.rows import ClaimedTask

PART_LENGTH = 64 * 1024
"""The number of characters in one part of a parameter."""
MAX_CLAIM_BYTES, SMALL_BODY_BYTES = 256 * 1024, 512
"""The size of the bodies that a claim returns while it holds locks, and the size of a body that it always returns."""

STORE_PART = b"SELECT FROM set_config($1, $2, true)"
READ_BODIES = "SELECT seq, body FROM taskmq_tasks WHERE seq = ANY(%s::bigint[])"
BODIES_PER_STATEMENT = 16
_CLAIMED = ClaimedTask.__struct_fields__
SEQ, BODY = (_CLAIMED.index(name) - len(_CLAIMED) for name in ("seq", "body"))
"""Indexes into a row that ends with ``claimed_columns``."""


def split_value(value: bytes, first_number: int) -> dict[bytes, bytes]:
    """Return the parts of a value by the names of their settings. Each part is valid UTF-8."""
    text = value.decode()
    starts = enumerate(range(0, len(text), PART_LENGTH), first_number)
    return {b"taskmq.part_%d" % number: text[start : start + PART_LENGTH].encode() for number, start in starts}


def join_parts(statement: bytes, position: int, type_name: str) -> bytes:
    """Return the statement for the case that this parameter has the names of its parts instead of its value."""

    def subquery(match: re.Match[str]) -> str:
        # Inside the subquery, a cast runs once and not for each row. Outside, it makes ANY() expect an array.
        casts = match[1] or f"::{type_name}"
        parts = f"ARRAY(SELECT current_setting(part_name) FROM unnest(${position}) part_name)"
        return f"(SELECT array_to_string({parts}, ''){casts})::{casts.rpartition('::')[2]}"

    return re.sub(rf"\${position}\b((?:::\w+(?:\[\])?)*)", subquery, statement.decode()).encode()


def claimed_columns(task_count: str) -> str:
    """Return the columns of a ``ClaimedTask`` from the table ``t``. The body is NULL if it exceeds its share."""
    share = f"greatest({SMALL_BODY_BYTES}, {MAX_CLAIM_BYTES}/{task_count})"
    body = f"CASE WHEN octet_length(t.body)<={share} THEN t.body END AS body"
    return ", ".join(body if name == "body" else f"t.{name}" for name in _CLAIMED)
