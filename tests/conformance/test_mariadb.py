"""Run the conformance suite on MariaDB. ``make test`` runs every sixth family."""

from taskmq.testing.conformance import FAMILIES, conformance
from tests.sizes import size
from tests.stores import STORES

globals().update(conformance(STORES["mariadb"], size(FAMILIES[1::6], FAMILIES)))
