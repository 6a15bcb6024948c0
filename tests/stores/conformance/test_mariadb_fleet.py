"""Run the conformance suite on MariaDB with appended tasks, and with claims that another store runs."""

from tests.stores.factories import STORES
from tests.stores.scenarios import conformance
from tests.stores.sql.fleet_kit import join_fleet

FAMILIES = ("enqueue", "settle", "partitions")
open_store = STORES["mariadb"]
globals().update(
    conformance(lambda clock, folder: join_fleet(open_store(clock, folder), open_store(clock, folder)), FAMILIES)
)
