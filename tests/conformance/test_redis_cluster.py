"""Run the conformance suite on Redis Cluster, except for its declared limitations."""

from tests.conformance.sampling import sample_each_family
from tests.sizes import extended
from tests.stores.conformance import conformance
from tests.stores.factories import STORES
from tests.stores.limitations.cluster import LIMITATIONS

tests = conformance(STORES["redis-cluster"], limited=LIMITATIONS)
globals().update(sample_each_family(tests, 16, others=extended))
