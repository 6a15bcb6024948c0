"""Run the conformance suite on Redis."""

from tests.conformance.sampling import sample_each_family
from tests.sizes import extended
from tests.stores.conformance import conformance
from tests.stores.factories import STORES

tests = conformance(STORES["redis"])
globals().update(sample_each_family(tests, 4, others=extended))
