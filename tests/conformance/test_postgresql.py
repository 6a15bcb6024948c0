"""Run the conformance suite on the oldest tested PostgreSQL."""

from tests.conformance.sampling import sample_each_family
from tests.sizes import extended
from tests.stores.conformance import conformance
from tests.stores.factories import STORES

globals().update(sample_each_family(conformance(STORES["postgresql"]), 16, others=extended))
