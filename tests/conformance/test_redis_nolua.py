"""Run the conformance suite on Redis with lua=off."""

from tests.conformance.sampling import sample_each_family
from tests.sizes import exhaustive
from tests.stores.conformance import conformance
from tests.stores.factories import STORES

globals().update(sample_each_family(conformance(STORES["redis-nolua"]), 8, others=exhaustive))
