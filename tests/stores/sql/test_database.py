"""Closing a ``Database`` while other threads still use it, as happens when a server stops."""

import pytest

from taskmq._stores.sql.database import Database
from tests.support.sql_servers import postgres_server


@pytest.mark.parametrize("transaction", [Database.read, Database.write])
def test_connection_in_use_is_closed_when_its_transaction_ends(transaction) -> None:
    database = Database(postgres_server().url("public"))
    with transaction(database) as connection:
        driver_connection = connection.connection.driver_connection
        database.close()
        assert connection.exec_driver_sql("SELECT 1").scalar() == 1
    assert driver_connection.closed


def test_connection_opened_after_close_is_not_kept() -> None:
    database = Database(postgres_server().url("public"))
    database.close()
    with database.read() as connection:
        driver_connection = connection.connection.driver_connection
    assert driver_connection.closed
