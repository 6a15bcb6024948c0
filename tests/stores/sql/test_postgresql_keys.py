"""What PostgreSQL reads of the idempotency keys, whatever its statistics say of them, and whenever they were taken.

Left to autovacuum it is a matter of luck which of these are met. Bad were those "of pages without a row" – all of them
deleted, or not yet committed, when ANALYZE or vacuum came: then the table counts as one row, however large it grows.
"""

from collections.abc import Sequence
from contextlib import closing
from typing import Any

import psycopg
import pytest

from taskmq._model.envelope import Envelope, encode
from taskmq._model.ids import new_id
from taskmq._model.message import Message
from taskmq._stores.base import Maintain
from taskmq._stores.registry import open_store
from taskmq._stores.sql.constants import SHARED_BATCH as BATCH
from tests.stores.sql.helpers import acknowledge, claim, enqueue_all
from tests.stores.sql.reads import new_place, rows_read
from tests.support.sql_fill import fill_keys, register
from tests.support.sql_servers import PostgresServer

KEYS = 40 * BATCH
ANALYZE = "ANALYZE taskmq_keys"
DELETE = "DELETE FROM taskmq_keys"
STATISTICS: dict[str, Sequence[str | int]] = {
    "none": [KEYS],
    "of an empty table": [ANALYZE, KEYS],
    "of one row": [1, ANALYZE, DELETE, KEYS],
    "of pages without a row": [KEYS, DELETE, ANALYZE, KEYS],
    "of pages without a row, vacuumed": [KEYS, DELETE, "VACUUM (TRUNCATE off, ANALYZE) taskmq_keys", KEYS],
    "drained": [KEYS, DELETE, f"VACUUM {ANALYZE}", KEYS],
    "of half of it": [KEYS // 2, ANALYZE, DELETE, KEYS],
    "of today": [KEYS, ANALYZE],
}
"""The steps applied to the table, in order. A number inserts that many expired keys."""


@pytest.fixture(params=STATISTICS)
def schema_name(server: PostgresServer, request: pytest.FixtureRequest) -> str:
    schema = new_place(server)
    register(server, schema, "q", ("h",))
    for step in STATISTICS[request.param]:
        if isinstance(step, int):
            fill_keys(server, schema, "q", step, 1)
        else:
            server.execute(step, schema)
    return schema


def keyed(key: str) -> Message:
    body = encode(Envelope())
    return Message(id=new_id(), queue="q", handler="h", body=body, key=key, key_until="finished")


def test_key_query_plans_ignore_statistics(server: PostgresServer, schema_name: str) -> None:
    """Taking ten keys, looking at them and freeing them reads only them; deleting a batch, only the batch."""
    names = [f"new{n}" for n in range(10)]

    def ten(store: Any) -> None:
        enqueue_all(store, *map(keyed, names))
        assert store.keyed("q", names).keys() == set(names)
        assert all(acknowledge(store, claim(store)))
        assert store.keyed("q", names) == {}

    read = rows_read(server, schema_name, ten)
    assert 20 <= read.pop("taskmq_keys_pkey") <= 50  # found by the look and by the settlement
    assert {name: rows for name, rows in read.items() if "keys" in name and rows} == {}

    read = rows_read(server, schema_name, lambda store: store.maintain(Maintain()))
    assert BATCH <= read.pop("ix_taskmq_keys_expiry") <= 5 * BATCH  # and what was deleted before vacuum came
    assert {name: rows for name, rows in read.items() if "keys" in name and rows} == {}
    assert server.execute(f"SELECT count(*) FROM taskmq_keys WHERE expires_at>{BATCH}", schema_name) == [
        (KEYS - BATCH,)
    ]


def test_cleanup_skips_concurrently_reused_key(server: PostgresServer) -> None:
    """Deleting keys whose time is over does not wait for who takes one of them, and leaves it out."""
    schema = new_place(server)
    register(server, schema, "q", ("h",))
    fill_keys(server, schema, "q", 3, 1)
    options = f"-csearch_path={schema}"
    with closing(open_store(server.url(schema))) as store, psycopg.connect(server.dsn(), options=options) as other:
        other.execute("UPDATE taskmq_keys SET expires_at=NULL WHERE idem_key='own2'")
        store.maintain(Maintain())
        assert server.execute("SELECT idem_key FROM taskmq_keys", schema) == [("own2",)]
        other.commit()
        store.maintain(Maintain())
    assert server.execute("SELECT idem_key FROM taskmq_keys", schema) == [("own2",)]
