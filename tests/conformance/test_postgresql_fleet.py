"""Run the conformance suite on PostgreSQL with appended tasks, and with claims that another store runs."""

from tests.conformance.sampling import sample_each_family
from tests.sizes import exhaustive, extended
from tests.stores.conformance import conformance
from tests.stores.factories import STORES
from tests.transport.sql.fleet_kit import join_fleet

pytestmark = extended

open_store = STORES["postgresql"]
tests = conformance(lambda clock, folder: join_fleet(open_store(clock, folder), open_store(clock, folder)))
globals().update(sample_each_family(tests, 8, others=exhaustive))
