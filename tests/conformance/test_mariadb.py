"""Run the conformance suite on MariaDB."""

from tests.conformance.sampling import sample_each_family
from tests.sizes import extended
from tests.stores.conformance import conformance
from tests.stores.factories import STORES

globals().update(sample_each_family(conformance(STORES["mariadb"]), 16, others=extended))
