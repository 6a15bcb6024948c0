"""Run the conformance suite on MariaDB."""

from taskmq.testing.conformance import conformance
from tests.stores import STORES

globals().update(conformance(STORES["mariadb"]))
