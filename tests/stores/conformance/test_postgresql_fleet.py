"""Run the conformance suite on PostgreSQL with appended tasks, and with claims that another store runs."""

from tests.stores.conformance.sampling import sample_each_family
from tests.stores.factories import STORES
from tests.stores.scenarios import conformance
from tests.stores.sql.fleet_kit import join_fleet
from tests.support.sizes import exhaustive, extended

pytestmark = extended

open_store = STORES["postgresql"]
tests = conformance(lambda clock, folder: join_fleet(open_store(clock, folder), open_store(clock, folder)))
globals().update(sample_each_family(tests, 16, others=exhaustive))
