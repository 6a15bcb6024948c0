"""Run the conformance suite on Redis with lua=off. ``make test`` runs every sixth family."""

from taskmq.testing.conformance import FAMILIES, conformance
from tests.sizes import size
from tests.stores import STORES

globals().update(conformance(STORES["redis-nolua"], size(FAMILIES[::6], FAMILIES)))
