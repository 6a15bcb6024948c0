"""Run the conformance suite on MariaDB."""

from taskmq.testing.conformance import conformance
from tests.conformance.sampling import sample_each_family
from tests.sizes import extended
from tests.stores import STORES

globals().update(sample_each_family(conformance(STORES["mariadb"]), 16, others=extended))
