"""An operator's UPDATE on PostgreSQL that commits while taskmq waits for its rows loses no task and no slot."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psycopg
import pytest

from taskmq import Limit, Partition
from taskmq._stores.registry import open_store
from taskmq._stores.sql.postgresql.variants import Mode
from tests.stores.sql.bookmark_kit import use_mode
from tests.stores.sql.helpers import acknowledge, claim, enqueue_all, message, work_off
from tests.support.sql_servers import postgres_server
from tests.support.waiting import until

CASES = {
    "limit key": ("UPDATE taskmq_limits SET running=running", {"limit": Limit("key", 1)}),
    "partition": ("UPDATE taskmq_flows SET weight=weight", {"partition": Partition("shop", max_running=1)}),
    "tasks": ("UPDATE taskmq_tasks SET max_attempts=9 WHERE worker IS NULL", {"partition": "shop"}),
}


@pytest.mark.parametrize("mode", [Mode.STAMPED, Mode.VARIANTS], ids=lambda mode: mode.name)
@pytest.mark.parametrize("case", CASES)
def test_concurrent_update_hides_no_task(tmp_path, case, mode):
    server, (update, options) = postgres_server(), CASES[case]
    schema, tasks = server.place(str(tmp_path)), [message(**options) for _ in range(4)]
    with (
        closing(use_mode(open_store(server.url(schema)), mode)) as store,
        psycopg.connect(server.dsn(), options=f"-csearch_path={schema}") as operator,
        ThreadPoolExecutor(1) as pool,
    ):
        enqueue_all(store, *tasks)
        deliveries = claim(store, 1)
        assert operator.execute(update).rowcount
        remaining_ids = pool.submit(lambda: acknowledge(store, deliveries) and work_off(store))
        until(lambda: server.execute("SELECT 1 FROM pg_locks WHERE NOT granted"))
        operator.commit()
        assert list(remaining_ids.result()) == [task.id for task in tasks[1:]]
