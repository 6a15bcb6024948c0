"""Measure query plans by the rows that the server's counters report as read."""

from collections.abc import Callable, Sequence
from contextlib import closing
from itertools import count

from taskmq._stores.base import Store
from taskmq._stores.registry import open_store
from tests.support.mariadb_server import MariadbServer
from tests.support.sql_fill import Server
from tests.support.sql_servers import BY_HAND
from tests.support.waiting import until

_LARGE = ("taskmq_tasks", "taskmq_flows", "taskmq_history", "taskmq_keys")
OF_QUEUES = ("taskmq_queues", "taskmq_handlers")
_READ_COUNTERS = ("Handler_icp_attempts", "Handler_read_next", "Handler_read_prev", "Handler_read_rnd_next")
"""Unlike the statistics of tables, the first counter includes the index entries that a condition rejects."""
_numbers = count()


def new_place(server: Server) -> str:
    """Create a location without dead rows, whose statistics the server does not update in the background."""
    server._make(location := f"counted{next(_numbers)}")
    if isinstance(server, MariadbServer):
        for (table,) in server.execute("SHOW TABLES", location):
            server.execute(f"ALTER TABLE {table} STATS_AUTO_RECALC=0", location)
    else:
        tables = server.execute(f"SELECT tablename FROM pg_tables WHERE schemaname='{location}'")
        server.execute(";".join(f"ALTER TABLE {table} SET (autovacuum_enabled=off)" for (table,) in tables), location)
    return location


def count_reads(server: MariadbServer, operation: Callable[..., object], *arguments: object) -> int:
    """Return the rows that a MariaDB or MySQL server reads in all tables during an operation."""

    def read_total() -> int:
        return sum(int(n) for _, n in server.execute(f"SHOW GLOBAL STATUS WHERE variable_name IN {_READ_COUNTERS}"))

    total_before = read_total()
    operation(*arguments)
    return read_total() - total_before


def rows_read(
    server: Server, location: str, work: Callable[[Store], object], tables: Sequence[str] = _LARGE
) -> dict[str, int]:
    """Return the rows read from each index and table while a separate store does this work."""
    names = "({})".format(", ".join(f"'{name}'" for name in tables))
    if isinstance(server, MariadbServer):
        server.execute("SET GLOBAL userstat=1")
        began = ""
    else:
        # A session hands in its counters when it ends: those that have filled the place must be over.
        other_sessions = f"SELECT 1 FROM pg_stat_activity WHERE application_name='{BY_HAND}' AND pid<>pg_backend_pid()"
        until(lambda: not server.execute(other_sessions), "the sessions before do not end")
        ((began,),) = server.execute("SELECT clock_timestamp()::text")
    before = _so_far(server, location, names)
    with closing(open_store(server.url(location, pool="1"))) as store:
        work(store)
    if not isinstance(server, MariadbServer):
        store_sessions = f"SELECT 1 FROM pg_stat_activity WHERE application_name='taskmq' AND backend_start>'{began}'"
        until(lambda: not server.execute(store_sessions), "the store's sessions do not end")
    after = _so_far(server, location, names)
    if isinstance(server, MariadbServer):
        server.execute("SET GLOBAL userstat=0")
    return {name: read - before.get(name, 0) for name, read in after.items()}


def _so_far(server: Server, location: str, names: str) -> dict[str, int]:
    if isinstance(server, MariadbServer):
        # What was read of an index counts in its table, too; beyond all of them it was read as a whole.
        rows = server.execute(
            "SELECT concat(table_name, '.', index_name), rows_read FROM information_schema.index_statistics "
            f"WHERE table_schema='{location}' "
            f"AND table_name IN {names} UNION ALL "
            "SELECT concat(t.table_name, ' (whole)'), t.rows_read - (SELECT coalesce(sum(i.rows_read), 0) "
            "FROM information_schema.index_statistics i WHERE i.table_schema=t.table_schema "
            "AND i.table_name=t.table_name) FROM information_schema.table_statistics t "
            f"WHERE t.table_schema='{location}' AND t.table_name IN {names}"
        )
    else:
        rows = server.execute(
            f"SELECT indexrelname, idx_tup_read FROM pg_stat_user_indexes WHERE schemaname='{location}' "
            f"AND relname IN {names} UNION ALL "
            f"SELECT relname||' (whole)', seq_tup_read FROM pg_stat_user_tables WHERE schemaname='{location}' "
            f"AND relname IN {names}"
        )
    return {str(name): int(read or 0) for name, read in rows}
